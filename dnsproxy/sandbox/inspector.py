"""What the relay adds to the firewall: on ports 443 and 80 the name counts, because sites share addresses.

It also makes the checks that rules ask for (`/TLS`, `/HTTP`, `serverNames`), so `exec` needs no queue.
Requests to a company's proxy never meet the firewall, so they get all of its decision here.
"""

from __future__ import annotations

import time
from functools import partial
from itertools import filterfalse
from socket import IPPROTO_TCP, IPPROTO_UDP, inet_pton
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.explain.why.judge import ANY_PUBLIC
from dnsproxy.linux.hosts_file import is_loopback
from dnsproxy.linux.links import family_of
from dnsproxy.proxy.denied_targets import as_alias
from dnsproxy.proxy.events import ConnectionEvent, RequestEvent
from dnsproxy.rules import checks
from dnsproxy.rules.checks import Outcome
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.ports import Check
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.sandbox.addresses import COMMAND
from dnsproxy.sandbox.reading import NameCheck
from dnsproxy.sandbox.record import HTTPS, UNKNOWN_ADDRESS, Refusal
from dnsproxy.wire import addresses
from dnsproxy.wire.names import labels

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.proxy.events import Event
    from dnsproxy.rules.checks import GrantsByName
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Connections
    from dnsproxy.rules.policy import Policy, Verdict, View
    from dnsproxy.sandbox.record import Record
    from dnsproxy.sandbox.sockets import Address
    from dnsproxy.wire.addresses import Network

_CLIENT, _TYPE_A = addresses.from_text(COMMAND[0]), 1
_DEFAULT_CHECKS = {IPPROTO_TCP: {HTTPS: Check.TLS, 80: Check.HTTP}, IPPROTO_UDP: {HTTPS: Check.TLS}}
_WRONG_NAME = {Check.TLS: Refusal.TLS_NAME, Check.HTTP: Refusal.HTTP_HOST}
_NO_NAME = {Check.TLS: Refusal.NO_TLS_NAME, Check.HTTP: Refusal.NO_HTTP_HOST}


class _Target(NamedTuple):
    """Where a TCP connection leads. `requested` has the name in a request to a proxy, if there is one."""

    address: bytes
    port: int
    grants_of: GrantsByName
    requested: tuple[bytes, ...] = ()


