"""Reads the facts about this host by which the flaws of policies are judged (sources/flaws.py)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.daemon.resolvconf import server_addresses
from dnsproxy.linux import host
from dnsproxy.linux.systemd import has_passed_sockets
from dnsproxy.sources.flaws import Site

if TYPE_CHECKING:
    from dnsproxy.config import Config


def read_site(config: Config) -> Site:
    """Return this host as it is now, without the sources that only a running daemon knows."""
    local = host.read()
    # Only a server behind an inside interface can get its own queries back.
    upstreams = server_addresses(config, local) if config.firewall.inside else ()
    return Site(config, local, upstreams, has_socket_unit=has_passed_sockets())
