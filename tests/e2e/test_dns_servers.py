"""Where a query goes, among real DNS servers inside, on the router and outside (docs/dns-servers.md)."""

import json
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rcode
import dns.tsig
import dns.update
import dns.zone
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.home import (
    BLUE,
    BLUE6,
    BY_BLUE,
    BY_RED,
    BY_UPSTREAM,
    PIHOLE,
    PROXY,
    RED,
    RED6,
    SPARE,
    SPARE6,
    UPSTREAM,
    ask,
    cilium,
    connects,
    dns_rule,
    exchange,
    native,
    outcome,
    running,
)  # fmt: skip
from helpers.router.home import home as make_home
from helpers.router.sites import NSD, open_connection

from dnsproxy.proxy.transport.tcp import framed

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

APP = native("app", "*.good.test:443")
BOTH = (False, True)  # over UDP and TCP
KEY = dns.tsig.Key("key.", "c2VjcmV0IG9mIHRoZSB0ZXN0cw==")


@pytest.fixture(scope="module")
def network():
    with make_home() as home:
        yield home


@pytest.fixture
def home(network):
    yield network
    for server in (UPSTREAM, RED, BLUE):
        assert "denied" not in network.asked(server)


@pytest.fixture
def fresh(home):
    """No address is open for app and guest."""
    home.apply(native("app", "none.test") + native("guest", "none.test"))
    for _ in range(2):  # leases, then their zombies
        home.admin("DELETE", "/v1/lookups?matchpattern=*&connections=true")
    return home


@pytest.fixture(params=[0, 1], ids=["plain bridge", "br_netfilter"])
def bridged(home, request):
    if Path("/proc/sys/net/bridge").exists():
        for tables in ("iptables", "ip6tables"):
            home.router.sysctl(f"net.bridge.bridge-nf-call-{tables}", request.param)
    elif request.param:
        pytest.skip("br_netfilter is not loaded")
    return home


def test_two_clients_get_the_answers_of_their_own_servers(fresh, bridged):
    home = fresh
    home.apply(cilium("app", dns_rule(RED, RED6)) + cilium("guest", dns_rule(BLUE, BLUE6)))
    before = home.asked(RED).count("query[a] same")
    for tcp, (red, blue), _ in product(BOTH, ((RED, BLUE), (RED6, BLUE6)), range(4)):
        assert ask(home.app, "same.good.test", red, tcp=tcp) == BY_RED
        assert ask(home.guest, "same.good.test", blue, tcp=tcp) == BY_BLUE
        assert ask(home.app, "denied.test", red, tcp=tcp) == "NXDOMAIN"
    assert home.asked(RED).count("query[a] same") - before == 2, "the rest came from the caches"
    assert [connects(home.app, address) for address in (BY_RED, BY_BLUE)] == [True, False]
    assert [connects(home.guest, address) for address in (BY_RED, BY_BLUE)] == [False, True]


def test_one_client_asks_several_servers_from_one_port_by_their_own_rules(home):
    home.apply(cilium("app", dns_rule(RED, RED6), dns_rule(BLUE, BLUE6, names="www.good.test")))
    answers = {RED: BY_RED, RED6: BY_RED, BLUE: BY_BLUE, BLUE6: BY_BLUE, PROXY: BY_UPSTREAM}
    for _, (server, answer) in product(range(4), answers.items()):
        assert ask(home.app, "www.good.test", server, source_port=4000) == answer
    assert ask(home.app, "red.good.test", RED) == BY_RED
    assert ask(home.app, "red.good.test", BLUE) == "NXDOMAIN"


def test_events_and_why_name_the_server(home):
    home.apply(cilium("app", dns_rule(RED)))
    for name in ("told.good.test", "told.denied.test"):
        ask(home.app, name, RED)

    def events():
        lines = (home.directory / "events.jsonl").read_text().split("\n")[:-1]
        found = [json.loads(line) for line in lines if "told." in line]
        return len(found) == 3 and found

    assert [event["sent_to"] for event in wait_for(events, "three events")] == [RED] * 3
    assert events()[1]["server"] == f"{RED}:53"
    said = home.dnsproxy("why", "told.good.test:443", "-e", "app", "--config", home.config).stdout
    assert f"it asks {RED}" in said
    assert "told.good.test" not in home.asked(UPSTREAM), "`why` asks where the client does"
    for server, answer in ((RED, f"may ask {RED} for the names"), (BLUE, "the proxy answers")):
        assert answer in home.dnsproxy("why", f"{server}:53", "-e", "app", "--config", home.config).stdout


