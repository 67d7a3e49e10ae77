"""The notice about a new refusal: who was refused what, and the advice of `why`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dnsproxy.explain.entries import homes
from dnsproxy.explain.entries.homes import Home
from dnsproxy.explain.entries.proposal import Blocked, NoProposal, propose
from dnsproxy.explain.why import judge, variants, why
from dnsproxy.explain.why.causes import on_port
from dnsproxy.explain.why.diagnosis import diagnose
from dnsproxy.explain.why.refusals import plain, port_of
from dnsproxy.observe import search_list
from dnsproxy.observe.news import has_settled
from dnsproxy.proxy.records.seen_entries import SeenName
from dnsproxy.rules import containers
from dnsproxy.util import times
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Collection

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.refusals import Refusal
    from dnsproxy.observe.news import Queue
    from dnsproxy.proxy.records.seen_entries import SeenConnection

_ODD_BYTE: Final = re.compile(rb"[^A-Za-z0-9_-]")


class Notice(NamedTuple):
    """A new refusal. `at` is in seconds since 1970. `skipped` counts earlier ones that get no notice."""

    at: float
    endpoint: str
    target: str
    advice: str
    skipped: int = 0

    def row(self) -> dict[str, Any]:
        """Return the notice with its time as text, and a `text` that chat services show as it is."""
        text = f"{self.endpoint} was refused {self.target}\n{self.advice}"
        if self.skipped:
            text += f"\n{self.skipped} more of its refusals got no notice: see `dnsproxy why {self.endpoint}`"
        return self._asdict() | {"at": times.to_text(self.at), "reason": "Refused", "text": text}


async def next_notice(state: Daemon, key: str, queue: Queue, ahead: float) -> Notice | None:
    """Take the first refusal that is news from a queue, and explain it. None if there is nothing to tell.

    `key` is that of the record. `ahead` is how far the wall clock is ahead of the monotonic one.
    """
    found = _take_first_news(state, key, queue)
    if found is None:
        return None
    endpoint, refusal = found
    place = state.plan.places.get(endpoint)
    if place is None:
        advice = _advice_for_ended_endpoint(state, key, refusal)
    else:
        explanation, _ = await diagnose(state, place, why.target_for(state, place, refusal), brief=True)
        if explanation.fine:  # It has been allowed meanwhile.
            return None
        advice = explanation.advice
    skipped, queue.skipped = queue.skipped, 0
    return Notice(refusal.last + ahead, endpoint, _target(state, refusal), advice, skipped)


def _take_first_news(state: Daemon, key: str, queue: Queue) -> tuple[str, Refusal] | None:
    """Take refusals from a queue up to the first one that the operator may have to act on."""
    endpoint = queue.waiting[0][0]
    wanted = _wanted_names(state, key, endpoint)
    while queue.waiting and has_settled(queue.waiting[0][1], state.clock()):
        endpoint, refusal = queue.waiting.pop(0)
        if isinstance(refusal, SeenName):
            if refusal.name in wanted:
                return endpoint, refusal
        elif not _is_denied(state, endpoint, refusal):
            return endpoint, refusal
    return None


def _wanted_names(state: Daemon, key: str, endpoint: str) -> Collection[bytes]:
    """Return the names in a record, without those that only a search list has made."""
    refused = {
        each.name: search_list.Asked(each.first, each.last)
        for each in reversed(state.exchange.seen.names(key)[: variants.LATEST])
    }
    if endpoint in state.plan.places:
        return refused.keys() - variants.wanted_names(state, endpoint).keys()
    # The endpoint is gone with its cache, so we cannot tell which of its lookups were answered.
    return refused.keys() - search_list.wanted_names(refused, lambda _name, _when: False).keys()


def _is_denied(state: Daemon, endpoint: str, refusal: SeenConnection) -> bool:
    """Tell whether an entry of `deny` covers a connection, so that its refusal was meant."""
    if (place := state.plan.places.get(endpoint)) is None:
        return False
    connections = state.plan.policy.connections(place.view.endpoint)
    return bool(judge.denial(connections, [refusal.address], port_of(state, refusal)))


def _advice_for_ended_endpoint(state: Daemon, key: str, refusal: Refusal) -> str:
    """Return the line for an endpoint that is gone already, as a job is that fails at once."""
    if isinstance(refusal, SeenName):
        blocked = Blocked(name=plain(refusal.name), port_is_unknown=True)
    else:
        name = plain(refusal.names[0]) if refusal.names else ""
        blocked = Blocked(
            name=name, address=addresses.to_text(refusal.address), ports=[port_of(state, refusal)]
        )
    proposal = propose(blocked)
    if isinstance(proposal, NoProposal):
        return f"# {proposal.reason}"
    workload = state.exchange.seen.workloads.known.get(key)
    if workload is not None and containers.POLICY in workload.labels:
        return homes.as_advice(proposal, Home.LABEL, containers.PLACE)
    return homes.as_advice(proposal, Home.FILE, homes.NO_POLICY)


def _target(state: Daemon, refusal: Refusal) -> str:
    if isinstance(refusal, SeenName):
        return _harmless(refusal.name)
    address = addresses.to_text(refusal.address)
    name = refusal.server_name or next(iter(refusal.names), b"")
    subject = f"{_harmless(name)} ({address})" if name else address
    return f"{subject} {on_port(port_of(state, refusal))}"


def _harmless(name: bytes) -> str:
    """Return a wire name without anything that a terminal, a shell or a chat service would interpret."""
    labels = (_ODD_BYTE.sub(lambda found: b"\\%03d" % ord(found[0]), label) for label in names.labels(name))
    return b".".join(labels).decode() or "."
