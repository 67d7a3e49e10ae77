"""Programs that look a name up once, and keep its address for as long as they run."""

from __future__ import annotations

import socket
import time
from contextlib import contextmanager, suppress
from itertools import count

import dns.message
import dns.rdatatype
import dns.rrset
from helpers.router.probes import connects, repeating
from system.soak.model import GRACE, LEASE, MOVED_TO, MOVING_SERVER, VERSIONS, once_target

POLL_SECONDS = GRACE / 4
IDLE_SECONDS = LEASE + GRACE  # after this time without use, only renewal can keep an address


class MovingZone:
    """A DNS server whose names have their first address only while a program is looking them up."""

    def __init__(self, site):
        self._site = site
        self._first_addresses = {}

    @contextmanager
    def serving(self):
        def answer():
            with suppress(TimeoutError):
                wire, peer = server.recvfrom(4096)
                server.sendto(self._reply(dns.message.from_wire(wire)).to_wire(), peer)

        with self._site.world.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as server:
            server.bind(MOVING_SERVER)
            server.settimeout(0.1)
            with repeating(answer, pause=0):
                yield

    @contextmanager
    def having(self, target):
        self._first_addresses[f"{target.name}."] = target.address
        yield
        del self._first_addresses[f"{target.name}."]

    def _reply(self, query):
        (question,), reply = query.question, dns.message.make_response(query)
        version = {dns.rdatatype.A: 4, dns.rdatatype.AAAA: 6}.get(question.rdtype)
        if version:
            address = self._first_addresses.get(str(question.name).lower(), MOVED_TO[version])
            reply.answer.append(dns.rrset.from_text(question.name, 1, "IN", question.rdtype, address))
        return reply


class Program:
    """One program on a client's machine. It starts again only after its name was not allowed for a while."""

    def __init__(self, client, target):
        self.client, self.target = client, target
        self.used_at = 0.0  # just before its lookup, or before its last connection that passed
        self._since_answer = None

    @property
    def is_running(self):
        """Whether it has an address, and its name has been allowed ever since."""
        accesses = self._since_answer() if self._since_answer else ()
        return bool(accesses) and all(access.allows(self.target) for access in accesses)

    @property
    def idle_for(self):
        return time.monotonic() - self.used_at

    def start(self):
        with self.client.turn:
            since_query, self.used_at = self.client.access.watch(), time.monotonic()
            self._since_answer = since_query if self.client.check_answer(self.target) else None

    def connect(self, outcome, *, must_be_open=True):
        """Make one short connection without a lookup. Count it as `outcome` if it had to pass."""
        with self.client.turn:
            began = time.monotonic()
            if self.client.check_connection(self.target, self._since_answer if must_be_open else None):
                self.used_at = began
            if must_be_open and self.is_running:
                self.client.counts[outcome] += 1


class Programs:
    """The programs of one client.

    The names of `sleeper` and `poller` keep their addresses. That of `mover` has lost it since the lookup, so
    only its short connections keep the address open.
    """

    def __init__(self, client, zone):
        self.client, self._zone = client, zone
        self.sleeper = Program(client, once_target("sleeper", 4))
        self.poller = Program(client, once_target("poller", 6))
        self.mover = None
        self._mover_stops_at = 0.0
        self._serials = count()

    def start(self):
        """Start the programs that are not running, if their names are allowed."""
        with self.client.turn:
            for program in (self.sleeper, self.poller):
                if not program.is_running:
                    program.start()
            if self.mover is None or not self.mover.is_running:
                serial = next(self._serials)
                label = f"{self.client.machine.name}-{serial}"
                mover = Program(self.client, once_target("mover", VERSIONS[serial % 2], label))
                with self._zone.having(mover.target):
                    mover.start()
                self.mover, self._mover_stops_at = mover, time.monotonic() + 2 * IDLE_SECONDS

    def poll(self, pause=POLL_SECONDS):
        """Let the programs connect that have rested for so long."""
        with self.client.turn:
            if self.poller.is_running and self.poller.idle_for >= pause:
                self.poller.connect("polls without a lookup")
            is_active = self.mover.is_running and time.monotonic() < self._mover_stops_at
            if is_active and self.mover.idle_for >= pause:
                # On a busy machine, this thread can be so late that the grace is really over.
                is_in_time = self.mover.idle_for < GRACE - POLL_SECONDS
                self.mover.connect("polls of a lost address", must_be_open=is_in_time)
                if not is_in_time:
                    self._mover_stops_at = 0.0

    @property
    def mover_is_idle(self):
        has_stopped = time.monotonic() >= self._mover_stops_at
        return self.mover.is_running and has_stopped and self.mover.idle_for > IDLE_SECONDS

    def check_that_the_lost_address_is_closed(self):
        with self.client.turn:
            address = self.mover.target.address
            assert not connects(self.client.machine.namespace, address), f"{address} is still open"
            self.client.counts["lost addresses closed"] += 1
            self.mover = None
            self.start()

    def wake_sleeper(self):
        if self.sleeper.is_running and self.sleeper.idle_for > 2 * IDLE_SECONDS:
            self.sleeper.connect("connections after a long sleep")