@pytest.mark.parametrize(
    ("qtype", "server", "leading_back"),
    [("A", PROXY, [PROXY, "127.0.0.2"]), ("AAAA", "fd10::1", ["fd10::1", "::1"])],
)
def test_only_a_restricted_client_loses_the_addresses_that_lead_back(qtype, server, leading_back):
    def addresses(machine, name, server):
        reply = exchange(machine, dns.message.make_query(name, qtype), server)
        return sorted(record.address for rrset in reply.answer for record in rrset)

    with make_home() as home:
        records = [f"--host-record=home.example.org,{address}" for address in leading_back]
        home.dnsmasq(home.world, SPARE, answer=BY_RED, more=records)
        (home.policies / "house.yaml").write_text("clients: [10.10.0.12, fd10::12]\ndeny: [ads.test]\n")
        settings = {"listen": ["0.0.0.0:53", "[::]:53"], "upstream": {"servers": [SPARE]}}
        home.apply(native("app", "*.example.org"), **settings)
        for _ in ("forwarded", "cached", "ready"):
            for machine in home.guest, home.pihole:  # One has a block list, and the other no policy.
                assert addresses(machine, "home.example.org", server) == sorted(leading_back)
            assert addresses(home.app, "home.example.org", server) == []
        assert ask(home.guest, "ads.test", server) == "NXDOMAIN"
        said = home.dnsproxy("why", "home.example.org", "-e", "guest", "--config", home.config, check=False)
        assert (said.returncode, "stripped" in said.stdout) == (0, False), said.stdout

        home.amend(policy={"strip_private": True})
        home.admin("POST", "/v1/reload")
        assert addresses(home.guest, "home.example.org", server) == []


def test_a_block_list_needs_the_setting_that_why_names(home):
    with running(home.dnsmasq(home.world, SPARE, answer="127.0.0.2")):
        policy = native("guest", "**.example.org")
        home.apply(policy, upstream={"servers": [SPARE]})
        assert ask(home.guest, "2.bl.example.org", PROXY) == "NOERROR"
        said = home.dnsproxy("why", "2.bl.example.org", "-e", "guest", "--config", home.config, check=False)
        assert "dns.unfiltered" in said.stdout
        home.apply(policy, upstream={"servers": [SPARE]}, dns={"unfiltered": ["bl.example.org"]})
        assert ask(home.guest, "2.bl.example.org", PROXY) == "127.0.0.2"
        assert ask(home.guest, "nobl.example.org", PROXY) == "NOERROR"


@pytest.mark.parametrize(
    "policy",
    [
        APP,
        cilium("app", dns_rule(toEntities=["world"])),
        cilium("app", dns_rule(toCIDR=["198.51.100.0/24", "2001:db8::/64"])),
    ],
    ids=["native", "world", "network"],
)
def test_a_server_of_the_clients_choice_opens_nothing(fresh, policy):
    fresh.apply(policy)
    for tcp, server in product(BOTH, (RED, RED6)):
        assert ask(fresh.app, "choice.good.test", server, tcp=tcp) == BY_UPSTREAM
    assert "choice" not in fresh.asked(RED)
    assert [connects(fresh.app, address) for address in (BY_UPSTREAM, BY_RED)] == [True, False]


@pytest.mark.parametrize(
    ("setting", "blue"), [({"servers": [RED]}, BY_UPSTREAM), ({"any_server": True}, BY_BLUE)]
)
def test_the_operator_lets_queries_keep_their_server(home, setting, blue):
    home.apply(APP, dns=setting)
    for tcp in BOTH:
        assert ask(home.app, "kept.good.test", RED, tcp=tcp) == BY_RED
        assert ask(home.app, "kept.good.test", BLUE, tcp=tcp) == blue
        assert ask(home.app, "denied.test", RED, tcp=tcp) == "NXDOMAIN"


