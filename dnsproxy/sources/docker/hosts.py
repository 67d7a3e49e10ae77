"""Names that the engine writes into a container's /etc/hosts. No query tells the proxy their addresses."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.grants import port_ranges
from dnsproxy.rules.peers import Access, Peers
from dnsproxy.sources.docker.objects import DEFAULT_NETWORK, Network
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.groups import Group
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.docker.objects import Container, Inventory

THIS_HOST: Final = "host-gateway"  # in the place of an address
HOST_NAMES: Final = ("host.docker.internal", "host.containers.internal")


def _addresses_by_name(extra_hosts: Iterable[str]) -> dict[str, list[str]]:
    """Parse entries of the form NAME:ADDRESS. The HOST_NAMES mean this host, unless an entry has them."""
    table: dict[str, list[str]] = {}
    for entry in extra_hosts:
        aliases, _, address = entry.partition(":")
        for alias in aliases.split(";"):  # Podman takes several
            table.setdefault(alias.lower().removesuffix("."), []).append(address.strip("[]"))
    return {name: [THIS_HOST] for name in HOST_NAMES} | table


def with_fixed_names(statement: Statement, extra_hosts: Iterable[str], host: Group | None) -> Statement:
    """Return a statement that also opens the addresses of those of its names that are in /etc/hosts.

    Only a name that is written out counts: `*` does not open the services of the host.
    """
    table = _addresses_by_name(extra_hosts)
    accesses: list[Access] = []
    for pattern, grant in statement.grants:
        # With a check, a connection has to show one of these names.
        shown = (grant.server_names or (pattern,)) if grant.check else ()
        for peers in _peers(table.get(pattern.text.removesuffix("."), ()), host):
            name, ports = names.from_text(pattern.text), port_ranges(grant)
            accesses.append(
                Access(grant.rule, ports, peers, name=name, check=grant.check, server_names=shown)
            )
    if not accesses:
        return statement
    opened = [*statement.opened, *(access for access in accesses if not access.check)]
    checked = [*statement.checked, *(access for access in accesses if access.check)]
    return replace(statement, opened=opened, checked=checked)


def _peers(listed: Iterable[str], host: Group | None) -> Iterator[Peers]:
    """Yield the peers that the addresses of one name in /etc/hosts stand for."""
    for address in listed:
        if address == THIS_HOST:
            yield Peers(entities=("host",), groups=(host,) if host else ())
        else:
            with suppress(ValueError):  # the container cannot use such an entry either
                yield Peers(networks=((ip_network(address), ()),))


def addresses(container: Container, inventory: Inventory) -> dict[bytes, bytes]:
    """Return a packed address for each wire name in a container's /etc/hosts, for explanations."""
    gateways = [gateway for attachment in container.attachments for gateway in attachment.gateways]
    if not inventory.podman:  # Docker means the gateway of its default network
        gateways = [*inventory.networks.get(DEFAULT_NETWORK, Network()).gateways, *gateways]
    found = {}
    for name, (address, *_) in _addresses_by_name(container.extra_hosts).items():
        # Podman always writes the HOST_NAMES into the file, but Docker does so only on request.
        is_given = inventory.podman or any(name in entry.lower() for entry in container.extra_hosts)
        if is_given and gateways:
            with suppress(ValueError):
                found[names.from_text(name)] = from_text(gateways[0] if address == THIS_HOST else address)
    return found
