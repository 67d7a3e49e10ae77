"""The running proxy as the admin API sees it, and the form of all that it shows: rows and steps.

A row is a dataclass. `api.py` sends it as JSON, and `openapi.py` derives its description from the class.

A listing may have a million rows, and DNS answers must not wait for it. So a listing is a generator of
*steps*: each step does a bounded amount of work and gives a list of rows, often an empty one. The sender lets
the loop turn between two steps, so names come and go while a listing runs. An entry that is there all the
time is listed; one that moves from a cache to the zombies may be listed twice.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache
from math import isfinite
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, TypeAlias

from pydantic import WithJsonSchema

from dnsproxy.util import times
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from dnsproxy.cache.gc import Collector
    from dnsproxy.dyndns.sync import Sync
    from dnsproxy.namemanager.manager import NameManager
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.namemanager.tracker import Tracker
    from dnsproxy.namemanager.writer import Sets
    from dnsproxy.observe.querylog import Fan
    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.proxy.servers import Server
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.sources.grants import TimedGrants

BUDGET: Final = 500  # units of work in one step, about a millisecond
TEXT_COST: Final = 10  # units for a name or an address in a row; an entry that is skipped costs 1
SHORT: Final = 100  # names listed inside a row; the row also tells how many there are

Time: TypeAlias = Annotated[str, WithJsonSchema({"type": "string", "format": "date-time"})]


@cache
def json_key(name: str) -> str:
    """Return the key of an attribute: `endpoint_id` -> `endpoint-id`, `global_` -> `global`."""
    return name.strip("_").replace("_", "-")


class Row:
    """A JSON object whose keys are the attributes, with hyphens as in Cilium's answers."""

    __pydantic_config__: ClassVar[dict[str, Any]] = {"extra": "forbid", "alias_generator": json_key}

    def as_json(self) -> dict[str, Any]:
        """Return the keys and values; rows inside stay as they are."""
        return {json_key(name): value for name, value in vars(self).items()}


Steps: TypeAlias = "Generator[list[Any], None, None]"


@dataclass(slots=True, kw_only=True)
class State:
    """The live objects that the API shows, and functions for values that others replace.

    `reload` returns the faults that prevented a reload; `reloaded` tells whether the last one succeeded and
    when it ended. `add` adds the endpoint of a document for so many seconds, `remove` removes it by key.
    `folder` has the policies, and `drafting` lets one rule at a time be added to them. `faults` are those of
    files that are not in force, `broken` the parts beside DNS that failed and start again, with the reason.
    `reach` connects to an address and a TCP port, and returns the reason if that fails. `link` returns
    the interface on whose link an address is, or "". `listening` returns the addresses that are served,
    `store` the state of the database. `clock` is monotonic, `wall` gives seconds since 1970. `refused` has
    the numbers of `RefusedConnections`.
    """

    plan: Plan
    manager: NameManager
    exchange: Exchange
    collector: Collector
    tracker: Tracker
    sets: Sets
    events: Fan
    refused: Mapping[tuple[str, str], int]
    endpoints: Callable[[], EndpointTable]
    servers: Callable[[], Iterable[Server]]
    listening: Callable[[], Sequence[str]]
    faults: Callable[[], Mapping[str, str]]
    broken: Callable[[], Mapping[str, str]]
    reach: Callable[[str, int], Awaitable[str]]
    link: Callable[[bytes], str]
    reload: Callable[[], Awaitable[Sequence[str]]]
    reloaded: Callable[[], tuple[bool, float]]
    add: Callable[[Mapping[str, Any], float], Awaitable[Endpoint]]
    remove: Callable[[str], Awaitable[bool]]
    folder: Callable[[], Path]
    drafting: AbstractAsyncContextManager[None]
    grants: TimedGrants
    store: Callable[[], Mapping[str, Any] | None]
    domains: Callable[[], Sync | None]
    clock: Callable[[], float]
    wall: Callable[[], float]
    started_at: float = field(init=False)

    def __post_init__(self) -> None:
        self.started_at = self.clock()

    def ahead(self) -> float:
        """Return how far the wall clock is ahead of the monotonic one, in seconds."""
        return self.wall() - self.clock()

    def time(self, at: float | None) -> Time | None:
        """Return a monotonic time as text; None for None and for infinity."""
        return None if at is None or not isfinite(at) else times.to_text(at + self.ahead())

    def keys(self, endpoint: str | None) -> list[str]:
        """Return the key of the endpoint that was asked for, or those of all endpoints."""
        return [endpoint] if endpoint is not None else list(self.plan.caches.endpoints)


def in_steps(units: Iterable[tuple[int, list[Any]]]) -> Steps:
    """Gather units of known cost, each with its rows, into steps of about BUDGET."""
    step: list[Any] = []
    left = BUDGET
    for cost, rows in units:
        step += rows
        left -= cost
        if left <= 0:
            yield step
            step, left = [], BUDGET
    yield step


def names_as_text(wire: Iterable[bytes]) -> list[str]:
    """Return the first SHORT of some wire names as text."""
    return [names.to_text(name) for name, _ in zip(wire, range(SHORT), strict=False)]
