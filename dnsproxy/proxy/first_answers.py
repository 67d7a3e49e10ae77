"""Answers that are fetched for a running endpoint before its first policy comes into force.

What an answer opens depends on that policy: its ports, private ranges, CNAME rules and denials. So the answer
teaches nothing when it arrives. It is kept, and is learned like the answer to the endpoint's own lookup in
the instant in which the rules change. The manager then writes its elements before it switches the chain.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.proxy import own_queries, warmup
from dnsproxy.rules.destinations import destination, goes_direct
from dnsproxy.wire import names
from dnsproxy.wire.message import NOERROR, TRUNCATED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.proxy.queries import Query
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.selection import Selection
    from dnsproxy.rules.statements import Statement
    from dnsproxy.wire.actions import Sink

LONGEST_WAIT: Final = 3.0  # seconds by which the lookups may delay a policy
MOST_LOOKUPS: Final = 2_000  # for one change
AT_ONCE: Final = 32  # queries that wait for a server
LIFE: Final = 120.0  # seconds for which answers are kept: a policy may wait for its peers, too
MOST_OCTETS: Final = 1_000_000  # of the answers for one endpoint


class _Question(NamedTuple):
    name: bytes
    qtype: int
    server: bytes  # packed; empty: the configured ones


@dataclass(slots=True)
class _Kept:
    """The answers for one endpoint. `selection` stands for the last rules that they have seen."""

    selection: Selection
    expiry: float
    octets: int = 0
    answers: dict[_Question, bytes] = field(default_factory=dict)


class _Reply(NamedTuple):
    """The sink for the reply to one query."""

    wire: asyncio.Future[bytes]

    def send(self, wire: bytes, _peer: object) -> None:
        if not self.wire.done():
            self.wire.set_result(wire)


class FirstAnswers:
    """Fetches and keeps the answers. Call `learn` after each change of the rules, before anything awaits."""

    def __init__(self, exchange: Exchange, plan: Plan, clock: Callable[[], float] = time.monotonic) -> None:
        self._exchange = exchange
        self._plan = plan
        self._clock = clock
        self._kept: dict[str, _Kept] = {}  # by the key of the endpoint

    async def look_up(self, lookups: Iterable[tuple[Endpoint, bytes]], seconds: float) -> None:
        """Look up wire names for endpoints, at their usual servers, for so long at most."""
        questions = ((endpoint.key, name, qtype) for endpoint, name in lookups for qtype in warmup.TYPES)
        servers: dict[str, bytes] = {}

        async def ask_some() -> None:
            for key, name, qtype in questions:
                if key not in servers:
                    servers[key] = self._server_of(key)
                question = _Question(name, qtype, servers[key])
                answer = await self._ask(key, question, stream=False)
                if answer and answer[2] & TRUNCATED:
                    answer = await self._ask(key, question, stream=True)
                self._keep(key, question, answer)

        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
                for _ in range(AT_ONCE):
                    tasks.create_task(ask_some())

    async def prepare(self, endpoints: EndpointTable, policy: Policy) -> None:
        """Look up the exact names of the running endpoints that the next rules are the first to restrict."""
        lookups = list(islice(_first_lookups(self._plan, endpoints, policy), MOST_LOOKUPS))
        await self.look_up(lookups, LONGEST_WAIT)

    def learn(self) -> None:
        """Teach the endpoints that have other rules now their answers."""
        now = self._clock()
        for key, kept in list(self._kept.items()):
            place = self._plan.places.get(key)
            if place is None or kept.expiry <= now:
                del self._kept[key]
                continue
            selection = self._plan.policy.selection(place.view.endpoint)
            if selection == kept.selection:
                continue
            kept.selection = selection
            for question, answer in list(kept.answers.items()):
                query = self._query(key, question, _Reply(asyncio.Future()), stream=True)
                # Without a grant, the policy that has asked for this name may be yet to come.
                if query is not None and query.verdict.grants.grants:
                    self._exchange.learn(query, answer, now)
                    if not selection.audited:
                        kept.octets -= len(kept.answers.pop(question))

    def _server_of(self, key: str) -> bytes:
        """Return the server that an endpoint uses, unless only the endpoint itself has chosen it."""
        place = self._plan.places.get(key)
        if place is None:
            return b""
        endpoint = place.view.endpoint
        usual = self._exchange.clients.usual_destination(endpoint)
        if usual.trusted:
            return usual.server
        return min(self._plan.force.dns_servers, default=b"") if endpoint.managed else b""

    def _query(self, key: str, question: _Question, sink: Sink, *, stream: bool) -> Query | None:
        """Return a question as a query of an endpoint; None if that would not get this server's answer."""
        place, force = self._plan.places.get(key), self._plan.force
        if place is None:
            return None
        endpoint, name = place.view.endpoint, question.name
        found = destination(force, endpoint, question.server, "UDP")
        verdict, server = found.view.verdict(name), found.server
        is_answered = verdict.allowed or verdict.audited
        is_vouched = found.trusted and server == question.server and not goes_direct(force, endpoint, server)
        if not (is_answered and is_vouched):
            return None
        flights = self._exchange.flights
        return own_queries.make(
            force, flights, found, name, question.qtype, sink, self._clock(), stream=stream
        )

    async def _ask(self, key: str, question: _Question, *, stream: bool) -> bytes:
        """Return the answer of the server, or b"" if there is none."""
        reply = _Reply(asyncio.Future())
        query = self._query(key, question, reply, stream=stream)
        if query is None or not own_queries.send(self._exchange.flights, query):
            return b""
        return await reply.wire

    def _keep(self, key: str, question: _Question, answer: bytes) -> None:
        place, now = self._plan.places.get(key), self._clock()
        if place is None or not answer or answer[3] & 15 != NOERROR:
            return
        kept = self._kept.get(key)
        if kept is None or kept.expiry <= now:
            kept = self._kept[key] = _Kept(self._plan.policy.selection(place.view.endpoint), now)
        kept.expiry = now + LIFE
        kept.octets -= len(kept.answers.pop(question, b""))
        if kept.octets + len(answer) <= MOST_OCTETS:
            kept.answers[question] = answer
            kept.octets += len(answer)


def _first_lookups(plan: Plan, endpoints: EndpointTable, policy: Policy) -> Iterator[tuple[Endpoint, bytes]]:
    """Yield the exact names of each running endpoint that is free now, and that `policy` would restrict."""
    for endpoint in endpoints.endpoints:
        place = plan.places.get(endpoint.key)
        if place is None or _is_enforced(plan.policy, place.view.endpoint):
            continue
        if _is_enforced(policy, endpoint):
            for name in exact_names(policy.selecting(endpoint)):
                yield endpoint, name


def exact_names(statements: Iterable[Statement]) -> list[bytes]:
    """Return the wire names without a star whose addresses some statements open."""
    patterns = (pattern for statement in statements for pattern, _ in statement.grants)
    texts = dict.fromkeys(pattern.text for pattern in patterns if "*" not in pattern.text)
    return [names.from_text(text) for text in texts]


def _is_enforced(policy: Policy, endpoint: Endpoint) -> bool:
    connections = policy.connections(endpoint)
    return connections.restricted and not connections.audited
