"""Finds the short files that mean this host by an address, although only the word `host` selects it.

That is certain for a file that lists only addresses of this host. It is also certain for a file with
0.0.0.0/0 if no other client can reach the proxy. But a listener on loopback does not prove that: clients can
come through DNAT, or through the addresses of a socket unit. So any other file gets only a note.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.clients import as_text

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from dnsproxy.config import Config
    from dnsproxy.errors import Problem
    from dnsproxy.rules.clients import Clients
    from dnsproxy.rules.statements import Statement

_LOOPBACK: Final = ip_network("127.0.0.1"), ip_network("::1")
IPV4_SETTINGS: Final = Path("/proc/sys/net/ipv4/conf")
# systemd has these links for a unit that is enabled, and for one that is active.
SOCKET_UNIT_LINKS: Final = (
    Path("/etc/systemd/system/sockets.target.wants/dnsproxy.socket"),
    Path("/run/systemd/units/invocation:dnsproxy.socket"),
)
_ONLY_LOOPBACK: Final = "no address selects this host, and `listen` lets no other client reach the proxy"
_REMEDIES: Final = "write `clients: [host]`, or add an address on the clients' link to `listen`"


def serves_only_host(config: Config) -> bool:
    """Tell whether the settings give no other machine, container or pod a way to the proxy."""
    is_on_loopback = all(ip_address(listener.address).is_loopback for listener in config.listen)
    return is_on_loopback and not (config.has_sources or config.firewall.has_clients)


def errors(
    config: Config, stated: Iterable[Statement], local: Collection[bytes], *, has_socket_unit: bool = False
) -> Iterator[Problem]:
    """Yield an error for each short file that applies to nobody. `local` are this host's addresses."""
    of_host = set(map(ip_network, local))
    for statement, clients in _without_host(stated):
        if of_host.issuperset(clients.machines):
            reason = f"{as_text(clients.machines[0])} is this host, which no address selects"
            yield replace(
                statement.place, message=f"applies to nobody, since {reason}: write `clients: [host]`"
            )
        elif clients.include_any(_LOOPBACK) and not has_socket_unit and _is_out_of_reach(config):
            yield replace(statement.place, message=f"applies to nobody, since {_ONLY_LOOPBACK}: {_REMEDIES}")


def notes(config: Config, stated: Iterable[Statement], local: Collection[bytes]) -> Iterator[Problem]:
    """Yield a note for each short file that may be meant for this host, where that is no error."""
    of_host, is_out_of_reach = set(map(ip_network, local)), _is_out_of_reach(config)
    for statement, clients in _without_host(stated):
        own = [client for client in clients.machines if client in of_host]
        if 0 < len(own) < len(clients.machines):
            message = f"{as_text(own[0])} is this host, which no address selects: for that, add `host`"
            yield replace(statement.place, message=message)
        elif is_out_of_reach and not (own or clients.include_any(_LOOPBACK)):
            message = f"{_ONLY_LOOPBACK}. Unless they come through DNAT or a socket unit, {_REMEDIES}"
            yield replace(statement.place, message=message)


def _is_out_of_reach(config: Config) -> bool:
    """Tell whether neither the settings nor this host show a way by which other clients reach the proxy."""
    if not serves_only_host(config) or any(map(os.path.lexists, SOCKET_UNIT_LINKS)):
        return False
    # The kernel drops a packet that DNAT sends to loopback, unless its interface has this setting.
    for setting in IPV4_SETTINGS.glob("*/route_localnet"):
        with suppress(OSError):  # The interface has just gone.
            if setting.read_text().strip() != "0":
                return False
    return True


def _without_host(stated: Iterable[Statement]) -> Iterator[tuple[Statement, Clients]]:
    return ((each, each.clients) for each in stated if each.clients and not each.clients.has_host)
