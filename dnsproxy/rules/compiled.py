"""The compiled form of an endpoint's policy: a list of clauses, of which the first that matches decides.

    statements --combine--> Connections --clauses--> Clause, Clause, ... --+--> decide     for `why`
                                                                           +--> firewall/endpoint.py

Precedence, families and DNAT are settled here, so neither reader has anything left to interpret. A new kind
of peer is a class with `has`, a line in `_peers`, and its statements in firewall/endpoint.py.

Behind DNAT a connection has two destinations: the *original* one, which the client used, and the *final* one.
A rule counts if it matches either, and a denial of either wins.

Clauses that check the server name come last, so a rule that opens the same port without a check wins.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.rules import icmp
from dnsproxy.rules.fields import EVERY_PORT, PROTOCOLS
from dnsproxy.rules.groups import Group
from dnsproxy.rules.peers import Connections, merged
from dnsproxy.rules.ports import all_ports, by_protocol, ranges_of
from dnsproxy.util import spans
from dnsproxy.util.tuples import new_fields_from
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from dnsproxy.rules.fields import PortRange
    from dnsproxy.rules.peers import Access, Peers, Rule
    from dnsproxy.rules.statements import Grant, Statement

Port: TypeAlias = tuple[int, int]  # protocol, and port or ICMP type

# What everybody inside may use of this host, beside DNS and neighbour discovery: DHCP and ping.
HOST_SERVICES: Final = ((PROTOCOLS["UDP"], 67), (PROTOCOLS["UDP"], 547), *icmp.PINGS)


class Destination(NamedTuple):
    """A packed address, and a port. Without a port, only rules for every port match."""

    address: bytes
    port: Port | None


@new_fields_from("hairpin")
class Flow(NamedTuple):
    """A connection. `translated` is its destination after DNAT, if any; `local`: it ends at this host.

    With `hairpin`, it ends at the pod that has opened it. That needs no rule, but a denial still counts.
    """

    original: Destination
    translated: Destination | None = None
    local: bool = False
    hairpin: bool = False


class Side(Enum):
    """Which destination a clause reads. One that reads the original destination counts behind DNAT only."""

    FINAL = "final"
    ORIGINAL = "original"


@dataclass(frozen=True, slots=True)
class Anyone:
    """Every address."""

    def has(self, address: bytes, *, local: bool) -> bool:
        """Tell whether an address is this peer."""
        del address, local
        return True


@dataclass(frozen=True, slots=True)
class Entity:
    """The addresses of this host (`local`) or all others, of one family or of both (0)."""

    local: bool
    version: int = 0

    def has(self, address: bytes, *, local: bool) -> bool:
        """Tell whether an address is this peer."""
        return local == self.local and self.version in (0, version_of(address))


@dataclass(frozen=True, slots=True)
class Networks:
    """The networks of some peers, each without its exceptions."""

    peers: Peers

    def has(self, address: bytes, *, local: bool) -> bool:
        """Tell whether an address is this peer."""
        del local
        return self.peers.covers(address) is True


@dataclass(frozen=True, slots=True)
class Learned:
    """The addresses that the endpoint's names have opened, each with the ports of its grants."""


Peer: TypeAlias = Anyone | Entity | Networks | Group | Learned
GrantsOf: TypeAlias = "Callable[[bytes], Iterable[Grant]]"  # the grants that have opened an address

_ENTITIES: Final = {
    "host": Entity(local=True),
    "world": Entity(local=False),
    "world-ipv4": Entity(local=False, version=4),
    "world-ipv6": Entity(local=False, version=6),
}


@new_fields_from("checked")
class Clause(NamedTuple):
    """Allow or deny some ports (None: all packets) of one peer. `access` is where it comes from.

    It does not match if the final address is in one of the groups `without`. What a `checked` clause allows
    still has to show an allowed name (checks.py).

    With `to_host`, it matches only where DNAT leads to this host, and `without` reads the original address.
    """

    allows: bool
    peer: Peer
    ports: PortRange | None = None
    address_side: Side = Side.FINAL
    port_side: Side = Side.FINAL
    access: Access | None = None
    without: tuple[Group, ...] = ()
    checked: bool = False
    to_host: bool = False


