"""Asks again for the names of idle addresses, to see whether they still have them (cache/renewals.py).

A question is asked only if the endpoint itself would get an answer now, and at a server that the endpoint
uses. The answer opens nothing: it only tells which addresses stay.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import FormError
from dnsproxy.proxy import budget, own_queries
from dnsproxy.wire import message
from dnsproxy.wire.message import NOERROR, NXDOMAIN, TRUNCATED

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.cache.renewals import Question
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.rules.destinations import Destination
    from dnsproxy.rules.policy import Verdict, View

PER_ENDPOINT: Final = 5  # questions in one call of `ask_due`
QUERY_TYPES: Final = {4: 1, 16: 28}  # A and AAAA, by the length of the address


@dataclass(slots=True)
class _Attempt:
    """One question on its way through the servers of an endpoint, until one has confirmed all addresses."""

    endpoint: str
    question: Question
    destinations: deque[Destination]  # the first one is being asked
    stream: bool = False
    ttl: int = 0
    confirmed: frozenset[bytes] = frozenset()
    has_failed: bool = False


class Renewer:
    """Asks at most `at_once` questions. A name is due again after its TTL, and at least `interval`."""

    def __init__(
        self,
        exchange: Exchange,
        plan: Plan,
        *,
        interval: float,
        maximum_ttl: int,
        at_once: int,
        clock: Callable[[], float],
    ) -> None:
        self._exchange = exchange
        self._plan = plan
        self._interval = interval
        self._maximum_ttl = maximum_ttl
        self._at_once = at_once
        self._clock = clock
        self._turns: deque[str] = deque()  # endpoints that have questions due
        self._waiting: set[tuple[str, Question]] = set()

    def ask_due(self) -> None:
        """Ask a few questions for each endpoint. Those that find no room come first next time."""
        all_zombies = self._plan.caches.zombies
        if not self._turns:
            for key, zombies in all_zombies.items():
                if zombies.renewals is not None and zombies.renewals.due:
                    self._turns.append(key)
        room = self._at_once - len(self._waiting)
        while self._turns and room > 0:
            key = self._turns.popleft()
            renewals = all_zombies[key].renewals if key in all_zombies else None
            if renewals is not None:
                for question in list(islice(renewals.due, min(PER_ENDPOINT, room))):
                    del renewals.due[question]
                    self._begin(key, question)
                    room -= 1

    def _begin(self, key: str, question: Question) -> None:
        place = self._plan.places.get(key)
        if place is None or (key, question) in self._waiting or not self._idle_addresses(key, question):
            return
        destinations: deque[Destination] = deque()
        for destination in self._exchange.clients.used_destinations(place.view.endpoint):
            if is_renewed(destination.view.verdict(question.name)):
                destinations.append(destination)
        attempt = _Attempt(key, question, destinations)
        if destinations:
            self._waiting.add((key, question))
            self._ask(attempt)
        else:
            self._note(attempt)

    def _ask(self, attempt: _Attempt) -> None:
        """Send the question to the first server that is left."""
        destination, flights, budgets = (
            attempt.destinations[0],
            self._exchange.flights,
            self._exchange.clients.budgets,
        )
        name, qtype, now = attempt.question.name, QUERY_TYPES[attempt.question.size], self._clock()
        query = own_queries.make(
            self._plan.force,
            flights,
            destination,
            name,
            qtype,
            self,
            now,
            stream=attempt.stream,
            peer=attempt,
        )
        # The client decides which names are renewed, so they are paid for. It keeps the lower half.
        is_free = not query.verdict.allowed or budget.is_free(destination.view, name, qtype)
        payer = None if is_free else budgets.bucket(destination.view)
        can_spare = payer is None or payer.left(now) - payer.cost(name) >= payer.size / 2
        if not (can_spare and own_queries.send(flights, query)):
            self.send(b"", attempt)
        elif payer is not None:
            budgets.pay(payer, name, now)

    def send(self, wire: bytes, attempt: _Attempt) -> None:
        """Take the answer of a server. An empty one means that there is none."""
        if wire and wire[2] & TRUNCATED and not attempt.stream:
            attempt.stream = True
            self._ask(attempt)
            return
        attempt.stream = False
        view = attempt.destinations.popleft().view
        try:
            addresses, ttl = _read(wire, view, attempt.question.name)
        except FormError:
            attempt.has_failed = True
        else:
            attempt.confirmed |= addresses
            attempt.ttl = max(attempt.ttl, min(ttl, self._maximum_ttl))
        is_settled = attempt.confirmed.issuperset(self._idle_addresses(attempt.endpoint, attempt.question))
        if attempt.destinations and not is_settled:
            self._ask(attempt)
            return
        self._waiting.discard((attempt.endpoint, attempt.question))
        self._note(attempt)

    def _note(self, attempt: _Attempt) -> None:
        """Tell the endpoint's renewals the result."""
        zombies = self._plan.caches.zombies.get(attempt.endpoint)
        if zombies is None or zombies.renewals is None:
            return
        name, now = attempt.question.name, self._clock()
        idle = self._idle_addresses(attempt.endpoint, attempt.question)
        due_at = now + max(attempt.ttl, self._interval)
        # The server that has failed may be the one that has an address.
        unknown = idle - attempt.confirmed if attempt.has_failed else set()
        zombies.renewals.unanswered(name, unknown, now, now + self._interval)
        zombies.renewals.answered(name, idle - unknown, attempt.confirmed, now, due_at)
        zombies.renewals.due.pop(attempt.question, None)
        if not attempt.confirmed.issuperset(idle - unknown):
            zombies.passes.ask()  # A lost address waits for one more look at the connections.

    def _idle_addresses(self, key: str, question: Question) -> set[bytes]:
        zombies = self._plan.caches.zombies.get(key)
        addresses = () if zombies is None else zombies.addresses(question.name)
        return {address for address in addresses if len(address) == question.size}


def is_renewed(verdict: Verdict) -> bool:
    """Tell whether a lookup would open something now, or when an audited policy is enforced."""
    if verdict.grants.grants:
        return verdict.allowed or verdict.audited
    return verdict.audited and not verdict.by_deny


def _read(wire: bytes, view: View, name: bytes) -> tuple[frozenset[bytes], int]:
    """Return the addresses that a lookup would get, and their TTL. FormError if the answer tells nothing."""
    if not wire or wire[2] & TRUNCATED or wire[3] & 15 not in (NOERROR, NXDOMAIN):
        raise FormError("no usable answer")
    end = own_queries.end_of_question(name)
    if message.is_blank(wire, end):  # Routers give these while their uplink is down.
        raise FormError("an empty answer without an SOA record")
    if wire[3] & 15 == NXDOMAIN:
        return frozenset(), 0
    addresses, ttl, targets, _ = message.read_answer(wire, end, name)
    for target in targets:
        verdict = view.verdict(target)
        if verdict.by_deny and not verdict.audited:
            return frozenset(), 0
    return frozenset(addresses), ttl or 0