@pytest.mark.parametrize("program", ["dnsmasq", "unbound"])
def test_a_server_outside_and_one_on_the_router(bridged, program):
    home, start = bridged, getattr(bridged, program)
    local = ("10.10.0.2", "fd10::1")
    with (
        running(start(home.router, *local, answer=BY_BLUE)),
        running(start(home.world, SPARE, answer=BY_RED)),
    ):
        home.apply(APP, upstream={"servers": [SPARE]})
        for tcp, server in product(BOTH, local):
            assert ask(home.app, "denied.test", server, tcp=tcp) == "NXDOMAIN"
            assert ask(home.app, "second.good.test", server, tcp=tcp) == BY_RED
            assert ask(home.guest, "free.test", server, tcp=tcp) == BY_BLUE
        home.apply(APP, dns={"servers": list(local)})
        for tcp, server in product(BOTH, local):
            assert ask(home.app, "denied.test", server, tcp=tcp) == "NXDOMAIN"
            assert ask(home.app, "second.good.test", server, tcp=tcp) == BY_BLUE
        assert connects(home.app, BY_BLUE)
        assert "denied" not in home.asked(local[0]) + home.asked(SPARE)


@pytest.mark.parametrize(
    ("program", "upstream"),
    [("dnsmasq", {"servers": [PIHOLE]}), ("unbound", {"servers": [UPSTREAM], "routes": {"test": [PIHOLE]}})],
)
def test_an_upstream_server_inside(bridged, program, upstream):
    home = bridged
    with running(getattr(home, program)(home.pihole, PIHOLE, "fd10::53", forward=RED)):
        home.apply(APP, upstream=upstream)
        for tcp in BOTH:
            assert ask(home.app, f"{program}-{tcp}.good.test", PROXY, tcp=tcp) == BY_RED
            assert ask(home.app, "denied.test", BLUE, tcp=tcp) == "NXDOMAIN"
        assert connects(home.app, BY_RED)
        for tcp, server in product(BOTH, (PIHOLE, "fd10::53")):
            assert ask(home.app, "neighbour.test", server, tcp=tcp) == BY_RED
        said = " ".join(home.dnsproxy("check", "--config", home.config).stdout.split())
        assert f"clients on br0 can ask {PIHOLE} directly" in said


def test_a_loop_is_called_a_loop():
    with make_home() as home:
        home.dnsmasq(home.pihole, PIHOLE, forward=PROXY)
        home.apply(APP, upstream={"servers": [PIHOLE], "attempt": 0.1, "timeout": 0.5})
        assert ask(home.app, "round.good.test", PROXY) == "SERVFAIL"
        wait_for(
            lambda: f"a DNS loop: the queries of {PIHOLE}" in str(home.admin("GET", "/v1/status")), "the loop"
        )


@pytest.fixture
def primary(home):
    """NSD at SPARE, with a zone that takes many messages to transfer."""
    records = "".join(f"n{number} TXT {'x' * 200}\n" for number in range(1500))
    head = "$TTL 60\n@ SOA ns host 1 60 60 60 60\n@ NS ns\nsigned A 203.0.113.4\nplain A 203.0.113.5\n"
    (home.directory / "zone").write_text(head + records)
    zones = """key: name: key. algorithm: hmac-sha256 secret: "c2VjcmV0IG9mIHRoZSB0ZXN0cw=="
        zone: name: good.test zonefile: zone provide-xfr: 0.0.0.0/0 key. provide-xfr: ::/0 key."""
    addresses = f"ip-address: {SPARE} ip-address: {SPARE6}"
    config = home.directory / "nsd.conf"
    config.write_text(NSD.format(directory=home.directory, zones=zones, addresses=addresses, nsid="primary"))
    with running(home.world.popen("nsd", "-d", "-c", str(config))):
        home.await_server(SPARE, "good.test")
        yield