class Inspector:
    """Judges and records the connections that the firewall has let through.

    With the daemon's `plan`, it follows changes of the policy and knows which names have led to an address.
    `show` gets the events that the daemon cannot tell its monitors.
    """

    def __init__(
        self,
        policy: Policy,
        endpoint: Endpoint,
        record: Record,
        *,
        check_tls: bool,
        plan: Plan | None = None,
        show: Callable[[Event], None] = lambda _: None,
    ) -> None:
        self._first_policy, self._plan, self._show = policy, plan, show
        self._endpoint, self._record, self._check_tls = endpoint, record, check_tls

    @property
    def _policy(self) -> Policy:
        return self._plan.policy if self._plan else self._first_policy

    @property
    def _inside(self) -> tuple[Network, ...]:
        return self._plan.force.inside if self._plan else ()

    @property
    def _rules(self) -> Connections:
        return self._policy.connections(self._endpoint)

    @property
    def _view(self) -> View:
        return self._policy.view(self._endpoint)

    def admits_udp(self, target: Address) -> bool:
        """Judge a new flow. QUIC hides its name from us; refused, its clients fall back to TCP."""
        address, port = _packed(target), target[1]
        refused = self._default_check(address, IPPROTO_UDP, port) and not self._rules.audited
        self._record.add(address, IPPROTO_UDP, port, Refusal.QUIC if refused else None)
        return not refused

    def connected(self, target: Address) -> NameCheck | None:
        """Return the judge of a new TCP connection's names, or None if they do not count."""
        return self._begin([_Target(_packed(target), target[1], self._learned)])

    def failed(self, target: Address) -> None:
        """Note a TCP connection that no server has accepted. It is learned, or a replay would refuse it."""
        if self._rules.audited:
            self._record.add(_packed(target), IPPROTO_TCP, target[1])

    def admits_lookup(self, name: bytes) -> bool:
        """Judge and record the name in a request to a proxy, as if the command had asked DNS for it."""
        return self._admits(name, self._view.verdict(name))

    def admits_target(self, name: bytes, target: bytes) -> bool:
        """Judge an admitted name again by `deny`, now that the target of its CNAME is known."""
        own, denial = self._view.verdict(name), self._view.verdict(target)
        return target == name or not denial.by_deny or self._admits(name, as_alias(own, target, denial))

    def _admits(self, name: bytes, verdict: Verdict) -> bool:
        event = RequestEvent(time.monotonic(), self._endpoint.key, _CLIENT, False, name, _TYPE_A, verdict)
        self._record.append(event)
        self._show(event)
        return verdict.allowed or verdict.audited

    def judge_request(
        self,
        name: bytes,
        found: Sequence[bytes],
        port: int,
        private: Sequence[Network],
        *,
        unresolved: bool,
        is_tunnel: bool = True,
    ) -> Refusal | None:
        """Judge a request to a proxy, and record it if it is refused. `name` is empty for an address.

        The proxy may choose any of the addresses `found`, so all have to be allowed. `unresolved`: a name
        without any may pass.
        """
        refusal, culprit = None, UNKNOWN_ADDRESS
        for address in found or [UNKNOWN_ADDRESS]:
            # A proxy on the host would lead to the host's own loopback.
            is_local = address != UNKNOWN_ADDRESS and is_loopback(address)
            if is_local or not (self._rules.audited or self.opens(name, address, port, private)):
                refusal, culprit = Refusal.POLICY, address
                break
            # The host of a plain request is the name in its URL. Names in a tunnel are judged when they come.
            target = self._as_requested(name, address, port)
            needed = () if is_tunnel else self._checks(target)
            if needed and not any(self._passes(target, check, name) for check in needed):
                refusal, culprit = Refusal.HTTP_HOST if name else Refusal.NO_HTTP_HOST, address
                break
        if not (refusal or found or unresolved or self._rules.audited):
            refusal = Refusal.UNRESOLVED
        if refusal:
            self._record.add(culprit, IPPROTO_TCP, port, refusal, (name,) if name else None)
        if refusal is Refusal.POLICY:
            now, where = time.monotonic(), (culprit or bytes(4), port, IPPROTO_TCP)
            known = ((name, now),) if name else ()
            self._show(ConnectionEvent(now, self._endpoint.key, _CLIENT, *where, False, refusal.value, known))
        return refusal

    def requested(
        self, name: bytes, found: Sequence[bytes], port: int, *, is_tunnel: bool
    ) -> NameCheck | None:
        """Do as `connected` does, for a request that goes on to a proxy."""
        if name in self._record.lookups:
            self._record.lookups[name].exists = True
        found = found or [UNKNOWN_ADDRESS]
        if self._rules.audited:  # a replay needs the permission for each private address of the name
            for address in filterfalse(partial(name_may_open, private=(), inside=self._inside), found[1:]):
                self._record.add(address, IPPROTO_TCP, port, None, (name,))
        targets = [self._as_requested(name, address, port) for address in found]
        return self._begin(targets, reads_names=is_tunnel)

    def may_open(self, name: bytes) -> bool:
        """Tell whether any rule could open an address of a name."""
        return bool(self._rules.opened or self._view.grants(name).grants)

    def may_reach(self, names: Iterable[bytes], found: Sequence[bytes]) -> bool:
        """Tell whether any port of a machine with these names and addresses may be allowed."""
        if self._rules.audited or any(self._view.grants(name).grants for name in names):
            return True
        peers = [access.peers for access in (*self._rules.opened, *self._rules.checked)]
        return any(each.anyone or each.entities or any(map(each.covers, found)) for each in peers)

    def opens(self, name: bytes, address: bytes, port: int, private: Sequence[Network]) -> bool:
        """Tell whether the policy allows a TCP port of an address, after a lookup of `name` if given."""
        known = (name,) if name else self._record.names(address)
        grants = [grant for each in known for grant in self._view.grants(each).grants]
        if address != UNKNOWN_ADDRESS:
            may_open = partial(name_may_open, address, tuple(private), inside=self._inside)
            grants = [grant for grant in grants if may_open(grant.cidrs)]
        flows = _flows(address, IPPROTO_TCP, port)
        return all(decide(self._rules, flow, lambda _: grants).allowed for flow in flows)

    # --- The names that a connection shows ---

    def _begin(self, targets: Sequence[_Target], *, reads_names: bool = True) -> NameCheck | None:
        """Return the judge of a connection to one of the targets, or record it if its names do not count."""
        if reads_names:
            for target in targets:
                if needed := self._checks(target):
                    return NameCheck(needed, partial(self._admits_name, target, by_default=False))
            for target in targets:
                if check := self._default_check(target.address, IPPROTO_TCP, target.port):
                    return NameCheck([check], partial(self._admits_name, target, by_default=True))
        first = targets[0]
        self._record.add(first.address, IPPROTO_TCP, first.port, None, first.requested or None)
        return None

    def _checks(self, target: _Target) -> frozenset[Check]:
        """Return the checks of a TCP connection that only a rule with a check allows."""
        if self._rules.audited:
            return frozenset()
        for flow in _flows(target.address, IPPROTO_TCP, target.port):
            needed = checks.needed(self._policy, self._endpoint, flow)
            if needed and decide(self._rules, flow, lambda where: target.grants_of(where, None)).checked:
                return needed
        return frozenset()

    def _default_check(self, address: bytes, protocol: int, port: int) -> Check | None:
        """Return the check that a port has by default, unless a rule opens the address itself."""
        if not (self._check_tls and (check := _DEFAULT_CHECKS[protocol].get(port))):
            return None
        decisions = (decide(self._rules, flow) for flow in _flows(address, protocol, port))
        return None if all(decision.allowed and not decision.checked for decision in decisions) else check

    def _admits_name(self, target: _Target, check: Check, name: bytes | None, *, by_default: bool) -> bool:
        """`name` is None if the client's first data has none, and empty if the client has sent nothing."""
        names, refusal = target.requested or self._record.names(target.address), None
        if name and by_default:
            name = _meant_name(name, names)
        if self._rules.audited:
            names = _names_to_learn(target.address, names, name)
        elif name != b"":
            if not self._passes(target, check, name, by_default=by_default):
                refusal = _WRONG_NAME[check] if name else _NO_NAME[check]
            if name:
                names = (name,)
        self._record.add(target.address, IPPROTO_TCP, target.port, refusal, names, checked=not by_default)
        return refusal is None

    def _passes(self, target: _Target, check: Check, name: bytes | None, *, by_default: bool = False) -> bool:
        grants_of = partial(self._with_aliases, target.grants_of) if by_default else target.grants_of
        for flow in _flows(target.address, IPPROTO_TCP, target.port):
            judgement = checks.judge(
                self._policy, self._endpoint, flow, check, name, grants_of, by_default=by_default
            )
            if judgement.outcome is Outcome.REFUSED:
                return False
        return True

    # --- The grants by which names have led to an address ---

    def _learned(self, address: bytes, name: bytes | None) -> Iterable[Grant]:
        return self._plan.grants_of(self._endpoint.key, address, name) if self._plan else ()

    def _as_requested(self, requested: bytes, address: bytes, port: int) -> _Target:
        """Return the target of a request to a proxy: its name alone has led to its addresses."""
        if not requested:
            return _Target(address, port, self._learned)

        def grants_of(_address: bytes, name: bytes | None) -> Iterable[Grant]:
            return self._view.grants(requested).grants if name in (None, requested) else ()

        return _Target(address, port, grants_of, (requested,))

    def _with_aliases(self, grants_of: GrantsByName, address: bytes, name: bytes | None) -> Iterator[Grant]:
        """Add the grants of a CNAME target. It is allowed by way of its alias, as only its verdict knows."""
        yield from grants_of(address, name)
        lookup = self._record.lookups.get(name) if name else None
        if lookup and lookup.verdict.cnames:
            yield from (grant for grant in lookup.verdict.grants.grants if grant.check is None)


def _meant_name(shown: bytes, known: tuple[bytes, ...]) -> bytes | None:
    """Return the name that a client means. `known` are those that have led to its server's address."""
    parts = labels(shown.lower())
    if len(parts) == 1:  # For http://wiki/, the resolver has added a search domain unknown to the client.
        return next((name for name in known if labels(name)[:1] == parts), shown)
    # A client that was given an IPv4 address shows that in place of a name.
    return None if b"".join(parts).isdigit() else shown


def _names_to_learn(address: bytes, known: tuple[bytes, ...], shown: bytes | None) -> tuple[bytes, ...]:
    """Return the names that a replay of a connection needs. Without any, its address needs an entry."""
    if shown is None and address != UNKNOWN_ADDRESS:
        return ()
    if not (shown and known):
        return known
    return (shown,) if shown in known else (*known, shown)


def _flows(address: bytes, protocol: int, port: int) -> list[Flow]:
    candidates = ANY_PUBLIC.values() if address == UNKNOWN_ADDRESS else [address]
    return [Flow(Destination(candidate, (protocol, port))) for candidate in candidates]


def _packed(target: Address) -> bytes:
    return inet_pton(family_of(target[0]), target[0])
