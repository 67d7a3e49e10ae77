"""Upstream servers as they are: NSD, unbound and dnsmasq, one that dies, and one that answers as it likes.

192.0.2.53   NSD "first"     .54  NSD "second", asked before it     .55  dnsmasq     .56  unbound, also by TLS
192.0.2.57   whatever a test puts there
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import signal
import socket
import struct
import time
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product

import dns.edns
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rrset
import pytest
import trustme
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import numbered, site

from dnsproxy.proxy.upstream.servers import LONGEST_PAUSE

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

PROXY = "10.1.0.1"
FIRST, SECOND, DNSMASQ, UNBOUND, OURS = (f"192.0.2.{number}" for number in range(53, 58))
PAUSE = LONGEST_PAUSE + PATIENCE  # seconds until a server that failed must have been tried again
ATTEMPT = 2.0  # seconds until the proxy asks again
FIRST_SAYS, SECOND_SAYS = "198.51.100.53", "198.51.100.54"

POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: test}
spec:
  endpointSelector: {matchLabels: {app: test}}
  resolve: ["*"]  # The EDNS options of a client with fewer names would be removed.
"""
ROUTES = {
    "corp.test": [FIRST],
    "lab.corp.test": [SECOND],
    "first.test": [FIRST],
    "masq.test": [DNSMASQ],
    "bound.test": [UNBOUND],
    "ours.test": [OURS],
    "tls.test": [f"tls://{UNBOUND}#dns.test"],
    "wrong.test": [f"tls://{UNBOUND}#other.test"],
}
UNBOUND_CONF = f"""
server:
  interface: {UNBOUND}
  interface: {UNBOUND}@853
  tls-service-key: "DIRECTORY/dns.pem"
  tls-service-pem: "DIRECTORY/dns.pem"
  outgoing-interface: {UNBOUND}
  access-control: 0.0.0.0/0 allow
  do-not-query-localhost: no
  do-daemonize: no
  module-config: "iterator"
  local-zone: "test." nodefault
  cache-max-ttl: 0
  rrset-roundrobin: no
  username: ""
  chroot: ""
  use-syslog: no
  pidfile: ""
remote-control:
  control-enable: no
forward-zone:
  name: "."
  forward-addr: {FIRST}
"""
MUTE = f"table ip mute {{ chain in {{ type filter hook input priority 0; ip daddr {SECOND} drop; }}; }}"
HANDSHAKES = """
table ip handshakes
delete table ip handshakes
table ip handshakes {
    chain out {
        type filter hook output priority 0
        tcp dport 53 tcp flags & (syn | ack) == syn counter
    }
}
"""


def zones(who):
    """What an NSD serves: the same names on both, with different answers."""
    names = "\n".join(f"{name} A {who}" for name in ("who", "lab", "who.lab", "xlab", "a.b.lab"))
    return {"open.test": f"{names}\n{numbered(200)}", "corp.test": names}


@pytest.fixture(scope="module")
def place():
    with site() as made, pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", certify("dns.test", made.directory))
        made.world.address("router", *(f"{address}/24" for address in (SECOND, DNSMASQ, UNBOUND, OURS)))
        many = "\n".join(f"many A 198.51.103.{number}" for number in range(120))
        served = dict.fromkeys(
            ("first.test", "masq.test", "bound.test", "tls.test"), f"{numbered(200)}\n{many}"
        )
        made.nsd(zones(FIRST_SAYS) | served, FIRST)
        made.second = made.nsd(zones(SECOND_SAYS), SECOND)
        start_dnsmasq(made)
        start_unbound(made)
        upstream = {"servers": [SECOND, FIRST], "routes": ROUTES, "attempt": ATTEMPT}
        made.write(POLICY, upstream=upstream, cache={"answers": 0})
        made.start()
        yield made


def certify(name, directory):
    """Write a certificate with its key; return the path of the authority behind it."""
    authority = trustme.CA()
    authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(directory / "dns.pem")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    return str(directory / "ca.pem")


def start_dnsmasq(made):
    options = [
        "--no-resolv",
        "--no-hosts",
        "--bind-interfaces",
        "--cache-size=0",
        "--user=root",
        "--pid-file",
    ]
    made.world.popen(
        "dnsmasq", "-k", "-C", "/dev/null", *options, f"--server={FIRST}", f"--listen-address={DNSMASQ}"
    )
    made.await_server(DNSMASQ, "masq.test")


def start_unbound(made):
    path = made.directory / "unbound.conf"
    path.write_text(UNBOUND_CONF.replace("DIRECTORY", str(made.directory)))
    made.world.popen("unbound", "-d", "-c", str(path))
    made.await_server(UNBOUND, "bound.test")


