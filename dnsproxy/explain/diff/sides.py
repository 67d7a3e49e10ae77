"""One side of a comparison: what the old or the new rules let the clients of an endpoint do."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from dnsproxy.explain.status.enforcement import is_filtered
from dnsproxy.explain.why import judge
from dnsproxy.rules import checks, icmp
from dnsproxy.rules.compiled import Decision, Destination, Flow, decide, passes_in_timed_audit, version_of
from dnsproxy.rules.destinations import destination
from dnsproxy.rules.grants import port_ranges
from dnsproxy.rules.policy import Grants, Verdict
from dnsproxy.rules.ports import EVERY_PORT, PortRange
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.rules.selection import Selection

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator, Sequence

    from dnsproxy.config import FirewallSection
    from dnsproxy.proxy.records.seen_entries import SeenConnection
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.policy import View
    from dnsproxy.rules.snapshot import InForce

Restriction: TypeAlias = Literal["restricted", "audited", "free", "blocked"]
OpenPorts: TypeAlias = "dict[PortRange, set[Hashable]]"  # each with its checks of the server name

_STRANGER: Final = Verdict(False, None, "the client has no endpoint", Grants(), cnames=False)


def is_answered(verdict: Verdict) -> bool:
    """Tell whether a query gets its answer."""
    return verdict.allowed or verdict.audited


def grants_in(verdicts: Iterable[Verdict]) -> Iterator[Grant]:
    """Yield the grants of those names that get addresses."""
    for verdict in verdicts:
        if is_answered(verdict) or verdict.grants.is_followed:
            yield from verdict.grants.grants


class EndpointRules:
    """The rules of an endpoint, or with None those of clients that have no endpoint."""

    def __init__(self, force: InForce, endpoint: Endpoint | None, firewall: FirewallSection) -> None:
        self.force, self.endpoint = force, endpoint
        self.selection = force.policy.selection(endpoint) if endpoint else Selection.of((), "always")
        self.is_filtered = endpoint is None or is_filtered(firewall, endpoint)
        self.connections = judge.enforced(self.selection.connections, governed=self.is_filtered)
        written = self.selection.connections
        self.accesses = written.denied + written.opened + written.checked
        self._views: dict[bytes, View] = {}

    @property
    def restriction(self) -> Restriction:
        """What happens to the traffic that no entry allows."""
        if self.endpoint is None:
            return "blocked"
        if not self.selection.restricted:
            return "free"
        return "audited" if self.selection.audited else "restricted"

    def verdict(self, name: bytes, server: bytes, targets: Iterable[bytes] = ()) -> Verdict:
        """Judge a query to a server, whose answer leads through the CNAME `targets`."""
        if self.endpoint is None:
            return _STRANGER
        view = self._view(self.endpoint, server)
        if view.denied_names:  # A `deny` for one of the CNAME targets refuses the whole answer.
            for verdict in map(view.verdict, targets):
                if verdict.by_deny and not verdict.audited:
                    return verdict
        return view.verdict(name)

    def _view(self, endpoint: Endpoint, server: bytes) -> View:
        if server not in self._views:
            self._views[server] = destination(self.force, endpoint, server, "UDP").view
        return self._views[server]

    def terms(self, servers: Iterable[bytes]) -> object:
        """Return a value that sides with the same host share only if they judge queries to servers alike."""
        endpoint, table = self.endpoint, self.force.endpoints
        # Which rules count at another server, and who is this host, can depend on other endpoints.
        if endpoint is None or table.host.is_wide:
            return self
        if any(self._view(endpoint, server) is not self._view(endpoint, b"") for server in servers):
            return self
        # Policies add up, so the order of the files, which a request may have changed, does not matter.
        statements = {statement.origin or statement for statement in self.selection.statements}
        _, timed_grants = self.force.policy.terms(endpoint)
        return endpoint.key, statements, timed_grants, self.selection.requested_audit, self.is_filtered

    def follows_cnames(self, verdict: Verdict) -> bool:
        """Tell whether the client may ask for the CNAME targets of a name."""
        by_default = self.force.follow_cnames and not verdict.no_cnames
        return is_answered(verdict) and (verdict.cnames or by_default or self.restriction != "restricted")

    def opening(self, address: bytes, verdicts: Iterable[Verdict]) -> list[Grant]:
        """Return the grants by which some names open an address."""
        opening = []
        for verdict in verdicts:
            # One of our own DynDNS names may point into the local network.
            inside = () if verdict.grants.is_own_name else self.force.inside
            grants, private = grants_in([verdict]), self.force.private
            opening += [grant for grant in grants if name_may_open(address, private, grant.cidrs, inside)]
        return judge.usable(opening, governed=self.is_filtered)

    def peers_of(self, address: bytes) -> Hashable:
        """Return a value that is equal for the addresses which all rules without names treat alike."""
        if not self.accesses:
            return None
        local = self.force.is_local(address)
        return tuple(access.peers.has(address, local=local) for access in self.accesses)

    def open_ports(
        self,
        address: bytes,
        grants: Sequence[Grant],
        ranges: Iterable[PortRange],
        *,
        as_written: bool = False,
    ) -> OpenPorts:
        """Return the open ranges of an address. `as_written` disregards audit mode."""
        connections = self.selection.connections if as_written and self.is_filtered else self.connections
        opened: OpenPorts = {}
        for ports in ranges:
            port = ports.protocol, ports.first
            flow = Flow(Destination(address, port), local=self.force.is_local(address))
            decision = decide(connections, flow, lambda _: grants)
            if decision.checked:
                opened[ports] = {(grant.check, grant.server_names) for grant in grants if grant.opens(port)}
                opened[ports] |= {(access.check, access.server_names) for access in connections.checked}
            elif decision.allowed or passes_in_timed_audit(connections, flow):
                opened[ports] = set()
        return opened

    def decision(self, seen: SeenConnection, flow: Flow, verdicts: Iterable[Verdict]) -> Decision:
        """Judge a recorded connection. `verdicts` are those of the names of its address."""
        if passes_in_timed_audit(self.connections, flow):
            return Decision(allowed=True)
        connections, grants = self.connections, self.opening(seen.address, verdicts)
        if seen.server_name is not None:  # After a name check, only the rules that admit that name count.
            shown = seen.server_name or None
            connections = checks.listing(connections, shown)
            grants = [grant for grant in grants if checks.admits(grant, shown, is_own=shown in seen.names)]
        return decide(connections, flow, lambda _: grants)


def loses_policy(old: EndpointRules, new: EndpointRules) -> bool:
    """Tell whether clients would be left without the policies that restrict them now."""
    before, after = old.selection.deciding, new.selection.deciding
    if new.restriction == "free":
        # An endpoint whose policies only deny is "free" already, and loses something if they all go.
        return bool(before) and (old.selection.restricted or not after)
    if (old.restriction, new.restriction) != ("restricted", "audited"):
        return False
    # A policy may change to audit mode. But one that is deleted often uncovers the audit that `init` wrote.
    enforcing = {statement.title for statement in before if statement.enforces}
    return bool(enforcing) and enforcing.isdisjoint(statement.title for statement in after)


def uniform_ranges(address: bytes, grants: Iterable[Grant], *sides: EndpointRules) -> list[PortRange]:
    """Cut all ports into ranges that no rule divides, so that the first port can stand for its range."""
    protocol, ping = icmp.PINGS[version_of(address) == 6]
    stated = {*EVERY_PORT, PortRange(protocol, ping, ping)}
    stated.update(*map(port_ranges, grants))
    for side in sides:
        stated.update(*(access.ports for access in side.accesses))
    edges = {(ports.protocol, edge) for ports in stated for edge in (ports.first, ports.last + 1)}
    ranges = []
    for (protocol, first), (next_protocol, end) in pairwise(sorted(edges)):
        if protocol == next_protocol:
            ranges.append(PortRange(protocol, first, end - 1))
    return ranges
