"""A sender whose answers outrun the writes waits alone. The daemon runs inside the test's process."""

import asyncio
import json
import socket
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from itertools import count

import dns.message
import pytest
from helpers.commands.program import free_port
from helpers.engine.fakes import FakeSets
from helpers.engine.odd_server import OddServer, addresses
from helpers.engine.transport_fakes import TcpClient, ask, one_port, udp_client
from helpers.patience import soon, until
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.daemon import app, build
from dnsproxy.proxy.overload import backpressure

pytestmark = pytest.mark.network

FLOODER, NEIGHBOUR = "127.0.0.9", "127.0.0.10"
ADDRESSES = 16  # in each answer
PILE = 20  # answers, which have more elements than the tolerated backlog


def query(name):
    return dns.message.make_query(name, "A").to_wire()


class Upstream(asyncio.DatagramProtocol):
    """Answers each query with addresses that it has never given before."""

    def __init__(self):
        self._first_addresses = count(0, ADDRESSES)

    def answer(self, wire):
        asked = dns.message.from_wire(wire)
        records = addresses(asked.question[0].name, ADDRESSES, next(self._first_addresses))
        return OddServer(records).reply(asked)

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, wire, peer):
        self.transport.sendto(self.answer(wire), peer)

    async def serve_stream(self, reader, writer):
        stream = TcpClient(reader, writer)
        with closing(writer), suppress(EOFError, ConnectionError):
            while True:
                stream.send(self.answer(await stream.receive()))

    async def start(self, stack):
        """Serve UDP and TCP until the stack closes. Return the address with its port."""
        udp, tcp = one_port()
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, sock=udp)
        stack.callback(transport.close)
        await stack.enter_async_context(await asyncio.start_server(self.serve_stream, sock=tcp))
        return "{}:{}".format(*udp.getsockname())


class Site:
    """A daemon with two senders of one endpoint. Its writes are at work, but end only when they are told."""

    def __init__(self, proxy, sets, flooder, neighbour):
        self.proxy, self.sets, self.flooder, self.neighbour = proxy, sets, flooder, neighbour
        self._numbers = count()
        sets.stuck = asyncio.Event()
        sets.cpu_seconds = count().__next__  # The thread is busy, as in a long job.

    async def pile_up(self, send, answers=PILE):
        """Ask for new names at once, and wait until their answers are held."""
        waiting = self.proxy.manager.waiting
        expected = waiting.kept + answers
        for _ in range(answers):  # Nothing is awaited here, so all are forwarded before a pause can begin.
            send(query(f"n{next(self._numbers)}.good.test"))
        await until(lambda: waiting.kept == expected)

    async def is_paused(self, sender):
        """Ask for a denied name, and tell whether a stranger's later queries overtake that one."""
        counts = self.proxy.exchange.counts
        denied_before = counts["denied"]
        sender.send(query(f"n{next(self._numbers)}.denied.test"))
        with udp_client(sender.getpeername()[1], source="127.0.0.200") as stranger:
            for _ in range(2):
                await ask(stranger, bytes(12))  # A bare header has no ready reply, so it takes its turn.
        return counts["denied"] == denied_before


async def rcodes(sock, replies):
    loop = asyncio.get_running_loop()
    wires = [await soon(loop.sock_recv(sock, 4096)) for _ in range(replies)]
    return sorted(dns.message.from_wire(wire).rcode().name for wire in wires)