@new_fields_from("checked")
class Decision(NamedTuple):
    """What the policy says of a connection, also in audit mode. Without a `rule`, the default has decided.

    A `checked` connection is allowed only if it shows an allowed name.
    """

    allowed: bool
    rule: Rule | None = None
    by_name: bool = False
    checked: bool = False


def version_of(address: bytes) -> int:
    """Return the family of a packed address, 4 or 6."""
    return 4 if len(address) == 4 else 6


def combine(statements: Sequence[Statement], enforcement: str) -> Connections:
    """Combine the statements that select an endpoint.

    It is audited if no statement but those in audit mode would refuse anything. Beside a statement that
    refuses, one in audit mode only allows. A policy with only `deny` is enforced, but ends no audit.
    """
    strict = [statement for statement in statements if not statement.audit]
    restricting = [statement for statement in strict if not statement.only_denies]
    refuses = any(statement.default_deny or statement.denials for statement in restricting)
    audited = enforcement == "audit" or (len(strict) < len(statements) and not refuses)
    counting = statements if audited else strict
    block_lists = strict if audited and enforcement != "audit" else ()
    grants = [grant for statement in statements for _, grant in statement.grants]
    granted = all_ports(grant.ports for grant in grants if grant.ports)
    return Connections(
        restricted=enforcement == "always" or any(statement.default_deny for statement in counting),
        denied=merged(access for statement in counting for access in statement.denials),
        opened=merged(access for statement in statements for access in statement.opened),
        audited=audited,
        protocols=frozenset(ports.protocol for ports in ranges_of(granted)),
        guards=tuple(dict.fromkeys(group for grant in grants for group in grant.guards)),
        checked=tuple(access for statement in statements for access in statement.checked),
        despite_audit=merged(access for statement in block_lists for access in statement.denials),
    )


def clauses(connections: Connections) -> Iterator[Clause]:
    """Yield the clauses in their order. If none matches, `connections.restricted` denies."""
    for access in connections.denied:
        yield from _clauses(access, allows=False)
    if connections.restricted:
        for side in Side:
            yield Clause(True, Learned(), None, side, side, without=connections.guards)
        for access in connections.opened:
            yield from _clauses(access, allows=True)
        for side in Side:
            yield Clause(True, Learned(), None, side, side, without=connections.guards, checked=True)
        for access in connections.checked:
            yield from (clause._replace(checked=True) for clause in _clauses(access, allows=True))


def _clauses(access: Access, *, allows: bool) -> Iterator[Clause]:
    for peer, sides in _peers(access.peers):
        without = access.peers.cluster if _is_external(peer) else ()
        if isinstance(peer, Group) and peer.before_dnat:  # its members have the ports
            yield Clause(allows, peer, None, Side.ORIGINAL, Side.ORIGINAL, access, without)
            continue
        if access.peers.to_host:
            for ports in (None,) if access.every_port else access.ports:
                yield Clause(allows, peer, ports, Side.ORIGINAL, Side.ORIGINAL, access, without, to_host=True)
            continue
        # Whoever may make a Service could map an allowed port to any other port of a pod.
        by_original_port = not isinstance(peer, Group) or peer.virtual
        by_own_port = isinstance(peer, Group) and peer.by_own_port
        for ports in (None,) if access.every_port else access.ports:
            has_numbers = ports is not None and ports.protocol in PROTOCOLS.values() and not ports.is_whole
            for side in (Side.FINAL,) if by_own_port and has_numbers else sides:
                yield Clause(allows, peer, ports, side, Side.FINAL, access, without)
            if by_original_port and has_numbers:
                yield Clause(allows, peer, ports, sides[-1], Side.ORIGINAL, access, without)


def _is_external(peer: Peer) -> bool:
    if isinstance(peer, Group):
        return peer.external or peer.guarded
    return not peer.local if isinstance(peer, Entity) else isinstance(peer, Networks)


def _peers(peers: Peers) -> Iterator[tuple[Peer, tuple[Side, ...]]]:
    """Yield each peer, with the addresses of a connection that it is compared with."""
    if peers.anyone:
        yield Anyone(), (Side.FINAL,)
        return
    for name in peers.entities:  # the kernel tells of the final address only whether it is local
        yield _ENTITIES[name], (Side.FINAL,)
    if peers.networks:
        yield Networks(peers), (Side.FINAL, Side.ORIGINAL)
    for group in peers.groups:
        yield group, tuple(Side) if group.virtual else (Side.FINAL,)


