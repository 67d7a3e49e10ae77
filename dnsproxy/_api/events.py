"""The events of the query log as values, for a reader in the same process."""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Self

from dnsproxy.observe.querylog import READER, Ring, render, render_lost

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dnsproxy.proxy import events as internal

_EVENTS_PER_TURN: Final = 100  # after these, a busy reader lets the proxy answer queries


@dataclass(frozen=True, kw_only=True)
class Event:
    """One line of the query log. `data` has all its fields, and the most useful ones are attributes."""

    type: str  # request, response, connection, grant, audit or dropped; later versions may add types
    time: datetime
    endpoint: str | None = None  # NAMESPACE/NAME
    client: str | None = None
    name: str | None = None
    verdict: str | None = None  # allowed, denied or audited
    addresses: tuple[str, ...] = ()  # those in a response, or the destination of a connection
    port: int | None = None
    data: Mapping[str, Any] = field(default_factory=dict, repr=False)


class EventQueue:
    """Takes the proxy's events without ever waiting, and is an asynchronous iterator over them."""

    def __init__(self) -> None:
        self._ring = Ring(READER)
        self._changed = asyncio.Event()
        self._accounted = 0  # events that the reader has got, or was told to have lost
        self._closed = False

    def append(self, event: Any, /) -> None:  # noqa: ANN401 - as in the protocol `Events`
        """Add an event. If the reader is far behind, the oldest one is lost."""
        self._ring.append(event)
        self._changed.set()

    def close(self) -> None:
        """End the iteration after the events that are waiting."""
        self._closed = True
        self._changed.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if self._accounted % _EVENTS_PER_TURN == 0:
            await asyncio.sleep(0)
        while self._accounted == self._ring.appended:
            if self._closed:
                raise StopAsyncIteration
            self._changed.clear()
            await self._changed.wait()
        if lost := self._ring.appended - len(self._ring) - self._accounted:
            self._accounted += lost
            return _from_line(render_lost(lost, time.time()))
        self._accounted += 1
        return _from_internal(self._ring.take(1)[0])


def _from_internal(event: internal.Event) -> Event:
    return _from_line(render(event, time.time() - time.monotonic()))


def _from_line(line: str) -> Event:
    data = json.loads(line)
    name, addresses = data.get("name"), data.get("addresses", ())
    if data["type"] == "connection":
        name, addresses = data["names"][0]["name"] if data["names"] else None, [data["address"]]
        name = data.get("server_name") or name
    return Event(
        type=data["type"],
        time=datetime.fromisoformat(data["ts"]),
        endpoint=data.get("endpoint") or None,
        client=data.get("client"),
        name=name and (name.removesuffix(".") or "."),
        verdict=data.get("verdict"),
        addresses=tuple(addresses),
        port=data.get("port"),
        data=data,
    )
