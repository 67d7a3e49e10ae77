"""Finds the short files that mean this host by an address, although only the word `host` selects it."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING

from dnsproxy.rules.clients import as_text

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from dnsproxy.config import Config
    from dnsproxy.errors import Problem
    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.statements import Statement


def serves_only_host(config: Config) -> bool:
    """Tell whether no other machine, container or pod can reach the proxy."""
    is_on_loopback = all(ip_address(listener.address).is_loopback for listener in config.listen)
    return is_on_loopback and not (config.has_sources or config.firewall.has_clients)


def errors(config: Config, stated: Iterable[Statement], local: Collection[bytes]) -> Iterator[Problem]:
    """Yield an error for each short file that can apply to nobody. `local` are this host's addresses."""
    of_host, is_alone = set(map(ip_network, local)), serves_only_host(config)
    for statement, machines in _without_host(stated):
        others = [client for client in machines if client not in of_host]
        if not others:
            reason = f"{as_text(machines[0])} is this host, which no address selects"
        elif is_alone:
            reason = "no address selects this host, and `listen` lets no other client reach the proxy"
        else:
            continue
        message = f"applies to nobody, since {reason}: write `clients: [host]`"
        if others:
            message += ", or add an address on the clients' link to `listen`"
        yield replace(statement.place, message=message)


def notes(stated: Iterable[Statement], local: Collection[bytes]) -> Iterator[Problem]:
    """Yield a note for each short file that has an address of this host among those of other machines."""
    of_host = set(map(ip_network, local))
    for statement, machines in _without_host(stated):
        own = [client for client in machines if client in of_host]
        if 0 < len(own) < len(machines):
            message = f"{as_text(own[0])} is this host, which no address selects: for that, add `host`"
            yield replace(statement.place, message=message)


def _without_host(stated: Iterable[Statement]) -> Iterator[tuple[Statement, tuple[Client, ...]]]:
    return ((each, each.clients.machines) for each in stated if each.clients and not each.clients.has_host)
