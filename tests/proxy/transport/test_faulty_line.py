"""The real exchange asks Unbound over a faulty line, for clients that ask only once.

proxy -> `line` (faults of the network) -> `front` (faults of a server, inside TLS) -> Unbound
"""

import asyncio
import random
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import count, product

import dns.message
import dns.rcode
import dns.rrset
import dns.update
import pytest
import trustme
from helpers import needs
from helpers.dyndns.dyndns_world import at_once
from helpers.engine import faulty_line as faults
from helpers.engine.core import Core, Held, Sent
from helpers.engine.exchange_world import DOCUMENTS
from helpers.patience import PATIENCE, wait_for
from hyperframe.frame import DataFrame, GoAwayFrame

from dnsproxy.cache.answers import Answers
from dnsproxy.proxy.transport.upstream import Upstreams
from dnsproxy.proxy.upstream.servers import Routes, Server
from dnsproxy.util import tls

pytestmark = pytest.mark.network

KINDS = "tcp", "tls", "https"
ADDRESS = "93.184.216.34"
UNBOUND = """
server:
  interface: 127.0.0.1@{tcp}
  interface: 127.0.0.1@{tls}
  interface: 127.0.0.1@{https}
  tls-port: {tls}
  https-port: {https}
  do-udp: no
  incoming-num-tcp: 200
  tls-service-key: "{folder}/dns.pem"
  tls-service-pem: "{folder}/dns.pem"
  module-config: "iterator"
  local-zone: "." static
  local-zone: "lookup.test." redirect
  local-data: "lookup.test. 600 A {address}"
  directory: "{folder}"
  username: ""
  chroot: ""
  use-syslog: no
  pidfile: ""
"""
DEVICE = """---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: deviceN, labels: {app: ci}}
spec: {addresses: [192.0.2.10N]}
"""
only_https = pytest.mark.parametrize("home", ["https"], indirect=True)


@pytest.fixture(scope="module")
def unbound(tmp_path_factory):
    needs.programs("unbound")
    folder, authority = tmp_path_factory.mktemp("unbound"), trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "dns.pem")
    authority.cert_pem.write_to_path(folder / "ca.pem")
    with ExitStack() as stack:
        ports = {}
        for kind in KINDS:
            ports[kind] = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    (folder / "conf").write_text(UNBOUND.format(folder=folder, address=ADDRESS, **ports))

    def is_listening():
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", ports["https"])) == 0

    with ExitStack() as stack:
        process = stack.enter_context(subprocess.Popen(["unbound", "-d", "-c", folder / "conf"]))
        stack.callback(process.kill)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("SSL_CERT_FILE", str(folder / "ca.pem"))
        for context in tls.context, tls.http2_context:
            context.cache_clear()
            stack.callback(context.cache_clear)
        wait_for(is_listening, "Unbound")
        yield folder, ports


class Home:
    """Eight devices and a proxy with the default timeouts. Time nearly stands still outside `skip`."""

    def __init__(self, kind):
        self.kind = kind
        self.line, self.front = faults.FaultyLine(), faults.FaultyLine()
        self._numbers = count()
        self._skipped = 1000.0

    def now(self):
        return self._skipped + time.monotonic() / 1000

    async def start(self, folder, ports):
        as_server = as_client = None
        if self.kind != "tcp":
            as_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            as_server.load_cert_chain(folder / "dns.pem")
            as_server.set_alpn_protocols(["h2"])
            as_client = tls.http2_context() if self.kind == "https" else tls.context()
        port = await self.line.start(await self.front.start(ports[self.kind], as_server, as_client))
        path = "/dns-query" if self.kind == "https" else ""
        self.server = Server("127.0.0.1", port, "127.0.0.1" if as_client else "", path=path)
        core = Core(DOCUMENTS + "".join(DEVICE.replace("N", str(number)) for number in range(8)))
        self.exchange = core.make_exchange([self.server], Held(), answers=Answers(100))
        self.upstreams = Upstreams([self.server], self.exchange, asyncio.get_running_loop(), mark=0)

    async def skip(self, seconds, step=0.25):
        for _ in range(round(seconds / step)):
            self._skipped += step
            for sink, wire, peer in self.exchange.expire(self.now()):
                sink.send(wire, peer)
            await asyncio.sleep(0)

    def ask(self, device=0, query=None):
        """Send a query for a new name, and return the list that gets the reply."""
        query = query or dns.message.make_query(f"name{next(self._numbers)}.lookup.test", "A")
        inbox, source = Sent(), bytes([192, 0, 2, 100 + device])
        sink, wire, peer = self.exchange.query(
            query.to_wire(), source, inbox, None, self.now(), stream=self.kind == "tcp"
        )
        sink.send(wire, peer)
        return inbox

    def ask_all(self, devices):
        return [self.ask(device) for device in range(devices)]


