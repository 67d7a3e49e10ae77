"""Takes the packets of checked connections from the kernel to the table, and the verdicts back.

All endpoints share one queue in the kernel. While the daemon keeps up, it judges the packets in their order.
When it falls behind, it reads them all, which is cheap, and lets the endpoints take turns.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.firewall import checks as chains
from dnsproxy.firewall.name_checks import segment
from dnsproxy.firewall.name_checks.flow import Action
from dnsproxy.firewall.name_checks.table import Packet, Verdict, instead_of_dropping
from dnsproxy.linux import nfqueue
from dnsproxy.proxy.overload.fair_queue import FairQueue

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.firewall.name_checks.table import Table
    from dnsproxy.proxy.overload.floods import Floods

SLICE: Final = 0.001  # seconds of packets before queries have their turn
FLOOD: Final = 1_000  # dropped packets of an endpoint within a second, beyond which the kernel limits it
# Uploads that are too fast lose their whole windows before TCP slows down. So many dropped packets a second
# do not count if their connections have shown an allowed name.
TOLERATED_LOSSES: Final = 5_000
_MOST_READ: Final = 256  # packets that are read ahead in one turn
_SERVER_HOOKS: Final = (nfqueue.POSTROUTING, nfqueue.INPUT)
_HOST_HOOKS: Final = (nfqueue.OUTPUT, nfqueue.INPUT)
_MARKS: Final = {
    Action.REFUSE: chains.REFUSE,
    Action.RECALL: chains.RECALL,
    Action.PASS_SERVER: chains.PASS_SERVER,
    Action.PASS_BOTH: chains.PASS_BOTH,
}

log = structlog.get_logger("dnsproxy")


class Pump:
    """Judges the packets of some `queues`. `owner` returns the endpoint of an address and a MAC address.

    `local_owner` returns that of a packet of this host, or None if its address tells.
    """

    def __init__(
        self,
        queues: nfqueue.Queues,
        audit_queue: int,
        table: Table,
        owner: Callable[[bytes, bytes], str],
        floods: Floods,
        local_owner: Callable[[bytes, bool], str | None] = lambda _octets, _from_client: None,
    ) -> None:
        self._queues, self._audit_queue = queues, audit_queue
        self._table, self._owner, self._floods = table, owner, floods
        self._local_owner = local_owner
        # The kernel counts these packets too, and needs room for new ones.
        self._waiting = FairQueue(nfqueue.BUFFER, overhead=nfqueue.BUFFER // nfqueue.WAITING)
        self._next_run: asyncio.Handle | None = None
        self._excess: Counter[str] = Counter()  # packets by endpoint
        self._tolerated: Counter[str] = Counter()  # the same
        self._limited: set[bytes] = set()  # the addresses for which the kernel was told so

    def close(self) -> None:
        """Judge no more packets."""
        if self._next_run is not None:
            self._next_run.cancel()

    def tick(self) -> None:
        """Begin to count the excess of the next second."""
        self._excess.clear()
        self._tolerated.clear()
        self._limited.clear()

    def on_readable(self) -> None:
        """Judge packets, unless that is planned already."""
        if self._next_run is None:
            self._run()

    def _run(self) -> None:
        """Judge packets for a short while."""
        self._next_run = None
        if self._waiting:
            self._read_ahead()
        now = time.monotonic()
        deadline, cpu = now + SLICE, time.thread_time()
        while now < deadline:
            if self._waiting:
                ((_, _, (queued, packet)),) = self._waiting.take(1)
            elif queued := self._queues.receive():
                packet = self._packet(queued)
            else:
                return
            self._decide(queued, packet, self._judge(packet, now), now)
            now, before, cpu = time.monotonic(), cpu, time.thread_time()
            self._table.charge(cpu - before)
        self._read_ahead()
        if self._waiting:
            self._next_run = asyncio.get_running_loop().call_soon(self._run)

    def _read_ahead(self) -> None:
        for _ in range(_MOST_READ):
            if (queued := self._queues.receive()) is None:
                return
            packet = self._packet(queued)
            client = segment.client_address(packet.octets, from_client=packet.from_client)
            if self._waiting.add(packet.owner, client, [(packet.octets, client, (queued, packet))]):
                self._table.dropped["cpu"] += 1
                action = instead_of_dropping(packet) if packet.audited else Action.DROP
                self._decide(queued, packet, Verdict(action, is_excess=True), time.monotonic())

    def _packet(self, queued: nfqueue.Queued) -> Packet:
        from_client = queued.hook not in _SERVER_HOOKS
        client = segment.client_address(queued.octets, from_client=from_client)
        owner = self._local_owner(queued.octets, from_client) if queued.hook in _HOST_HOOKS else None
        if owner is None:
            owner = self._owner(client, queued.mac if from_client else b"")
        is_audited, is_translated = queued.queue == self._audit_queue, bool(queued.mark & chains.TRANSLATED)
        return Packet(queued.octets, from_client, is_audited, owner, is_translated)

    def _judge(self, packet: Packet, now: float) -> Verdict:
        try:
            return self._table.judge(packet, now)
        except Exception:  # one connection must not stop the others
            if not self._table.dropped["error"]:
                log.exception("cannot check the server name in a packet")
            self._table.dropped["error"] += 1
            return Verdict(Action.FORWARD if packet.audited else Action.DROP)

    def _decide(self, queued: nfqueue.Queued, packet: Packet, verdict: Verdict, now: float) -> None:
        action, replacement, is_excess = verdict
        mark = queued.mark & ~chains.TRANSLATED | _MARKS.get(action, 0)
        self._queues.decide(queued, accept=action is not Action.DROP, mark=mark, replacement=replacement)
        if is_excess:
            self._note_excess(packet, now)

    def _note_excess(self, packet: Packet, now: float) -> None:
        if self._tolerated[packet.owner] < TOLERATED_LOSSES and self._table.has_allowed_name(packet):
            self._tolerated[packet.owner] += 1
            return
        self._floods.note("checks", packet.owner, 1, now)
        self._excess[packet.owner] += 1
        client = segment.client_address(packet.octets, from_client=packet.from_client)
        if self._excess[packet.owner] >= FLOOD and client not in self._limited:
            self._limited.add(client)
            self._floods.on_checks(packet.owner, client)