def transfer(namespace, wire, server, *, tcp=False):
    """Ask with exactly these octets; return those of the answer."""
    query = dns.message.from_wire(wire)
    exchange = dns.query.tcp if tcp else dns.query.udp
    send = partial(exchange, query, server, timeout=PATIENCE)
    query.to_wire = lambda *_, **__: wire
    return namespace.call(send).wire


def who(place, name="who.open.test", *, tcp=False):
    """Return the address that a name has by the server that answers."""
    exchange = dns.query.tcp if tcp else dns.query.udp
    query = dns.message.make_query(name, "A")
    answer = place.client.call(lambda: exchange(query, PROXY, timeout=PATIENCE))
    assert answer.rcode() == dns.rcode.NOERROR
    return answer.answer[0][0].address


# -- who is asked ---------------------------------------------------------------------------------------


@contextmanager
def dead(place):
    """The second NSD is killed: its port is closed, which the network reports."""
    os.killpg(place.second.pid, signal.SIGKILL)
    place.second.wait(PATIENCE)
    yield
    place.second = place.nsd(zones(SECOND_SAYS), SECOND)


@contextmanager
def mute(place):
    """Nothing that is sent to the second NSD arrives, and nobody says so."""
    place.world.run("nft", "-f", "-", stdin=MUTE)
    yield
    place.world.run("nft", "delete", "table", "ip", "mute")


@contextmanager
def load(place, mode, in_flight):
    """Ask without a pause; afterwards every answer must have been there and good."""
    queries = place.directory / "queries"
    queries.write_text("".join(f"n{number}.open.test A\n" for number in range(200)))
    limits = ["-l", "200", "-q", in_flight, "-Q", "500", "-t", "60"]
    command = ["dnsperf", "-s", PROXY, "-m", mode, "-d", str(queries), *limits]
    log = place.directory / "dnsperf.log"

    def answered():
        return place.admin("GET", "/v1/status")["queries"]["answers"]

    before = answered()
    process = place.client.popen(*command, log=log)
    yield
    wait_for(lambda: answered() > before + 200, "queries that were sent after the outage")
    process.send_signal(signal.SIGINT)
    process.wait(PATIENCE)
    report = log.read_text()
    completed = int(re.search(r"Queries completed: +(\d+)", report)[1])
    assert completed > 100, report
    assert f"Response codes:       NOERROR {completed} (100.00%)" in report
    assert re.search(r"Queries lost: +0 ", report), report


def said(place, event):
    return sum(event in entry["event"] for entry in place.events_of_log())


@pytest.mark.parametrize("mode", ["udp", "tcp"])
@pytest.mark.parametrize("outage", [dead, mute])
def test_when_the_first_server_fails_answers_go_on_and_when_it_is_back_it_is_asked_again(place, outage, mode):
    tcp = mode == "tcp"
    wait_for(lambda: who(place, tcp=tcp) == SECOND_SAYS, "the second NSD to be asked first", PAUSE)
    failed, back = (said(place, event) for event in ("does not answer", "answers again"))
    with load(place, mode, "10"):
        with outage(place):
            entry = place.await_log("does not answer", failed + 1)
            assert entry["server"] == f"{SECOND}:53"
            assert [who(place, tcp=tcp) for _ in range(20)] == [FIRST_SAYS] * 20
        wait_for(lambda: who(place, tcp=tcp) == SECOND_SAYS, "the second NSD to be asked again", PAUSE)
        place.await_log("answers again", back + 1)
        assert [who(place, tcp=tcp) for _ in range(20)] == [SECOND_SAYS] * 20


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("who.corp.test", FIRST_SAYS),
        ("who.lab.corp.test", SECOND_SAYS),
        ("a.b.lab.corp.test", SECOND_SAYS),
        ("lab.corp.test", SECOND_SAYS),
        ("LAB.Corp.TEST", SECOND_SAYS),
        ("xlab.corp.test", FIRST_SAYS),
        ("who.open.test", SECOND_SAYS),
        ("who.lab.open.test", SECOND_SAYS),
    ],
)
def test_the_route_with_the_longest_suffix_wins(place, name, says, tcp):
    assert who(place, name, tcp=tcp) == says


