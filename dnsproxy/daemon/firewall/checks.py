"""The task that judges the packets of checked connections. It runs only while a policy has a check."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from functools import partial
from itertools import chain
from socket import IPPROTO_TCP
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon.firewall.check_queue import Pump
from dnsproxy.firewall import checks as chains
from dnsproxy.firewall.name_checks import segment
from dnsproxy.firewall.name_checks.table import Connection, Table
from dnsproxy.linux import conntrack, flows, labels, nfqueue
from dnsproxy.linux.event_sockets import watching
from dnsproxy.namemanager.elements import comment
from dnsproxy.rules import checks
from dnsproxy.rules.checks import Judgement, Outcome
from dnsproxy.rules.compiled import Destination, Flow
from dnsproxy.rules.ports import Check
from dnsproxy.sources import files
from dnsproxy.util.beat import beat
from dnsproxy.wire.refused import Refused

if TYPE_CHECKING:
    import socket
    from collections.abc import Iterable

    from dnsproxy.namemanager.elements import TableId
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.observe.refused import RefusedConnections
    from dnsproxy.proxy.overload.floods import Floods
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant

TICK: Final = 1.0  # seconds between two looks at the policy and at the connections that have passed
STEP: Final = 30  # of those connections, before queries have their turn
REMEMBERED: Final = 16_384  # of them for each endpoint, so that a change of its policy can end them
REMEMBERED_IN_ALL: Final = 131_072
_FIRST_LOOK, _RAREST_LOOK = 5.0, 300.0  # seconds until conntrack is asked whether one still exists
_ALLOWED: Final = Judgement(Outcome.ALLOWED)
_VERDICTS: Final = {Outcome.ALLOWED: "allowed", Outcome.REFUSED: "denied", Outcome.AUDITED: "audited"}


async def serve(
    table: TableId,
    plan: Plan,
    refused: RefusedConnections,
    floods: Floods,
    unneeded: asyncio.Event,
) -> None:
    """Judge the packets in the queues of a table until `unneeded` is set."""
    loop = asyncio.get_running_loop()
    enforced, audited = chains.queue_numbers(table)
    with closing(nfqueue.Queues()) as queues, conntrack.open_socket() as tracker:
        queues.bind(enforced)
        queues.bind(audited, fail_open=True)
        policies = _Policies(plan, refused, tracker)
        known = Table(policies, refused.checks.dropped, refused.checks.ended)
        pump = Pump(queues, audited, known, policies.owner, floods, policies.local_owner)
        try:
            with watching(queues.fileno(), pump.on_readable):
                pump.on_readable()
                while not unneeded.is_set():
                    await beat(TICK)
                    pump.tick()
                    known.expire(loop.time())
                    refused.checks.flows = len(known)
                    await policies.review(loop.time())
        finally:
            pump.close()
            refused.checks.flows = 0


class _Policies:
    """The rules in force, and the connections that they have let pass."""

    def __init__(self, plan: Plan, refused: RefusedConnections, tracker: socket.socket) -> None:
        self.plan, self.refused, self._tracker = plan, refused, tracker
        self._passed: dict[str, dict[Connection, _Judge]] = {}
        self._count = 0
        self._reviewed = plan.policy, plan.policy.timed
        self._reviewed_endpoints = plan.force.endpoints
        # Clients connect to a name many times at once. This is emptied at each tick.
        self._allowed: set[tuple[Endpoint, Flow, Check, bytes | None]] = set()

    def _has_changed(self) -> bool:
        policy = self.plan.policy
        return self._reviewed[0] is not policy or self._reviewed[1] is not policy.timed

    def judge(self, endpoint: Endpoint, flow: Flow, check: Check, name: bytes | None) -> Judgement:
        question = endpoint, flow, check, name
        if question in self._allowed and not self._has_changed():
            return _ALLOWED
        grants_of = partial(self.learned_grants, endpoint.key)
        found = checks.judge(self.plan.policy, endpoint, flow, check, name, grants_of)
        if found.outcome is Outcome.ALLOWED:
            self._allowed.add(question)
        return found

    def learned_grants(self, key: str, address: bytes, name: bytes | None) -> Iterable[Grant]:
        return self.plan.grants_of(key, address, name) if key in self.plan.places else ()

    def _endpoint(self, client: bytes, mac: bytes) -> Endpoint | None:
        endpoints = self.plan.force.endpoints
        return endpoints.claims.get(mac) or endpoints.find(client)

    def owner(self, client: bytes, mac: bytes) -> str:
        endpoint = self._endpoint(client, mac)
        return endpoint.key if endpoint else ""

    def local_owner(self, octets: bytes, from_client: bool) -> str | None:
        """Return the endpoint of a connection of this host, by its label; None without units and users."""
        if not self.plan.force.endpoints.local or (found := segment.read(octets)) is None:
            return None
        sent = flows.Direction(IPPROTO_TCP, found.source, found.source_port, found.target, found.port)
        tracked = flows.find(self._tracker, sent if from_client else sent.reversed())
        if tracked is None or tracked.labelled == labels.MIXED:
            return ""  # The policy of the host might allow more than that of the sender.
        return self.owner(tracked.client, b"")

    def judge_for(self, owner: str, connection: Connection, *, is_translated: bool) -> _Judge | None:
        endpoint = self.plan.force.endpoints.claims.get(owner)
        if endpoint is None:
            return None
        self._forget(owner, connection)  # an earlier one from the same port
        tracked = flows.find_open(self._tracker, _direction(connection)) if is_translated else None
        original = Destination(connection.server, (IPPROTO_TCP, connection.port))
        final = None
        if tracked and tracked.translated:
            final = Destination(tracked.reply.source, (IPPROTO_TCP, tracked.reply.source_port))
        flow = Flow(original, final, self.plan.force.is_local((final or original).address))
        return _Judge(self, endpoint, connection, flow)

    def interrupted(self, owner: str, connection: Connection, reason: str) -> None:
        self._forget(owner, connection)
        endpoint = self.plan.force.endpoints.claims.get(owner)
        self.refused.add(_refused(endpoint, connection), time.monotonic(), reason=reason if endpoint else "")

    def remember(self, judge: _Judge) -> None:
        passed = self._passed.setdefault(judge.key, {})
        if judge.connection not in passed and len(passed) < REMEMBERED and self._count < REMEMBERED_IN_ALL:
            judge.passed_at = time.monotonic()
            judge.look_at = judge.passed_at + _FIRST_LOOK
            passed[judge.connection] = judge
            self._count += 1

    def _forget(self, key: str, connection: Connection) -> None:
        self._count -= self._passed.get(key, {}).pop(connection, None) is not None

    async def review(self, now: float) -> None:
        """End the connections whose name is no longer allowed, and forget those that have ended."""
        has_changed = self._has_changed()
        self._reviewed = self.plan.policy, self.plan.policy.timed
        self._allowed.clear()
        self._passed = {key: passed for key, passed in self._passed.items() if passed}
        # An endpoint can get other labels, and so other rules, while the policy stays the same.
        former, present = self._reviewed_endpoints.claims, self.plan.force.endpoints.claims
        self._reviewed_endpoints = self.plan.force.endpoints
        changed = {key for key in self._passed if has_changed or former.get(key) is not present.get(key)}
        judges = chain.from_iterable(passed.values() for passed in self._passed.values())
        due = [judge for judge in judges if judge.key in changed or judge.look_at <= now]
        for number, judge in enumerate(due, 1):
            if self._passed[judge.key].get(judge.connection) is judge:
                self._review(judge, now, has_changed=judge.key in changed)
            if number % STEP == 0:
                await asyncio.sleep(0)

    def _review(self, judge: _Judge, now: float, *, has_changed: bool) -> None:
        revocation = judge.revocation() if has_changed else None
        if revocation is None and now < judge.look_at:
            return
        judge.look_at = now + min(now - judge.passed_at, _RAREST_LOOK)
        direction = _direction(judge.connection)
        is_open = flows.find_open(self._tracker, direction) is not None
        if is_open and revocation is not None:
            # Without its mark, the endpoint's chain resets it at the client's next packet.
            flows.set_mark(self._tracker, direction, chains.ASKING | chains.PASSED, on=False)
            judge.report(judge.name, revocation)
            self.refused.checks.ended["revoked"] += 1
            self.refused.checks.revoked.append(judge.connection)
        if not is_open or revocation is not None:
            self._forget(judge.key, judge.connection)


class _Judge:
    """The policy for one connection."""

    __slots__ = (
        "_check",
        "_flow",
        "_is_by_address",
        "_policies",
        "checks",
        "connection",
        "key",
        "look_at",
        "name",
        "passed_at",
    )

    def __init__(self, policies: _Policies, endpoint: Endpoint, connection: Connection, flow: Flow) -> None:
        self._policies, self._flow = policies, flow
        self.key, self.connection = endpoint.key, connection
        # The files can move such a client to another endpoint, whose policy then judges the connection.
        endpoints = policies.plan.force.endpoints
        self._is_by_address = endpoint.source == files.NAME and endpoints.find(connection.client) is endpoint
        self.checks = checks.needed(policies.plan.policy, endpoint, flow)
        self._check = Check.TLS
        self.name: bytes | None = None  # the last one that it has shown
        self.passed_at = self.look_at = 0.0

    @property
    def _endpoint(self) -> Endpoint | None:
        endpoints, client = self._policies.plan.force.endpoints, self.connection.client
        former = endpoints.claims.get(self.key)
        # A machine that the neighbour table has forgotten must not count as a part of its network.
        is_forgotten = former is not None and former.macs and endpoints.depends_on_machine(client)
        if not self._is_by_address or is_forgotten:
            return former
        return endpoints.find(client) or former

    def judge(self, check: Check, name: bytes | None, problem: str = "") -> Outcome:
        endpoint, policies = self._endpoint, self._policies
        if endpoint is None:
            return Outcome.REFUSED
        self._check, self.name = check, name
        found = policies.judge(endpoint, self._flow, check, name)
        policies.refused.checks.names[check.name.lower(), _VERDICTS[found.outcome]] += 1
        if found.outcome is not Outcome.ALLOWED:
            self.report(name, problem or found.reason)
        return found.outcome

    def passed(self) -> None:
        self._policies.remember(self)

    def revocation(self) -> str | None:
        """Return the reason if the policy refuses its name by now."""
        endpoint, policy = self._endpoint, self._policies.plan.policy
        if endpoint is None:  # the firewall refuses it anyway
            return None

        def grants_of(address: bytes, name: bytes | None) -> Iterable[Grant]:
            # The name had led to the address when the connection began, even if the cache has forgotten that.
            if name:
                return policy.view(endpoint).grants(name).grants
            return self._policies.learned_grants(endpoint.key, address, None)

        found = checks.judge(policy, endpoint, self._flow, self._check, self.name, grants_of)
        return found.reason if found.outcome is Outcome.REFUSED else None

    def report(self, name: bytes | None, reason: str) -> None:
        if (endpoint := self._endpoint) is not None:
            packet = _refused(endpoint, self.connection, self._flow.translated)
            self._policies.refused.add(packet, time.monotonic(), server_name=name or b"", reason=reason)


def _refused(endpoint: Endpoint | None, connection: Connection, final: Destination | None = None) -> Refused:
    """Return a connection as the firewall would report it. `final` is its destination after DNAT."""
    sender = comment(f"{endpoint.namespace}.{endpoint.name}") if endpoint else "stranger"
    translated = (final.address, final.port[1]) if final and final.port else None
    client, client_port, server, port = connection
    return Refused(sender, b"", client, server, IPPROTO_TCP, port, translated, checked_port=client_port)


def _direction(connection: Connection) -> flows.Direction:
    return flows.Direction(IPPROTO_TCP, *connection)