def assert_reaches_primary(machine):
    for server in (SPARE, SPARE6):
        transfer = dns.query.xfr(server, "good.test", keyring=KEY, timeout=PATIENCE)
        assert len(machine.call(lambda: dns.zone.from_xfr(transfer)).nodes) == 1503  # noqa: B023
        for tcp in BOTH:
            assert ask(machine, "plain.good.test", server, tcp=tcp) == "203.0.113.5"
            signed = dns.message.make_query("SiGned.good.test", "A", use_edns=0, payload=4096)
            signed.use_tsig(KEY)
            reply = exchange(machine, signed, server, tcp=tcp)
            assert (reply.had_tsig, outcome(reply)) == (True, "203.0.113.4")
            assert not update_is_answered_by_proxy(machine, server, tcp=tcp)


def update_is_answered_by_proxy(machine, server, *, tcp=False):
    """NSD implements no UPDATE either, but unlike the proxy it offers no recursion."""
    return bool(exchange(machine, dns.update.Update("good.test"), server, tcp=tcp).flags & dns.flags.RA)


@pytest.mark.usefixtures("primary")
def test_a_server_that_a_rule_opens_gets_every_message(home):
    home.apply(native("app", "*.good.test:443", f"{SPARE}:53", f"[{SPARE6}]:53"))
    assert_reaches_primary(home.app)
    assert connects(home.app, "203.0.113.5")
    assert ask(home.app, "denied.test", PROXY) == "NXDOMAIN"
    home.apply(cilium("app", dns_rule(SPARE)))
    assert all(update_is_answered_by_proxy(home.app, SPARE, tcp=tcp) for tcp in BOTH)


def test_a_large_relayed_message_and_a_long_response_arrive_whole(home):
    home.apply(native("app", f"{SPARE}:53"))
    request = framed(dns.update.Update("good.test").to_wire().ljust(60_000))
    response = b"".join(framed(bytes([number]) * 60_000) for number in range(250))

    def serve(listener):
        listener.settimeout(PATIENCE)
        with listener.accept()[0] as connection, connection.makefile("rb") as reader:
            received = reader.read()
            connection.sendall(response)
        return received

    with home.world.call(lambda: socket.create_server((SPARE, 53))) as listener, ThreadPoolExecutor() as pool:
        served = pool.submit(serve, listener)
        with open_connection(home.app, SPARE, 53, PATIENCE) as stream:
            stream.sendall(request)
            stream.shutdown(socket.SHUT_WR)
            whole = b"".join(iter(lambda: stream.recv(256), b"")) == response  # slower than the server
        assert whole
        assert served.result() == request


@pytest.mark.usefixtures("primary")
def test_a_client_without_a_policy_passes_if_the_settings_say_so(home):
    home.apply(APP)
    assert ask(home.guest, "plain.good.test", SPARE) == BY_UPSTREAM
    home.apply(APP, dns={"intercept": "selected"})
    assert_reaches_primary(home.guest)
    assert ask(home.app, "denied.test", RED) == "NXDOMAIN"


@pytest.mark.parametrize("loose", [0, 1])
def test_flows_from_before_a_policy_are_judged(home, loose):
    home.router.sysctl("net.netfilter.nf_conntrack_tcp_loose", loose)
    home.apply(APP, dns={"intercept": "selected"})
    assert ask(home.guest, "free.test", RED, source_port=4001) == BY_RED
    with open_connection(home.guest, RED, 53) as stream:
        stream.setblocking(False)
        assert ask(home.guest, "free.test", RED, tcp=True, sock=stream) == BY_RED
        home.apply(APP + native("guest", "198.51.100.0/24"), dns={"intercept": "selected"})
        assert ask(home.guest, "denied.test", RED, source_port=4001) == "NXDOMAIN"
        with pytest.raises((OSError, dns.exception.Timeout)):
            ask(home.guest, "denied.test", RED, tcp=True, sock=stream, timeout=0.3)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # no retransmission