@pytest.mark.parametrize("tcp", [False, True])
def test_a_server_over_tls_is_asked_if_its_certificate_has_the_right_name(place, tcp):
    exchange = dns.query.tcp if tcp else dns.query.udp

    def ask(name):
        query = dns.message.make_query(name, "A")
        return place.client.call(lambda: exchange(query, PROXY, timeout=PATIENCE))

    for number in range(20):
        assert ask(f"n{number}.tls.test").answer[0][0].address == f"198.51.100.{number}"
    assert ask("n1.wrong.test").rcode() == dns.rcode.SERVFAIL
    problem = "its certificate is not valid for the name other.test"
    [row] = [each for each in place.admin("GET", "/v1/status")["upstreams"] if "other.test" in each["server"]]
    assert row["problem"] == problem
    told = place.dnsproxy("doctor", "--config", place.config, check=False).stdout
    assert f"upstream tls://{UNBOUND}:853#other.test: {problem}" in told
    assert f"upstream tls://{UNBOUND}:853#dns.test answers" in told


# -- what they say --------------------------------------------------------------------------------------

UPSTREAMS = [("first.test", FIRST), ("masq.test", DNSMASQ), ("bound.test", UNBOUND)]


@pytest.mark.parametrize("tool", ["dig", "kdig"])
@pytest.mark.parametrize("domain", [domain for domain, _ in UPSTREAMS])
def test_many_queries_over_one_connection_of_a_tool(place, domain, tool):
    place.client.run("nft", "-f", "-", stdin=HANDSHAKES)
    asked = [word for number in range(20) for word in (f"n{number}.{domain}", "A")]
    output = place.client.run(tool, f"@{PROXY}", "+tcp", "+keepopen", "+short", *asked).stdout
    assert output.split() == [f"198.51.100.{number}" for number in range(20)]
    assert "counter packets 1 " in place.client.run("nft", "list", "table", "ip", "handshakes").stdout


@pytest.mark.parametrize("tool", ["dig", "kdig"])
@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_the_name_of_the_server_is_that_of_the_upstream(place, tool, transport):
    output = place.client.run(tool, f"@{PROXY}", transport, "+nsid", "n1.first.test").stdout
    assert re.search(rf'NSID: .*"{re.escape(FIRST)}"', output), output


@pytest.mark.parametrize("tool", ["dig", "kdig"])
def test_a_larger_size_than_ours_does_not_count(place, tool):
    asked = [tool, f"@{PROXY}", "many.first.test", "A", "+bufsize=4096"]
    assert re.search(r"(?i)flags:[^;]* tc", place.client.run(*asked, "+ignore").stdout)
    assert "ANSWER: 120" in place.client.run(*asked).stdout


OPTIONS = [
    dns.edns.GenericOption(dns.edns.NSID, b""),
    dns.edns.GenericOption(65_001, b"anything"),
    dns.edns.ECSOption("198.51.100.0", 24),
]
FLAGS = list(product([0, dns.flags.AD], [0, dns.flags.CD], [0, dns.flags.DO]))


def questions(domain):
    """Queries of every kind that a client may send."""
    for ad, cd, do in FLAGS:
        query = dns.message.make_query(f"n1.{domain}", "A", use_edns=0, payload=1200, options=OPTIONS)
        query.flags |= ad | cd
        query.ednsflags |= do
        yield query
    for name, kind in (("N2", "A"), ("none", "A"), ("n3", "AAAA"), ("many", "A"), ("n4", "TYPE65400")):
        yield dns.message.make_query(f"{name}.{domain}", kind)


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(("domain", "server"), UPSTREAMS)
def test_an_answer_is_what_the_server_says_to_anybody_byte_for_byte(place, domain, server, tcp):
    for query in questions(domain):
        wire = query.to_wire()
        theirs = transfer(place.router, wire, server, tcp=tcp)
        assert transfer(place.client, wire, PROXY, tcp=tcp) == theirs, query


@pytest.mark.parametrize(("ad", "cd", "do"), FLAGS)
def test_all_but_the_id_and_the_letter_case_passes_untouched_both_ways(place, ad, cd, do):
    """The server here answers with whatever flags and options come to its mind."""
    [query] = [each for each in questions("ours.test") if (each.flags & ad, each.flags & cd) == (ad, cd)][:1]
    query.flags = dns.flags.RD | ad | cd
    query.ednsflags = do
    wire = query.to_wire()
    answer = dns.message.make_response(query)
    answer.flags |= dns.flags.AA | dns.flags.RA | (ad ^ dns.flags.AD) | cd | 0x40
    answer.use_edns(0, do, 1400, options=OPTIONS)
    answer.answer = [dns.rrset.from_text(query.question[0].name, 60, "IN", "A", "198.51.100.1")]
    with bound(place.world, socket.SOCK_DGRAM) as server, asking(place.client) as client:
        client.send(wire)
        received, peer = server.recvfrom(4096)
        assert received[2:].lower() == wire[2:].lower()
        reply, end = answer.to_wire(), received.index(0, 12)
        server.sendto(received[:2] + reply[2:12] + received[12:end] + reply[end:], peer)
        assert client.recv(4096) == reply