@pytest.fixture(params=KINDS)
async def home(request, unbound, monkeypatch):
    made = Home(request.param)
    monkeypatch.setattr(asyncio.get_running_loop(), "time", made.now)
    monkeypatch.setattr(asyncio, "to_thread", at_once)
    await made.start(*unbound)
    yield made
    await made.upstreams.close()
    await made.line.close()
    await made.front.close()


async def until(condition):
    """Wait by the real clock, since the loop's own stands still."""
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        await asyncio.sleep(0)


async def reply_in(inbox):
    await until(lambda: inbox)
    return dns.message.from_wire(inbox[0][0])


async def expect_answers(*inboxes):
    for inbox in inboxes:
        reply = await reply_in(inbox)
        assert reply.rcode() == dns.rcode.NOERROR
        assert reply.answer[0][0].address == ADDRESS


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(1, 20))])
async def test_one_fault_costs_no_lookup(home, seed):
    chance = random.Random(seed)
    anywhere = faults.reset, faults.close, faults.cut_off, faults.forget
    cases = [*product([home.line, home.front], anywhere), (home.line, faults.half_close)]
    if home.kind == "https":
        cases += product([home.front], [faults.go_away, faults.bad_gateway, faults.cancel_request])
    # The shortest pause ends what the last fault has left, so that no query meets two faults.
    # After the longest, the fault hits a new connection.
    script = list(product(cases, [7, 16, 130]))
    chance.shuffle(script)
    for (place, fault), pause in script:
        print(f"{fault.__name__} after {pause} s, inside TLS: {place is home.front}")
        await home.skip(pause + chance.random())
        place.faults.append(fault)
        inboxes = home.ask_all(chance.choice([1, 1, 2, 4]))
        await home.skip(chance.choice([0, 0.25, 0.5]))  # a delay
        await until(lambda place=place: not place.faults)
        if fault is faults.forget:
            await home.skip(1)
        await expect_answers(*inboxes)
        await expect_answers(home.ask())


@pytest.mark.exhaustive
@pytest.mark.parametrize(("devices", "pause", "wait"), [(1, 60, 1), (8, 60, 1), (4, 2, 1), (8, 2, 3.25)])
async def test_connections_that_a_nat_forgot_cost_no_lookup(home, devices, pause, wait):
    await expect_answers(*home.ask_all(devices))
    await home.skip(pause)
    home.line.forget_all()
    inbox = home.ask()
    await home.skip(wait)
    await expect_answers(inbox)
    await expect_answers(home.ask())


@pytest.mark.parametrize("home", ["tcp"], indirect=True)
async def test_a_plain_connection_ends_soon_after_its_last_answer(home):
    await expect_answers(*home.ask_all(8))
    await home.skip(0.25)
    await until(lambda: all(each.is_closing() for each in home.line.connections))


@pytest.mark.parametrize("home", ["tcp"], indirect=True)
@pytest.mark.parametrize("gap", [0.01, 0.06, 0.3])
async def test_a_steady_client_does_not_keep_a_plain_connection_open(home, gap):
    for _ in range(round(0.9 / gap)):
        await expect_answers(home.ask())
        await home.skip(gap, step=gap / 2)
    assert 3 <= len(home.line.connections) <= 10
    assert home.exchange.counts["retries"] == 0


@pytest.mark.parametrize("home", ["tls", "https"], indirect=True)
async def test_one_encrypted_connection_stays_for_two_minutes(home):
    await expect_answers(*home.ask_all(8))
    connections = 1 if home.kind == "https" else 8
    for device, pause in enumerate([15, 60, 115]):
        await home.skip(pause)
        await expect_answers(home.ask(device))
    assert len(home.line.connections) == connections
    await until(lambda: sum(not each.is_closing() for each in home.line.connections) == 1)
    await home.skip(125)
    await until(lambda: all(each.is_closing() for each in home.line.connections))