@pytest.fixture
def busy_site(tmp_path, monkeypatch):
    """Return a context with a site in which a transaction for the neighbour is under way."""
    sets = FakeSets(enforces=False)
    monkeypatch.setattr(build, "ShowSets", lambda _: sets)
    monkeypatch.setattr(backpressure, "STALL_TIME", 600)
    (tmp_path / "policies.d").mkdir()
    policy = document("Endpoint", "lan", addresses=["127.0.0.8/29"]) + native("lan", "*.good.test:443/TCP")
    (tmp_path / "policies.d" / "lan.yaml").write_text(policy)

    @asynccontextmanager
    async def running(**settings_of_sets):
        async with AsyncExitStack() as stack:
            port = free_port()
            chosen = {
                "listen": [f"127.0.0.1:{port}"],
                "upstream": {"servers": [await Upstream().start(stack)]},
                "sets": {"backend": "show", "hold": 10, **settings_of_sets},
                "state": {"directory": None},
                "admin": {"socket": None, "listen": None},
            }
            settings = config.read(json.dumps(chosen), str(tmp_path / "dnsproxy.yaml"))
            senders = [stack.enter_context(udp_client(port, source=each)) for each in (FLOODER, NEIGHBOUR)]
            daemon = app.embedded(settings, None, None, app.configured(settings))
            site = Site(await stack.enter_async_context(daemon), sets, *senders)
            stack.callback(sets.stuck.set)
            await site.pile_up(site.neighbour.send, 1)
            await until(lambda: not site.proxy.manager.waiting.queued)
            yield site

    return running


async def test_only_the_sender_with_many_held_answers_waits_and_it_loses_nothing(busy_site):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send)
        assert await site.is_paused(site.flooder)
        assert not await site.is_paused(site.neighbour)
        site.sets.stuck.set()
        assert await rcodes(site.flooder, PILE + 1) == PILE * ["NOERROR"] + ["NXDOMAIN"]


async def test_a_stop_answers_the_queries_of_a_paused_sender(busy_site):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send)
        assert await site.is_paused(site.flooder)
        flooder = site.flooder.dup()
    with flooder:
        assert await rcodes(flooder, PILE + 1) == PILE * ["NOERROR"] + ["NXDOMAIN"]


async def test_a_small_backlog_pauses_nobody(busy_site):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send, PILE // 2)
        assert not await site.is_paused(site.flooder)


async def test_answers_that_have_left_no_longer_count_against_their_sender(busy_site):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send)
        site.sets.stuck.set()
        await rcodes(site.flooder, PILE)
        site.sets.stuck.clear()
        await site.pile_up(site.flooder.send, 1)
        await until(lambda: not site.proxy.manager.waiting.queued)
        await site.pile_up(site.neighbour.send)
        assert await site.is_paused(site.neighbour)
        assert not await site.is_paused(site.flooder)


async def test_a_single_lookup_pauses_nobody_in_a_crowd(busy_site):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send)
        for number in range(300):
            site.proxy.exchange.backpressure.note_held(number.to_bytes(4), ADDRESSES)
        assert not await site.is_paused(site.neighbour)


async def test_the_pause_ends_if_the_writes_wait_behind_a_long_job(busy_site, monkeypatch):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send)
        assert await site.is_paused(site.flooder)
        monkeypatch.setattr(backpressure, "STALL_TIME", 1e-6)
        assert await rcodes(site.flooder, 1) == ["NXDOMAIN"]
        assert site.proxy.manager.waiting.kept == PILE + 1
        assert site.proxy.manager.problem is None


async def test_the_pause_outlasts_the_stall_time_while_transactions_end(busy_site):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send)
        paused_senders = site.proxy.exchange.backpressure.paused_senders
        now = asyncio.get_running_loop().time()
        for _ in range(3):
            site.proxy.manager.writer.batches += 1
            now += backpressure.STALL_TIME
            assert paused_senders(now) == {socket.inet_aton(FLOODER)}
        assert not paused_senders(now + 2 * backpressure.STALL_TIME)


async def test_a_kernel_that_refuses_pauses_nobody(busy_site):
    async with busy_site() as site:
        await site.pile_up(site.flooder.send)
        site.sets.rights = False
        site.sets.stuck.set()
        await until(lambda: site.proxy.manager.problem)
        assert not await site.is_paused(site.flooder)


async def test_with_release_nobody_is_paused(busy_site):
    async with busy_site(on_timeout="release") as site:
        await site.pile_up(site.flooder.send)
        assert not await site.is_paused(site.flooder)


async def test_held_answers_over_tcp_do_not_pause_the_senders_udp(busy_site):
    async with busy_site() as site:
        stream = await TcpClient.open(site.flooder.getpeername()[1], FLOODER)
        await site.pile_up(stream.send)
        assert not await site.is_paused(site.flooder)
        await stream.close()
