"""The answer of `/v1/seen/answers`: what enforcing would change about the answers in audit mode."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from dnsproxy.admin.state import TEXT_COST, Row, State, Steps, Time, in_steps
from dnsproxy.rules.destinations import destination, is_only_observed
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@dataclass
class SeenAnswerRow(Row):
    """An answer that an endpoint got in audit mode, and would not get in this form if it was enforced.

    `stripped`: the address would be removed from the answers for the name, or stay out of the user's sets.
    `redirected`: the upstream servers would answer in place of the server at the address. Then `name` is that
    of the server, if the endpoint has asked it only as the server of a zone.
    """

    change: Literal["stripped", "redirected"]
    endpoint_id: str
    address: str
    name: str | None
    count: int
    first_time: Time | None
    last_time: Time | None


def changed_answers(
    state: State, endpoint: str | None = None, is_hidden: Callable[[bytes], bool] | None = None
) -> Steps:
    """List the entries of each endpoint, the last one first. `is_hidden` leaves out some wire names."""
    return in_steps(unit for key in state.keys(endpoint) for unit in _rows(state, key, is_hidden))


def _rows(
    state: State, key: str, is_hidden: Callable[[bytes], bool] | None
) -> Iterator[tuple[int, list[SeenAnswerRow]]]:
    for seen in state.exchange.seen.answers(key):
        if seen.change == "redirected" and _is_settled(state, key, seen.address):
            continue
        if seen.name and is_hidden is not None and is_hidden(seen.name):
            continue
        row = SeenAnswerRow(
            change=seen.change,
            endpoint_id=key,
            address=addresses.to_text(seen.address),
            name=names.to_text(seen.name) if seen.name else None,
            count=seen.times,
            first_time=state.time(seen.first),
            last_time=state.time(seen.last),
        )
        yield 2 * TEXT_COST, [row]


def _is_settled(state: State, key: str, server: bytes) -> bool:
    """Tell whether a server has been named in the meantime, or the audit has ended."""
    force, workload = state.plan.force, state.exchange.seen.workloads.known.get(key)
    endpoint = state.endpoints().claims.get(key if workload is None else workload.endpoint)
    if endpoint is None:  # a container that is gone
        return server in force.dns.servers
    is_named = destination(force, endpoint, server, "UDP").server == server
    return is_named or not is_only_observed(force, endpoint)