async def test_a_slow_handshake_and_a_slow_answer_after_a_pause_get_their_time(home):
    await expect_answers(home.ask())
    await home.skip(130)
    home.line.is_open.clear()
    inbox = home.ask()
    await until(lambda: home.line.held)
    await home.skip(1.1 if home.kind == "tcp" else 2.2, step=0.1)
    home.front.is_open.clear()
    home.line.is_open.set()
    await until(lambda: home.front.held or inbox)
    await home.skip(1.1, step=0.1)
    first = home.server.tcp[0]
    assert home.kind == "tcp" or home.now() - first.opened_at == pytest.approx(3.3, abs=0.1)
    home.front.is_open.set()
    await expect_answers(inbox)


@pytest.mark.parametrize("home", ["tls", "https"], indirect=True)
async def test_a_connection_that_is_closed_during_its_handshake_does_not_spoil_the_next(home):
    loop = asyncio.get_running_loop()
    for turns in range(25):
        home.ask()
        for _ in range(turns):
            await asyncio.sleep(0)
        await home.upstreams.close()
        # These sockets get the free file descriptors. The loop refuses one that a transport still holds.
        with ExitStack() as stack:
            for _ in range(10):
                sock = stack.enter_context(socket.socket())
                assert not loop.remove_reader(sock)
        home.upstreams = Upstreams([home.server], home.exchange, loop, mark=0)
    await expect_answers(home.ask())


async def test_a_lasting_fault_gets_two_tries_and_no_plain_query(home):
    hit = []

    def reset(client, data):
        hit.append(data)
        return faults.reset(client, data)

    home.line.faults += [reset] * 100
    assert (await reply_in(home.ask())).rcode() == dns.rcode.SERVFAIL
    assert len(hit) == 2
    if home.kind != "tcp":
        assert (await reply_in(home.ask())).rcode() == dns.rcode.SERVFAIL
        assert [b"lookup" in data for data in hit] == [False, False]
        assert not home.server.udp
    home.line.faults.clear()
    await home.skip(1)
    await expect_answers(home.ask())


async def test_an_update_never_enters_a_connection_that_repeats_queries(home):
    reply = await reply_in(home.ask(query=dns.update.UpdateMessage("zone.lookup.test")))
    assert (reply.rcode(), home.line.connections) == (dns.rcode.NOTIMP, [])


@only_https
@pytest.mark.parametrize("slow_names", [1, 99, 100, 900])
async def test_the_slow_names_of_one_device_hold_up_no_other(home, slow_names):
    @faults.responding
    def ignore(*_):
        return []

    def ignore_slow_names(client, data):
        return ignore(client, data) if b"slow" in data else data

    await expect_answers(home.ask())
    home.front.faults += [ignore_slow_names] * 1000
    for number in range(slow_names):
        home.ask(0, dns.message.make_query(f"slow{number}.lookup.test", "A"))
    await until(lambda: len(home.front.faults) < 1000)
    await expect_answers(home.ask(1), home.ask(1))
    assert len(home.line.connections) <= 2


@only_https
async def test_no_query_waits_for_the_last_request_of_a_connection_that_ends(home):
    home.front.faults.append(faults.responding(lambda stream, _: [GoAwayFrame(last_stream_id=stream)]))
    home.ask(0)
    await until(lambda: not home.server.tcp[0].capacity)
    await expect_answers(home.ask(1))


def declining(requests, fields):
    """Return a fault that responds with these headers, and notes the name of each query."""

    def decline(stream, query):
        requests.append(dns.message.from_wire(query).question[0].name.to_text())
        return [faults.headers(stream, fields), DataFrame(stream, flags=["END_STREAM"])]

    return faults.responding(decline)