def decide(connections: Connections, flow: Flow, grants_of: GrantsOf = lambda _: ()) -> Decision:
    """Return the decision about a connection, as the endpoint's chain makes it."""
    if flow.local and (flow.translated or flow.original).port in HOST_SERVICES:
        return Decision(allowed=True)
    if connections.despite_audit and not (refusal := decide(connections.enforced, flow)).allowed:
        return refusal
    near = connections._replace(
        denied=_near(connections.denied, flow), opened=_near(connections.opened, flow)
    )
    for clause in clauses(near):
        if (rule := _matching(clause, flow, grants_of)) is None:
            continue
        # Rules with the same ports share a clause: find the one that has this address.
        parts = _near(clause.access.parts, flow) if clause.access else ()
        singles = (single for part in parts for single in _clauses(part, allows=clause.allows))
        rule = next(filter(None, (_matching(single, flow, grants_of) for single in singles)), rule)
        is_checked = clause.checked and not flow.hairpin
        return Decision(clause.allows, rule, isinstance(clause.peer, Learned), is_checked)
    return Decision(flow.hairpin or not connections.restricted)


def opens_some_port(connections: Connections, address: bytes, *, local: bool) -> bool:
    """Tell whether a TCP or UDP port of an address, other than that of DNS, is open without a lookup."""
    allowed: list[PortRange] = [] if connections.restricted else [*EVERY_PORT]
    for access in connections.opened + connections.checked:
        if access.peers.has(address, local=local):
            allowed += access.ports
    if not allowed:
        return False
    denied: list[PortRange] = []
    for access in connections.denied:
        if access.peers.has(address, local=local):
            denied += access.ports
    open_ports, closed_ports = by_protocol(allowed), by_protocol(denied)
    for protocol in PROTOCOLS["TCP"], PROTOCOLS["UDP"]:
        closed = spans.union([(0, 0), (DNS_PORT, DNS_PORT), *closed_ports.get(protocol, ())])
        if spans.subtract(open_ports.get(protocol, ()), closed):
            return True
    return False


def only_records(connections: Connections, flow: Flow) -> bool:
    """Tell whether audit mode lets a connection pass, whatever the decision about it is."""
    return connections.audited and decide(connections.enforced, flow).allowed


def passes_in_timed_audit(connections: Connections, flow: Flow) -> bool:
    """Tell whether a timed audit lets a connection pass if no rule allows it."""
    audit, final = connections.timed_audit, (flow.translated or flow.original).address
    if audit is None or flow.local or not audit.peers.covers(final):
        return False
    if any(group.has(final) for group in connections.guards):
        return False
    return decide(Connections(denied=connections.denied), flow).allowed


def _near(accesses: Iterable[Access], flow: Flow) -> tuple[Access, ...]:
    """Leave out the accesses to networks that have neither address of a flow."""
    original, final = flow.original.address, (flow.translated or flow.original).address

    def may_match(peers: Peers) -> bool:
        return bool(peers.entities or peers.groups or peers.covers(original) or peers.covers(final))

    return tuple(access for access in accesses if may_match(access.peers))


def _matching(clause: Clause, flow: Flow, grants_of: GrantsOf) -> Rule | None:
    """Return the rule behind a clause if the clause matches."""
    destinations = {Side.ORIGINAL: flow.original, Side.FINAL: flow.translated or flow.original}
    address, port = destinations[clause.address_side].address, destinations[clause.port_side].port
    if clause.to_host and not (flow.translated and flow.local):
        return None
    compared = destinations[Side.ORIGINAL if clause.to_host else Side.FINAL]
    if any(group.has(compared.address) for group in clause.without):
        return None
    if isinstance(clause.peer, Learned):
        grants = (grant for grant in grants_of(address) if (grant.check is not None) == clause.checked)
        return next((grant.rule for grant in grants if grant.opens(port)), None)
    if clause.ports is not None and not (port and clause.ports.has(*port)):
        return None
    if clause.access is None:
        return None
    if isinstance(clause.peer, Group):
        return clause.access.rule if clause.peer.has(address, port) else None
    return clause.access.rule if clause.peer.has(address, local=flow.local) else None
