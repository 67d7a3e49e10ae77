"""`dnsproxy init`: settings, a first policy and units for this machine."""

from __future__ import annotations

import sys
import sysconfig
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dnsproxy.cli import options
from dnsproxy.errors import DnsproxyError, DocumentError

if TYPE_CHECKING:
    from dnsproxy.install.setups import Setup

ROOT = Path("/")

_root = click.option(
    "--root", metavar="FOLDER", type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=ROOT, help="Write below this folder instead of /.",
)  # fmt: skip
_upstream = click.option(
    "--upstream", metavar="SERVER", multiple=True, help="A DNS server to ask, instead of the present ones."
)


@click.group(cls=options.Group)
def init() -> None:
    """Write settings, a first policy and systemd units.

    \b
      dnsproxy init router                 into /etc
      dnsproxy init host --root preview    into preview/etc, to read first

    The policy is in audit mode, so it refuses nothing. No file is overwritten, and nothing is started.
    """


@init.command()
@click.option("--inside", metavar="INTERFACE", multiple=True, help="An interface with clients behind it.")
@_upstream
@_root
def router(inside: tuple[str, ...], upstream: tuple[str, ...], root: Path) -> None:
    """Restrict devices behind this machine."""
    from dnsproxy.install import machine, setups

    _install(setups.router(machine.inspect(), _program(), inside, upstream), root)


@init.command()
@_upstream
@_root
def host(upstream: tuple[str, ...], root: Path) -> None:
    """Restrict the programs of this machine."""
    from dnsproxy.install import machine, setups

    _install(setups.host(machine.inspect(), _program(), upstream), root)


@init.command()
@_upstream
@_root
def docker(upstream: tuple[str, ...], root: Path) -> None:
    """Restrict containers by their labels."""
    from dnsproxy.install import machine, setups

    _install(setups.docker(machine.inspect(), _program(), upstream), root)


@init.command()
@click.option("--fqdn", metavar="NAME", help="The host name of the record.")
@_root
def dyndns(fqdn: str | None, root: Path) -> None:
    """Keep a DynDNS record current, without the proxy."""
    from dnsproxy.install import setups

    _install(setups.dyndns(_program(), fqdn), root)


def _program() -> list[str]:
    script = Path(sysconfig.get_path("scripts"), "dnsproxy")
    return [str(script)] if script.exists() else [sys.executable, "-m", "dnsproxy"]


def _install(setup: Setup, root: Path) -> None:
    from dnsproxy.install import service, setups, writing

    _validate(setup)
    notes = [*setup.notes, *_port_holders(setup)]
    if hidden := next(filter(service.is_hidden, map(Path, (sys.executable, __file__))), None):
        message = (
            f"a service cannot see {hidden}: install dnsproxy into /opt/dnsproxy, with the system's Python"
        )
        if root == ROOT:
            raise DnsproxyError(message)
        notes.append(message)
    files = {root / path: text for path, text in setup.files.items()}
    written = writing.write_new(files, private=[root / setups.PASSWORD])
    for note in notes:
        print(f"note    {note}")
    for path in files:
        print(f"{'wrote' if path in written else 'kept':8}{path}")
    print(
        "\nNext:" if root == ROOT else f"\nNext, once {root}/etc is copied to /etc:", *setup.steps, sep="\n  "
    )


def _validate(setup: Setup) -> None:
    """Check the options, by reading the files that they went into."""
    from dnsproxy import config
    from dnsproxy.dyndns import documents
    from dnsproxy.install.setups import POLICIES, SETTINGS

    texts = [(path, text) for path, text in setup.files.items() if path.startswith(POLICIES)]
    problems = list(documents.load(texts).faults)
    try:
        config.check_loops(config.read(setup.files[SETTINGS], SETTINGS), ())
    except DocumentError as error:
        problems += error.problems
    if problems:
        raise click.UsageError("; ".join(problem.message for problem in problems))


def _port_holders(setup: Setup) -> list[str]:
    from dnsproxy.cli import probes
    from dnsproxy.wire.addresses import DNS_PORT

    programs = set(probes.holders(DNS_PORT, stream=False).values()) if setup.serves_dns else ()
    return [f"{program} keeps its port 53" for program in sorted(programs)]