@only_https
@pytest.mark.parametrize("fields", [{}, {"retry-after": "2"}, {"retry-after": "3600"}], ids=str)
async def test_a_server_with_a_rate_limit_gets_no_second_try_and_no_new_connection(home, fields):
    requests = []
    home.front.faults += [declining(requests, {":status": "429"} | fields)] * 1000
    for _ in range(20):
        assert (await reply_in(home.ask())).rcode() == dns.rcode.SERVFAIL
        await home.skip(1)
    lookups = [name for name in requests if name != "."]
    assert len(lookups) == len(set(lookups))
    assert len(home.line.connections) == 1
    assert (home.server.health, "429" in home.server.problem) == ("failing", True)
    home.front.faults.clear()
    await home.skip(5)
    await expect_answers(home.ask())


@only_https
@pytest.mark.parametrize(
    ("status", "retry_after", "pause"),
    [
        ("429", "2", 2),
        ("503", "2", 2),
        ("429", "3600", 5),
        ("429", "9" * 99, 5),
        ("429", "Fri, 01 Jan 2100 00:00:00 GMT", 5),
    ],
)
async def test_retry_after_counts_up_to_a_short_limit(home, status, retry_after, pause):
    home.front.faults.append(declining([], {":status": status, "retry-after": retry_after}))
    assert (await reply_in(home.ask())).rcode() == dns.rcode.SERVFAIL
    await home.skip(pause - 0.25)
    # The server would answer now, so only a query that is not sent can fail.
    assert (await reply_in(home.ask())).rcode() == dns.rcode.SERVFAIL
    await home.skip(0.5)
    await expect_answers(home.ask())


@only_https
async def test_another_server_answers_while_one_asks_for_a_pause(home, unbound):
    other = Server("127.0.0.1", unbound[1]["tls"], "127.0.0.1")
    home.exchange.flights.set_routes(Routes([home.server, other], {}))
    home.upstreams.update([home.server, other])
    requests = []
    home.front.faults += [declining(requests, {":status": "429", "retry-after": "5"})] * 100
    for _ in range(4):
        await expect_answers(home.ask())
        await home.skip(1)
    assert len(requests) == 1


@only_https
async def test_a_stale_answer_helps_while_the_only_server_asks_for_a_pause(home):
    query = dns.message.make_query("known.lookup.test", "A")
    await expect_answers(home.ask(query=query))
    await home.skip(601, step=1)
    home.front.faults += [declining([], {":status": "429", "retry-after": "5"})] * 100
    assert (await reply_in(home.ask())).rcode() == dns.rcode.SERVFAIL
    await expect_answers(home.ask(query=query))


@only_https
async def test_the_age_of_a_response_counts_against_its_ttl(home):
    for age, ttl in {"590": 10, "601": 0, "9" * 99: 0, "590, 3": 10, "-5": 600, "old": 600}.items():

        def from_cache(stream, query, age=age):
            answer = dns.message.make_response(dns.message.from_wire(query))
            answer.answer.append(dns.rrset.from_text(answer.question[0].name, 600, "IN", "A", ADDRESS))
            answer.want_dnssec()
            fields = {":status": "200", "content-type": "application/dns-message", "age": age}
            return [faults.headers(stream, fields), DataFrame(stream, answer.to_wire(), flags=["END_STREAM"])]

        home.front.faults.append(faults.responding(from_cache))
        reply = await reply_in(home.ask())
        assert (reply.answer[0].ttl, reply.ednsflags) == (ttl, 0x8000)


@pytest.mark.parametrize("delay", [2.5, 3.5])
async def test_a_slow_answer_within_the_timeout_arrives(home, delay):
    await expect_answers(home.ask())
    await home.skip(0.75)
    home.front.is_open.clear()
    inbox = home.ask()
    await until(lambda: home.front.held)
    asked = list(home.front.connections)
    await home.skip(delay, step=0.01)
    for later in home.front.connections[len(asked) :]:  # A repeat would take as long again.
        faults.forget(later, b"")
    home.front.is_open.set()
    await expect_answers(inbox)


@only_https
async def test_https_works_after_its_module_could_not_be_loaded(home, monkeypatch):
    with monkeypatch.context() as broken:
        broken.setitem(sys.modules, "dnsproxy.proxy.transport.doh", None)
        for _ in range(10):
            home.ask()
            await home.skip(5, step=0.005)
    await home.skip(30)
    await expect_answers(home.ask())
