"""Connections that need no name: to addresses, networks, this host or the world.

The firewall that the daemon keeps makes rules of them. The sets hold addresses of names only.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.fields import EVERY_PORT, PortRange
from dnsproxy.wire.addresses import Network, inside

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.rules.groups import Group

ENTITIES = ("host", "world", "world-ipv4", "world-ipv6")  # the world is every address but those of this host


@dataclass(frozen=True, slots=True)
class Rule:
    """An entry of a document: `EgressPolicy default/ci`, `spec.allow[0]`, `*.example.com`, and its place."""

    policy: str
    path: str
    text: str
    file: str
    line: int
    cnames: bool
    column: int = 0

    @property
    def place(self) -> str:
        """File and line, or the object if it has no text."""
        return f"{self.file}:{self.line}" if self.line else self.file


@dataclass(frozen=True, slots=True)
class Peers:
    """The peers of a rule: all addresses (`anyone`), or some networks and entities."""

    anyone: bool = False
    networks: tuple[tuple[Network, tuple[Network, ...]], ...] = ()  # (prefix, without these)
    entities: tuple[str, ...] = ()
    opaque: bool = False  # there are peers whose addresses only a cluster knows
    groups: tuple[Group, ...] = ()
    cluster: tuple[Group, ...] = ()  # what the networks, the world and external groups leave out

    def __hash__(self) -> int:
        """Spare a hash of thousands of networks; equal peers have as many."""
        return hash((self.anyone, len(self.networks), self.entities, self.opaque, self.groups))

    def covers(self, server: bytes | None) -> bool | None:
        """Tell whether a DNS server is among the peers; None if its address does not decide that.

        `server` None is this proxy, which documents cannot name.
        """
        if self.anyone:
            return True
        if server is None:
            whole = any(network.prefixlen == 0 and not without for network, without in self.networks)
            return (
                True if (whole and not self.cluster) or self.has_dns else (None if self != NOBODY else False)
            )
        return any(
            inside(server, (network,)) and not inside(server, without) for network, without in self.networks
        )

    @property
    def has_dns(self) -> bool:
        """Whether the cluster's DNS server is among the peers."""
        return any(group.has_dns for group in self.groups)

    def has(self, address: bytes, *, local: bool) -> bool:
        """Tell whether an address is among the peers; `local`: it is one of this host."""
        known = ("host",) if local else ("world", f"world-ipv{4 if len(address) == 4 else 6}")
        groups = [group for group in self.groups if group.has(address)]
        if any(group.has(address) for group in self.cluster):
            return any(not group.external for group in groups) or (local and "host" in self.entities)
        return bool(groups) or self.covers(address) is True or not set(known).isdisjoint(self.entities)

    def __str__(self) -> str:
        """Return the peers for people, at most four of them."""
        if self.anyone:
            return "every address"
        excepted = (
            " except " + ", ".join(map(str, without)) if without else "" for _, without in self.networks
        )
        told = [
            *self.entities,
            *(group.text for group in self.groups),
            *(f"{network}{more}" for (network, _), more in zip(self.networks, excepted, strict=True)),
        ]
        return ", ".join(told[:4]) + (f" and {len(told) - 4} more" if len(told) > 4 else "")


ANYONE = Peers(anyone=True)
NOBODY = Peers()
UNKNOWN = Peers(opaque=True)


@dataclass(frozen=True, slots=True)
class Access:
    """Ports of some peers, which a rule opens or denies. Equal ones may come from different rules.

    `parts` are those that were merged into this one.
    """

    rule: Rule = field(compare=False)
    ports: tuple[PortRange, ...]
    peers: Peers
    parts: tuple[Access, ...] = field(default=(), compare=False)

    @property
    def every_port(self) -> bool:
        """Tell whether this is about all packets to the peers, also those of protocols without ports."""
        return set(self.ports) >= set(EVERY_PORT)

    @property
    def unconditional(self) -> bool:
        """Tell whether this is about every peer, of both families."""
        networks = self.peers.networks
        whole = {network.version for network, without in networks if not (network.prefixlen or without)}
        return self.peers.anyone or (whole == {4, 6} and not self.peers.cluster)

    def denies_server(self, server: bytes | None) -> bool:
        """Tell whether this denial is about a DNS server; None is this proxy.

        A denial of port 53 to all networks means "no outside DNS", and leaves the proxy alone.
        """
        if server is None:
            return self.peers.anyone or self.peers.has_dns or (self.unconditional and self.every_port)
        return self.peers.covers(server) is True


def merged(found: Iterable[Access]) -> tuple[Access, ...]:
    """Return one access for all that have the same ports."""
    peers: dict[tuple[tuple[PortRange, ...], tuple[Group, ...]], list[Access]] = {}
    for each in found:
        peers.setdefault((each.ports, each.peers.cluster), []).append(each)
    return tuple(
        Access(those[0].rule, ports, _union(each.peers for each in those), tuple(those))
        for (ports, _), those in peers.items()
    )


def _union(peers: Iterable[Peers]) -> Peers:
    known = dict.fromkeys(peers)
    return Peers(
        any(each.anyone for each in known),
        tuple(network for each in known for network in each.networks),
        tuple(entity for entity in ENTITIES if any(entity in each.entities for each in known)),
        any(each.opaque for each in known),
        tuple(dict.fromkeys(group for each in known for group in each.groups)),
        next(iter(known)).cluster,
    )


class SetKind(NamedTuple):
    """A kind of set that an endpoint can have. `version` is 4 or 6.

    `until` is the end of a grant in seconds since the host was started: the kernel deletes the elements then.
    0: they stay.
    """

    ports: bool
    version: int
    until: int = 0


EVERY_KIND: Final = tuple(SetKind(ports, version) for version in (4, 6) for ports in (False, True))


class Connections(NamedTuple):
    """The connections of an endpoint beside those to the addresses of names.

    What is `denied` stays so, even if a name or a network opens it. Without `restricted`, everything else is
    open. With `audited`, nothing is refused, and the log says what would have been. `protocols` are those
    of the ports that names open. `compiled.py` makes the value, and says what it means for a packet.
    """

    restricted: bool = False
    denied: tuple[Access, ...] = ()
    opened: tuple[Access, ...] = ()
    audited: bool = False
    protocols: frozenset[int] = frozenset()