def test_a_service_address_and_a_node_local_cache(bridged):
    home = bridged
    rules = "".join(
        f"""chain nat-{hook} {{ type nat hook {hook} priority -100; ip daddr 10.96.0.10 dnat to {RED}; }}
        chain raw-{hook} {{
            type filter hook {hook} priority raw
            ip daddr 10.10.0.2 th dport 53 notrack; ip saddr 10.10.0.2 th sport 53 notrack
        }}
        """
        for hook in ("prerouting", "output")
    )
    home.router.run("nft", "-f", "-", stdin=f"table ip cluster {{\n{rules}}}")
    with running(home.dnsmasq(home.router, "10.10.0.2", answer=BY_BLUE)):
        home.apply(APP, dns={"servers": ["10.96.0.10", "10.10.0.2"]})
        for tcp, (server, answer) in product(BOTH, (("10.96.0.10", BY_RED), ("10.10.0.2", BY_BLUE))):
            assert ask(home.app, f"service-{tcp}.good.test", server, tcp=tcp) == answer
            assert ask(home.app, "denied.test", server, tcp=tcp) == "NXDOMAIN"
    home.router.run("nft", "delete table ip cluster")


def test_the_own_ports_take_redirected_queries_only(home):
    home.apply(APP)
    for (machine, address), port in product(((home.world, "198.51.100.1"), (home.guest, PROXY)), (335, 336)):
        with pytest.raises(dns.exception.Timeout):
            ask(machine, "denied.test", address, port=port, timeout=0.1)


@pytest.mark.parametrize("strict", ["no", "yes"])
def test_a_resolver_that_minimises_names_finds_its_way(home, strict):
    home.apply(native("app", "www.deep.good.test"))
    stub = f'qname-minimisation-strict: {strict} stub-zone: name: "test." stub-addr: {PROXY}'
    with running(home.unbound(home.app, "127.0.0.1", more=stub)):
        assert ask(home.app, "www.deep.good.test", "127.0.0.1") == BY_UPSTREAM
        assert ask(home.app, "denied.good.test", "127.0.0.1") == "NXDOMAIN"


def test_a_successor_serves_and_nothing_falls_through_when_it_is_dead(home):
    home.apply(cilium("app", dns_rule(RED, RED6), {"toCIDR": ["198.51.100.0/24"]}))
    former = home.proxy
    home.successor()
    while former.poll() is None:
        assert ask(home.app, "handover.good.test", RED, source_port=4002) == BY_RED
    assert ask(home.app, "successor.good.test", RED6, tcp=True) == BY_RED
    home.kill()
    for tcp, server in product(BOTH, (RED, RED6, BLUE, BLUE6)):
        with pytest.raises((OSError, dns.exception.Timeout)):
            ask(home.app, "denied.test", server, tcp=tcp, timeout=0.1)


def test_a_listener_and_an_upstream_server_with_a_zone():
    with make_home() as home:
        home.router.address("br0", "fe80::1/64")
        home.world.address("router", "fe80::53/64")
        home.unbound(home.world, SPARE, "fe80::53%router", answer=BY_BLUE)
        (home.directory / "resolv.conf").write_text("nameserver fe80::53%world\n")
        home.apply(APP, listen=["[fe80::1%br0]:53"], upstream={"servers": [], "resolv_conf": "resolv.conf"})
        assert ask(home.app, "www.good.test", RED) == BY_BLUE
        former = home.proxy
        home.successor()
        assert former.wait(PATIENCE) == 0
        assert home.guest.run("dig", "+short", "@fe80::1%router", "www.test").stdout.split() == [BY_BLUE]


def test_a_routed_link_that_comes_later_with_a_loopback_listener_and_a_taken_port():
    with make_home() as home, home.router.call(lambda: socket.create_server(("", 335))):
        home.apply(APP, listen=["127.0.0.1:5353"], firewall={"inside": ["veth*"]}, dns={"servers": [RED]})
        assert home.await_log("a port for redirected DNS is in use")["port"] == 335
        home.router.batch(["link set app down nomaster", "link set app name veth1 up"])
        home.router.batch([f"address add {PROXY}/32 dev veth1", "route add 10.10.0.11 dev veth1"])
        home.app.batch(["neighbour flush dev router"])  # It may know the router by the bridge's MAC address.
        for tcp, (server, answer) in product(BOTH, ((RED, BY_RED), (BLUE, BY_UPSTREAM))):
            assert ask(home.app, "late.good.test", server, tcp=tcp) == answer
            assert ask(home.app, "denied.test", server, tcp=tcp) == "NXDOMAIN"
