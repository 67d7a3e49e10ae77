"""`dnsproxy firewall`: the rules that the daemon keeps, to read and to remove."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from dnsproxy.cli import inputs, options

if TYPE_CHECKING:
    from pathlib import Path


NONE = "# No rules: neither firewall.inside nor firewall.host is set.\n"


@click.group(cls=options.Group)
def firewall() -> None:
    """Show or remove the firewall that the daemon keeps.

    \b
      dnsproxy firewall show     the rules that the settings and documents ask for
      dnsproxy firewall off      remove them, after the daemon was stopped for good
    """


@firewall.command()
@options.config
def show(config: Path) -> None:
    """Print the rules as nft writes them; nothing is changed, and no daemon is asked.

    The sets are empty here: `nft list table inet dnsproxy` has the addresses that clients have learned.
    """
    from dnsproxy.daemon import firewall as plane

    print(plane.text(inputs.settings(config)) or NONE, end="")


@firewall.command()
@options.config
def off(config: Path) -> None:
    """Remove the table of the daemon, with all rules and sets. Every client can then reach everything."""
    from dnsproxy.daemon import firewall as plane

    settings = inputs.settings(config)
    found = plane.remove(settings)
    print(
        f"{settings.sets.table}: {'removed; nothing is restricted any more' if found else 'there was none'}"
    )


@firewall.command()
@options.config
def close(config: Path) -> None:
    """Refuse everything from inside until the daemon starts, if `firewall.closed_at_boot` is set.

    For the unit dnsproxy-boot.service, which runs before the network is there.
    """
    from dnsproxy.daemon import firewall as plane

    settings = inputs.settings(config)
    if settings.firewall.closed_at_boot and settings.firewall.inside:
        plane.close(settings)
        print(f"closed for {', '.join(settings.firewall.inside)} until the daemon starts")
    else:
        print("left open: firewall.closed_at_boot and firewall.inside are not both set")
