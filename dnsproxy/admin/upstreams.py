"""Has the daemon ask each upstream server a question, for `dnsproxy doctor`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final, Literal

from dnsproxy.admin.state import Row
from dnsproxy.util.tls import ClockReason

if TYPE_CHECKING:
    from dnsproxy.admin.state import State
    from dnsproxy.proxy.upstream.servers import Server

_WAITS: Final = (1.0, 4.0)  # seconds after each attempt; the last is enough for a slow handshake
_TICK: Final = 0.02


@dataclass
class ProbeRow(Row):
    """What came of the question to a server. With `loop`, the question came back to the proxy."""

    server: str
    result: Literal["answer", "error", "loop", "silence"]
    problem: str
    clock_suspected: bool


async def probe_all(state: State) -> list[ProbeRow]:
    """Ask all servers at once."""
    async with state.probing:
        return await asyncio.gather(*(_probe(state, server) for server in state.servers()))


async def _probe(state: State, server: Server) -> ProbeRow:
    server.is_tested, server.test_result = True, "silence"
    try:
        for seconds in _WAITS:
            if await _gets_reply(state, server, seconds):
                break
    finally:
        server.is_tested = False
    if server.test_result in ("silence", "loop"):
        server.failed(state.clock())  # The daemon goes on asking, and `status` shows the outcome.
    return _outcome(state, server)


def _outcome(state: State, server: Server) -> ProbeRow:
    result = server.test_result
    if result == "error" and _is_built_in(state, server):
        result = "answer"  # The question is about the root, and this server rightly knows only its own zone.
    return ProbeRow(str(server), result, server.problem, isinstance(server.problem, ClockReason))


def _is_built_in(state: State, server: Server) -> bool:
    """Tell whether a server is that of `upstream.zone`, which replaces all but those of the routes."""
    upstream = state.settings.upstream
    routed = {(each.address, each.port) for each in chain(*upstream.routes.values())}
    return upstream.zone is not None and (server.address, server.port) not in routed


async def _gets_reply(state: State, server: Server, seconds: float) -> bool:
    now = state.clock()
    if action := state.exchange.flights.probe(server, now, alive_since=now - _WAITS[0]):
        sink, wire, peer = action
        sink.send(wire, peer)
    for _ in range(round(seconds / _TICK)):
        await asyncio.sleep(_TICK)
        if server.test_result != "silence":
            return True
    return False