@contextmanager
def bound(namespace, kind):
    with namespace.call(lambda: socket.socket(socket.AF_INET, kind)) as sock:
        sock.settimeout(PATIENCE)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((OURS, 53))
        yield sock


@contextmanager
def asking(namespace):
    with namespace.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
        sock.settimeout(PATIENCE)
        sock.connect((PROXY, 53))
        yield sock


# -- in which order they say it -------------------------------------------------------------------------


class Whimsical:
    """A server that answers each query after some milliseconds of its own choice."""

    def __init__(self):
        self.writers = []
        self.accepted_after = []  # seconds, for each connection
        self._began = time.monotonic()
        self._whim = random.Random(7766)

    async def serve(self, reader, writer):
        self.writers.append(writer)
        self.accepted_after.append(time.monotonic() - self._began)
        loop = asyncio.get_running_loop()
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                answer = framed(answer_to(await receive(reader)))
                loop.call_later(self._whim.uniform(0.0, 0.005), writer.write, answer)

    async def close(self):
        for writer in self.writers:
            writer.close()
            with suppress(ConnectionError):  # the proxy drops a connection on which a server was silent
                await writer.wait_closed()


def framed(wire):
    return struct.pack(">H", len(wire)) + wire


async def receive(reader):
    (length,) = struct.unpack(">H", await reader.readexactly(2))
    return await reader.readexactly(length)


def answer_to(query):
    """Return the address that goes with the number in a name; by hand, so that no query has to wait."""
    number = int(query[14 : 13 + query[12]])
    record = b"\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x3c\x00\x04" + socket.inet_aton(address(number))
    return query[:2] + b"\x85\x00\x00\x01\x00\x01\x00\x00\x00\x00" + query[12:] + record


def address(number):
    return f"198.51.{100 + number // 256}.{number % 256}"


def queries_for(numbers):
    return [
        framed(dns.message.make_query(f"n{number}.ours.test", "A", id=ident).to_wire())
        for ident, number in enumerate(numbers)
    ]


async def ask_all(sock, frames):
    """Ask for all at once; return the answers in the order of their coming."""
    reader, writer = await asyncio.open_connection(sock=sock)
    writer.write(b"".join(frames))
    answers = [await receive(reader) for _ in frames]
    writer.close()
    await writer.wait_closed()
    return answers


def told(wire):
    """Return what an answer says, as (ID, name, address)."""
    answer = dns.message.from_wire(wire)
    return answer.id, answer.question[0].name.to_text(omit_final_dot=True), answer.answer[0][0].address


def test_answers_overtake_each_other_on_a_pipelined_connection_and_each_finds_its_query(place):
    whimsical = Whimsical()
    lots = [range(first, first + 100) for first in range(0, 1000, 100)]
    frames = [queries_for(numbers) for numbers in lots]

    async def play(listener):
        server = await asyncio.start_server(whimsical.serve, sock=listener)
        socks = place.client.call(lambda: [socket.create_connection((PROXY, 53)) for _ in lots])
        answers = await asyncio.gather(*map(ask_all, socks, frames))
        server.close()
        await whimsical.close()
        return answers

    with bound(place.world, socket.SOCK_STREAM) as listener, asyncio.Runner() as runner:
        answers = runner.run(play(listener))
    for numbers, wires in zip(lots, answers, strict=True):
        got = [told(wire) for wire in wires]
        expected = [(ident, f"n{number}.ours.test", address(number)) for ident, number in enumerate(numbers)]
        assert sorted(got) == expected
        assert got != expected
    # This process is the server. If it stands still for a whole attempt, the proxy has to ask again.
    early = [seconds for seconds in whimsical.accepted_after[1:] if seconds < ATTEMPT]
    assert early == [], "all of it over one connection of the proxy's"


def test_a_query_over_tcp_does_not_occupy_a_dnsmasq_that_serves_one_client_at_a_time():
    with site() as made:
        options = "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--local=/test/"
        made.world.popen("dnsmasq", *options, "--address=/open.test/198.51.100.1")
        made.await_server(FIRST, "open.test")
        made.write()
        made.start()
        for name, transport in ("a.open.test", "+tcp"), ("b.open.test", "+notcp"):
            asked = made.client.run("dig", "@10.1.0.1", "+short", "+tries=1", "+time=8", transport, name)
            assert asked.stdout.split() == ["198.51.100.1"]
