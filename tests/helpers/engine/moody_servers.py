"""The real exchange on a simulated clock, before servers that are slow, lossy or broken."""

import heapq
import random
import struct
from dataclasses import dataclass, field
from itertools import count
from math import inf

from dnsproxy.cache.answers import STALE_TTL, Answers
from dnsproxy.proxy.upstream.servers import Channel, Routes, Server
from dnsproxy.wire import names
from helpers.engine.core import Core, Held
from helpers.engine.exchange_world import CI, DOCUMENTS

TICK, TTL = 0.05, 5
SERVFAIL, REFUSED = 2, 5


@dataclass
class Habit:
    """How a server treats the queries that reach it now."""

    delay: float = 0.02
    loss: float = 0.0
    rcode: int = 0
    is_closed: bool = False  # The network says so, after the delay.
    loses_next: int = 0  # so many queries for names
    refuses_repeats: bool = False
    slow_names: float = 0.0  # further seconds for names that begin with `slow`
    rate_limit: float = inf  # It drops the datagrams above so many in any second.
    dead_flows: tuple = ()  # the sockets that a NAT leads to nowhere
    has_cached_probe: bool = False  # Probes get an answer at once, whatever happens to names.
    ttl: int = TTL


@dataclass
class Message:
    """A query that the proxy has sent upstream, and what has become of it."""

    channel: Channel
    wire: bytes
    sent_at: float
    replied_at: float | None = None
    rcode: int | None = None
    met_closed_port: bool = False
    failed_at: float = inf  # when an error came, from the server or from the network

    @property
    def name(self):
        return self.wire[12 : self.wire.index(0, 12) + 1].lower()


@dataclass
class Lookup:
    """A client's query. It is the sink of its replies."""

    network: "Network" = field(repr=False)
    name: bytes
    started: float
    ident: bytes | None = None  # of the flight that it has started
    outcomes: list = field(default_factory=list)  # the number of the answering server, "stale" or "error"
    wait: float | None = None

    def send(self, wire, peer):
        self.wait = self.network.now - self.started
        if wire[3] & 15:
            self.outcomes.append("error")
        else:
            ttl, server = struct.unpack("!I5xB", wire[-10:])
            self.outcomes.append("stale" if ttl == STALE_TTL else server)

    @property
    def outcome(self):
        [outcome] = self.outcomes
        return outcome

    @property
    def messages(self):
        # Another flight for the name can have the same ID by chance.
        flown = self.network.flown.get((self.name, self.ident), [])
        return [each for each in flown if 0 <= each.sent_at - self.started < 4]

    @property
    def asked(self):
        """The number of the server of each message."""
        return [self.network.servers.index(each.channel.server) for each in self.messages]


class Wire:
    def __init__(self, network, server, *, stream):
        self.network, self.channel = network, Channel(server, self, stream=stream)

    def send(self, wire, peer):
        self.network.carry(Message(self.channel, wire, self.network.now))


