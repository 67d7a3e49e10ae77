"""Connections that need no name: to addresses, networks, this host or the world.

The firewall that the daemon keeps makes rules of them. The sets hold addresses of names only.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.fields import EVERY_PORT, PortRange
from dnsproxy.util import spans
from dnsproxy.util.tuples import new_fields_from

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.rules.fields import Check
    from dnsproxy.rules.groups import Group
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.wire.addresses import Network

ENTITIES = ("host", "world", "world-ipv4", "world-ipv6")  # the world is every address but those of this host
LONG_LIST: Final = 1_000  # networks; a longer list stays apart from others, so that endpoints can share it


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
    no_cnames: bool = False  # it has an explicit `cnames: false`
    is_listed: bool = False  # `file` and `line` are those of a list, and `path` is the entry that names it

    @property
    def place(self) -> str:
        """File and line, or the object if it has no text."""
        return f"{self.file}:{self.line}" if self.line else self.file


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Peers:
    """The peers of a rule: all addresses (`anyone`), or some networks and entities."""

    anyone: bool = False
    networks: tuple[tuple[Network, tuple[Network, ...]], ...] = ()  # (prefix, without these)
    entities: tuple[str, ...] = ()
    opaque: bool = False  # there are peers whose addresses only a cluster knows
    groups: tuple[Group, ...] = ()
    cluster: tuple[Group, ...] = ()  # what the networks, the world and external groups leave out
    to_host: bool = False  # only connections that DNAT leads from these peers to this host
    _spans: tuple[spans.Spans, spans.Spans] = field(init=False, repr=False, compare=False)
    _hash: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_spans", (address_spans(self.networks, 4), address_spans(self.networks, 6)))
        object.__setattr__(self, "_hash", hash((self.anyone, self._spans, self.entities, self.groups)))

    def __hash__(self) -> int:
        return self._hash

    def addresses(self, version: int) -> spans.Spans:
        """Return the addresses of one family that the networks have, as numbers."""
        return self._spans[version == 6]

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
        return spans.contains(self._spans[len(server) == 16], int.from_bytes(server))

    @property
    def has_dns(self) -> bool:
        """Whether the cluster's DNS server is among the peers."""
        return any(group.has_dns for group in self.groups)

    def has(self, address: bytes, *, local: bool) -> bool:
        """Tell whether an address is among the peers; `local`: it is one of this host."""
        if self.to_host:  # An address alone does not tell whether a connection is translated.
            return False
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


def address_spans(networks: Iterable[tuple[Network, Sequence[Network]]], version: int) -> spans.Spans:
    """Return the addresses of one family in some networks, each without its exceptions of that family."""
    addresses: list[spans.Span] = []
    for network, exceptions in networks:
        if network.version != version:
            continue
        if exceptions:
            holes = spans.union(_span(hole) for hole in exceptions if hole.version == version)
            addresses += spans.subtract((_span(network),), holes)
        else:
            addresses.append(_span(network))
    return spans.union(addresses)


def _span(network: Network) -> spans.Span:
    first = int(network.network_address)
    return first, first + (1 << network.max_prefixlen - network.prefixlen) - 1


ANYONE = Peers(anyone=True)
NOBODY = Peers()
UNKNOWN = Peers(opaque=True)


@dataclass(frozen=True, slots=True)
class Access:
    """Ports of some peers, which a rule opens or denies. Equal ones may come from different rules.

    `parts` are those that were merged into this one. `name` is the wire name that the peers stand for, if
    they are from a container's /etc/hosts.

    With a `check`, a connection has to show one of the `server_names`. Such an access is never merged.
    """

    rule: Rule = field(compare=False)
    ports: tuple[PortRange, ...]
    peers: Peers
    parts: tuple[Access, ...] = field(default=(), compare=False)
    name: bytes = field(default=b"", compare=False)
    check: Check | None = None
    server_names: tuple[Pattern, ...] = ()
    repeats_dns_rule: bool = False  # That rule alone says which messages its server may get.

    @property
    def every_port(self) -> bool:
        """Tell whether this is about all packets to the peers, also those of protocols without ports."""
        return set(self.ports) >= set(EVERY_PORT)

    @property
    def unconditional(self) -> bool:
        """Tell whether this is about every peer, of both families."""
        if len(self.peers.addresses(4)) != 1 or len(self.peers.addresses(6)) != 1:
            return self.peers.anyone  # spares the walk over a long list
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
    """Return one access for all that have the same ports. A long list stays as it is."""
    alike: dict[object, list[Access]] = {}
    for access in found:
        long_list = access.peers if len(access.peers.networks) > LONG_LIST else None
        key = access.ports, access.peers.cluster, access.peers.to_host, long_list
        alike.setdefault(key, []).append(access)
    return tuple(map(_merge, alike.values()))


def _merge(accesses: Sequence[Access]) -> Access:
    first = accesses[0]
    if len(accesses) == 1 and first.parts:
        return first
    parts = tuple(part for access in accesses for part in access.parts or (access,))
    peers = first.peers if len(accesses) == 1 else _union(access.peers for access in accesses)
    return Access(first.rule, first.ports, peers, parts)


def _union(peers: Iterable[Peers]) -> Peers:
    known = dict.fromkeys(peers)
    return Peers(
        any(each.anyone for each in known),
        tuple(network for each in known for network in each.networks),
        tuple(entity for entity in ENTITIES if any(entity in each.entities for each in known)),
        any(each.opaque for each in known),
        tuple(dict.fromkeys(group for each in known for group in each.groups)),
        next(iter(known)).cluster,
        next(iter(known)).to_host,
    )


@new_fields_from("checked")
class SetKind(NamedTuple):
    """A kind of set that an endpoint can have. `version` is 4 or 6.

    `until` is the end of a grant in seconds since the host was started: the kernel deletes the elements then.
    0: they stay. TIMED: each element has an end of its own.

    A `checked` set with ports sends its connections to the check of their server name. One without ports
    opens all but the WEB_PORTS, which the other set has.
    """

    ports: bool
    version: int
    until: int = 0
    checked: bool = False


TIMED: Final = -1
EVERY_KIND: Final = tuple(SetKind(ports, version) for version in (4, 6) for ports in (False, True))


class TimedAudit(NamedTuple):
    """An audit of the endpoint with this key (timed_audit.py). `until` is in seconds since the boot."""

    endpoint: str
    until: int
    peers: Peers


@new_fields_from("guards")
class Connections(NamedTuple):
    """The connections of an endpoint beside those to the addresses of names.

    What is `denied` stays so, even if a name or a network opens it. Without `restricted`, everything else is
    open. With `audited`, only the denials that count `despite_audit` refuse something, and the log says what
    else would have been refused. `protocols` are those of the ports that names open, and no name opens a
    connection that ends in one of the `guards`.
    What is `checked` is open only for some server names. `compiled.py` makes the value, and says what it
    means for a packet.
    """

    restricted: bool = False
    denied: tuple[Access, ...] = ()
    opened: tuple[Access, ...] = ()
    audited: bool = False
    protocols: frozenset[int] = frozenset()
    guards: tuple[Group, ...] = ()
    checked: tuple[Access, ...] = ()
    despite_audit: tuple[Access, ...] = ()
    timed_audit: TimedAudit | None = None  # only if it is restricted and not `audited`

    @property
    def refuses_nothing(self) -> bool:
        """Whether audit mode lets every connection pass."""
        return self.audited and not self.despite_audit

    @property
    def enforced(self) -> Connections:
        """The part that refuses connections, and does not only record them."""
        return Connections(denied=self.despite_audit) if self.audited else self
