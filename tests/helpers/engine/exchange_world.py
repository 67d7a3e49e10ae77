"""The exchange on real policy, plan and caches. The world around it is some lists of sent messages."""

from __future__ import annotations

from dataclasses import replace

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset

from dnsproxy.proxy.upstream.servers import Channel, Server
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.wire.addresses import from_text as address
from helpers.engine.core import Core, Held, Sent

DOCUMENTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [192.0.2.10, "2001:db8::10"]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: strict, labels: {app: ci}}
spec: {addresses: [192.0.2.20], denyReply: refused}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow:
  - {name: www.example.com, ports: [443]}
  - {name: alias.example.com, ports: [443], cnames: true}
  - {name: inside.example.com, ports: [443], cidrs: [10.0.0.0/8]}
  resolve: ["*.lookup.test"]
"""
NARROWER = DOCUMENTS.replace("www.example.com", "other.example.com")
OTHER = """---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: other}
spec:
  endpointSelector: {matchLabels: {app: other}}
  allow:
  - {name: www.example.com, ports: [443]}
  - {name: inside.example.com, ports: [443]}
"""
APART = ("{name: strict, labels: {app: ci}}", "{name: strict, labels: {app: other}}")
CI, STRICT, STRANGER = address("192.0.2.10"), address("192.0.2.20"), address("192.0.2.99")
POD = {"managed": True, "source": "kubernetes"}


class Line:
    """The sink of an upstream channel: what is sent goes into the log of all channels, in order.

    Queries for the root, by which the proxy finds out whether a server is down, have a log of their own.
    """

    def __init__(self, log, probes):
        self.log, self.probes = log, probes
        self.channel = None

    def send(self, wire, peer):
        assert peer is None
        query = dns.message.from_wire(wire)
        is_probe = query.question[0].name == dns.name.root and wire[:2] in self.channel.open_probes
        log = self.probes if is_probe else self.log
        log.append((self.channel, query))


class World(Core):
    """One exchange with two upstream servers of two sockets and a stream each."""

    def __init__(self, servers=2, documents=DOCUMENTS, *, strip=False, bounds=None, **settings):
        super().__init__(documents, strip=strip, **bounds or {})
        self.client, self.waiting, self.events = Sent(), Held(), []
        self.servers = [Server(f"198.51.100.{number + 1}") for number in range(servers)]
        self.log, self.probes = [], []
        for server in self.servers:
            server.udp = [self.channel(server, stream=False) for _ in range(2)]
            server.tcp = [self.channel(server, stream=True) for _ in range(3)]
        self.exchange = self.make_exchange(self.servers, self.waiting, events=self.events, **settings)
        self.flights.named.connect = self.add_server

    def add_server(self, server):
        """Give sockets to a server that a client has asked by its address."""
        server.udp, server.tcp = [self.channel(server, stream=False)], [self.channel(server, stream=True)]
        self.servers.append(server)

    def configure(self, **settings):
        """Change some settings of the rules in force."""
        self.enforce(replace(self.force, **settings))

    def change_endpoint(self, who="ci", **fields):
        """Give an endpoint fields that no document can set, such as those of a pod."""
        old, host = self.endpoint(who), self.endpoints.host
        changed = [replace(old, **fields) if each is old else each for each in self.endpoints.endpoints]
        self.configure(endpoints=EndpointTable(changed, host))

    def channel(self, server, *, stream):
        line = Line(self.log, self.probes)
        line.channel = Channel(server, line, stream=stream)
        return line.channel

    def ask(self, text, qtype="A", source=CI, now=100.0, *, stream=False, at=b"", **options):
        query = dns.message.make_query(text, qtype, **options)
        self.receive(query.to_wire(), source, now, stream=stream, at=at)
        return query

    def receive(self, wire, source=CI, now=100.0, *, stream=False, at=b""):
        """Hand in a message that was sent to the server `at`, or else to the proxy."""
        self.act(self.exchange.query(wire, source, self.client, "peer", now, stream=stream, server=at))

    def ready_reply(self, text, qtype="A", source=CI, now=100.2, *, stream=False, at=b"", **options):
        """Return the reply that a query would get without any check, or None."""
        wire = dns.message.make_query(text, qtype, **options).to_wire()
        replies, _, _ = self.exchange.ready([(wire, source + at, "peer")], now, stream=stream)
        return dns.message.from_wire(replies[0]) if replies else None

    def act(self, *actions):
        """Carry out actions, as the sockets do."""
        for action in actions:
            if action is not None:
                sink, wire, peer = action
                sink.send(wire, peer)

    def tick(self, now):
        self.act(*self.exchange.expire(now))

    def lose(self, channel, now=100.1):
        """Play a socket that the network refuses, or a stream that its server closes."""
        self.act(*self.exchange.lost(channel, now))

    def upstream(self, server=0, *, stream=False):
        """Every (channel, message) that went to a server, in the order of sending."""
        return [
            (channel, query)
            for channel, query in self.log
            if channel.server is self.servers[server] and channel.stream is stream
        ]

    def answer(self, records, server=0, rcode=0, now=100.1, *, stream=False, edit=lambda wire: wire):
        channel, query = self.upstream(server, stream=stream)[-1]
        response = dns.message.make_response(query)
        response.set_rcode(rcode)
        response.answer = [dns.rrset.from_text(*record) for record in records]
        self.act(self.exchange.answer(channel, edit(response.to_wire(max_size=65_535)), now))

    def answer_last(self, records, **options):
        """Answer the last question, whichever server has got it, and let the kernel confirm."""
        channel, _ = self.log[-1]
        self.answer(records, self.servers.index(channel.server), stream=channel.stream, **options)
        self.acknowledge()

    def serve(self, server, now=100.1):
        """Let an `OddServer` answer all questions so far."""
        while self.log:
            channel, query = self.log.pop(0)
            self.act(self.exchange.answer(channel, server.reply(query, stream=channel.stream), now))

    def counted(self):
        return {name: count for name, count in self.exchange.counts.items() if count}

    def replies(self):
        return [dns.message.from_wire(wire) for wire, _ in self.client]

    def acknowledge(self):
        """Play the writer: apply what is waited for and let the answers go."""
        for wire, hold in self.waiting:
            self.plan.kernel.acknowledged((), hold.elements)
            hold.sink.send(wire, hold.peer)
            hold.done(wire, "", 0.0)
        self.waiting.clear()


WWW = [("www.example.com.", 60, "IN", "A", "93.184.216.34")]
