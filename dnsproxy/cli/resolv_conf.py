"""`dnsproxy copy-resolv-conf`: the command of dnsproxy-resolv.service."""

from __future__ import annotations

import click

from dnsproxy.errors import DnsproxyError


@click.command("copy-resolv-conf", hidden=True)
def copy_resolv_conf() -> None:
    """Keep the resolv.conf of restricted services equal to that of systemd-resolved."""
    import asyncio

    from dnsproxy.linux import resolved_copy

    if not resolved_copy.COPY.is_dir():
        raise DnsproxyError(f"{resolved_copy.COPY} does not exist: run this through {resolved_copy.UNIT}")
    try:
        asyncio.run(resolved_copy.follow())
    except OSError as error:
        raise DnsproxyError(f"cannot copy resolv.conf to {resolved_copy.COPY}: {error.strerror}") from None