class Network(Core):
    """One server for each habit. Those whose numbers are in `encrypted` have only streams.

    The addresses begin with `prefix`, which can also be a list with one for each server.
    """

    def __init__(self, *habits, seed=0, prefix="198.51.100", encrypted=(), stale=86_400, **settings):
        super().__init__(DOCUMENTS.replace('"*.lookup.test"', '"*"'), minimum_ttl=0)
        self.random = random.Random(seed)
        self.habits, self.encrypted = list(habits), encrypted
        prefixes = [prefix] * len(habits) if isinstance(prefix, str) else prefix
        self.servers = [Server(f"{each}.{number}") for number, each in enumerate(prefixes, 1)]
        self._admitted_at = {server: [] for server in self.servers}  # by its rate limit, in the last second
        self.messages, self.probes, self.flown = [], [], {}
        self.closed_at = {}  # by channel
        self._events, self._numbers = [], count()
        settings = {"entropy": self.random.randbytes} | settings
        self.exchange = self.make_exchange([], Held(), answers=Answers(1000, stale=stale), **settings)
        self.reload(*range(len(habits)))
        self._tick()
        self.run(0.01)

    def reload(self, *numbers, routes=None):
        """Configure these servers, as the daemon does."""
        routed = {names.from_text(suffix): self._chosen(each) for suffix, each in (routes or {}).items()}
        self.routes = Routes(self._chosen(numbers), routed)
        for number, server in enumerate(self.servers):
            if server not in self.routes:
                server.udp, server.tcp = [], []
            elif not server.tcp:
                server.tcp = [Wire(self, server, stream=True).channel for _ in range(3)]
                if number not in self.encrypted:
                    server.on_dead_flow = self._renew_sockets
                    self._renew_sockets(server)
        self.exchange.answers.outdate(self.now)
        self.flights.set_routes(self.routes)

    def _renew_sockets(self, server):
        if server in self.routes:
            for channel in server.udp:
                channel.is_superseded = True
            server.udp = [Wire(self, server, stream=False).channel for _ in range(4)]

    def _chosen(self, numbers):
        return [self.servers[number] for number in numbers]

    def after(self, seconds, event):
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), event))

    def run(self, seconds):
        until = self.now + seconds
        while self._events[0][0] <= until:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = until

    def skip(self, seconds):
        """Let time pass in which nothing happens, not even a tick."""
        self.now += seconds
        self._events = [(due_at + seconds, number, event) for due_at, number, event in self._events]

    def ask(self, label="n{}", *, source=CI, stream=False, domain="lookup.test"):
        """Start a lookup. With `{}` in the label, the name is new."""
        name = names.from_text(f"{label}.{domain}".format(next(self._numbers)))
        lookup, before = Lookup(self, name, self.now), len(self.messages)
        wire = b"id\1\0\0\1" + bytes(6) + name + b"\0\1\0\1"
        self._act(self.exchange.query(wire, source, lookup, "peer", self.now, stream=stream))
        if len(self.messages) > before:
            lookup.ident = self.messages[-1].wire[:2]
        return lookup

    def look_up(self, label="n{}", **options):
        """Start a lookup, and wait for its reply."""
        lookup = self.ask(label, **options)
        while not lookup.outcomes:
            assert self.now - lookup.started < 10
            self.run(0.01)
        return lookup

    def traffic(self, seconds, label="n{}", *, rate=10, **options):
        """Start lookups at a steady rate, and return them."""
        lookups = []
        for _ in range(round(seconds * rate)):
            lookups.append(self.ask(label, **options))
            self.run(1 / rate)
        return lookups

    def carry(self, message):
        """Let a server treat a message by its habit."""
        habit = self.habits[self.servers.index(message.channel.server)]
        delay, rcode = habit.delay + habit.slow_names * message.name.startswith(b"slow", 1), habit.rcode
        if message.wire[-3] == 6:  # SOA
            self.probes.append(message)
            if habit.has_cached_probe:
                self.after(0.001, lambda: self._reply(message, 0))
                return
        else:
            self.messages.append(message)
            flown = self.flown.setdefault((message.name, message.wire[:2]), [])
            if habit.refuses_repeats and any(each.channel is message.channel for each in flown):
                delay, rcode = 0.01, REFUSED
            flown.append(message)
            if habit.loses_next:
                habit.loses_next -= 1
                return
        if message.channel in habit.dead_flows or not self._admit(message.channel, habit):
            return
        if habit.is_closed:
            message.met_closed_port, message.failed_at = True, self.now + delay
            self.after(delay, lambda: self._close(message.channel))
        elif self.random.random() >= habit.loss:
            self.after(delay, lambda: self._reply(message, rcode))

    def _admit(self, channel, habit):
        if channel.stream or habit.rate_limit == inf:
            return True
        recent = [moment for moment in self._admitted_at[channel.server] if moment > self.now - 1]
        if len(recent) >= habit.rate_limit:
            return False
        self._admitted_at[channel.server] = [*recent, self.now]
        return True

    def _close(self, channel):
        self.closed_at[channel] = self.now
        self._act(*self.exchange.lost(channel, self.now))

    def _reply(self, message, rcode):
        channel = message.channel
        if self.closed_at.get(channel, 0) > message.sent_at:
            return
        message.replied_at, message.rcode = self.now, rcode
        if rcode:
            message.failed_at = self.now
        number = self.servers.index(channel.server)
        address, ttl = 20 << 24 | number, self.habits[number].ttl
        record = b"" if rcode else struct.pack("!HHHIHI", 0xC00C, 1, 1, ttl, 4, address)
        header = message.wire[:2] + struct.pack("!5H", 0x8180 | rcode, 1, bool(record), 0, 0)
        question = message.wire[12 : 16 + len(message.name)]
        self._act(self.exchange.answer(channel, header + question + record, self.now))
        self.on_reply(message)

    def on_reply(self, message):
        """A test can replace this, to look at the proxy directly after a server's reply."""

    def _tick(self):
        self._act(*self.exchange.expire(self.now))
        self.after(TICK, self._tick)

    def _act(self, *actions):
        for sink, wire, peer in filter(None, actions):
            sink.send(wire, peer)
