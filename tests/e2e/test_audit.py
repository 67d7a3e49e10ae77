"""Audit mode changes no answer, and `learn` makes up for what enforcing changes.

Each job runs without the proxy, in audit mode, and under its learned policy.
"""

import socket

import dns.rcode
import dns.tsig
import dns.update
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.home import (
    BY_RED,
    BY_UPSTREAM,
    PROXY,
    RED,
    SPARE,
    ask,
    connects,
    document,
    exchange,
    native,
    running,
)
from helpers.router.home import home as make_home
from helpers.router.sites import NSD

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

ALL_ALLOWED = "Everything that was seen would be allowed now."
OWN_LAN = "10.10.0.2"  # an address of the router
ZONE = f"""$ORIGIN zone.example.
@ 300 SOA ns1 admin 1 300 300 300 300
@ 300 NS ns1
ns1 300 A {SPARE}
www 300 A 203.0.113.9
"""
OUTSIDE = "93.184.216.53"  # a public address of the zone's server
SECRET = "c2VjcmV0IG9mIHRoZSB0ZXN0cw=="
CHALLENGE = "_acme-challenge.zone.example"


def audit(*allow, **more):
    selector = {"matchLabels": {"app": "app"}}
    return document("EgressPolicy", "app", endpointSelector=selector, mode="audit", allow=list(allow), **more)


class ZoneServer:
    """NSD at SPARE, which lets everybody transfer its zone."""

    def __init__(self, home):
        self._home, self._directory = home, home.directory / "nsd"
        self._directory.mkdir()
        self._file = self._directory / "zone"
        self._file.write_text(ZONE)
        zones = f'zone:\n  name: zone.example\n  zonefile: "{self._file}"\n  provide-xfr: 0.0.0.0/0 NOKEY\n'
        zones += "  provide-xfr: 0.0.0.0/0 key\n"
        zones += f'key:\n  name: key\n  algorithm: hmac-sha256\n  secret: "{SECRET}"'
        addresses = f"  ip-address: {SPARE}\n  ip-address: {OUTSIDE}"
        home.world.batch([f"address add {OUTSIDE}/32 dev lo"])
        config = self._directory / "nsd.conf"
        config.write_text(NSD.format(directory=self._directory, zones=zones, addresses=addresses, nsid="ns1"))
        self._process = home.world.popen("nsd", "-d", "-c", str(config))
        home.await_server(SPARE, "zone.example")
        self._tokens = 0

    def publish_token(self):
        self._tokens += 1
        token = f'"token-{self._tokens}"'
        self._file.write_text(f"{ZONE}_acme-challenge 300 TXT {token}\n")
        self._home.world.run("kill", "-HUP", (self._directory / "nsd.pid").read_text().strip())
        wait_for(lambda: dig(self._home.world, SPARE, CHALLENGE, "TXT") == token, "the new zone")
        return token


def dig(machine, server, *question):
    return machine.run("dig", f"@{server}", "+short", "+tries=1", "+time=10", *question).stdout.strip()


@pytest.fixture
def home():
    """The upstream server has the router's address for two public names, and the address of ns1."""
    with make_home() as made:
        records = [f"--host-record={name}.home.example,{OWN_LAN}" for name in ("photos", "music")]
        records += [f"--host-record=ns1.zone.example,{SPARE}", f"--address=/#/{BY_UPSTREAM}", "--local=/#/"]
        made.resolver = "198.51.100.55"
        made.world.batch([f"address add {made.resolver}/32 dev lo"])
        options = "-kqRhz", "--log-facility=-", "--pid-file", "--user=root", "--conf-file=/dev/null"
        made._serve(made.world, made.resolver, "dnsmasq", *options, "-T300", f"-a{made.resolver}", *records)
        yield made


def start(home, policy, **settings):
    home.apply(policy, **{"upstream": {"servers": [home.resolver]}} | settings)
    home.await_refusal_log()


def await_connections(home, count):
    def recorded():
        rows = home.admin("GET", "/v1/seen?endpoint=app")
        return sum(row["type"] == "connection" for row in rows) >= count

    wait_for(recorded, "the record of the connections")


def learn(home, *options):
    return home.dnsproxy("learn", "app", *options, "--config", home.config).stdout


def why(home, target):
    return home.dnsproxy("why", target, "-e", "app", "--config", home.config, check=False).stdout


def test_public_names_with_the_routers_own_address(home):
    def job():
        photos, music = (dig(home.app, home.resolver, f"{name}.home.example") for name in ("photos", "music"))
        return photos, music, connects(home.app, OWN_LAN, 8443)

    with home.router.call(lambda: socket.create_server((OWN_LAN, 8443))):
        assert job() == (OWN_LAN, OWN_LAN, True)
        start(home, audit())
        assert job() == (OWN_LAN, OWN_LAN, True)
        assert dig(home.app, PROXY, "photos.home.example") == OWN_LAN
        await_connections(home, 1)
        said = learn(home, "--apply")
        assert ALL_ALLOWED in said
        assert "is over, even if another of its policies has `mode: audit`" in said
        assert job() == (OWN_LAN, OWN_LAN, True)
        assert not connects(home.app, BY_UPSTREAM)
        assert dig(home.guest, PROXY, "photos.home.example") == OWN_LAN


@pytest.mark.parametrize("allowed", [(), ("photos.home.example:443",)], ids=["new", "allowed already"])
def test_an_address_that_is_only_looked_up_stays_in_the_answer_and_stays_closed(home, allowed):
    start(home, audit(*allowed))
    assert dig(home.app, PROXY, "photos.home.example") == OWN_LAN
    assert "nothing here blocks" in why(home, "photos.home.example")
    home.stop()
    home.start()
    said = learn(home, "--apply")
    assert f'{{name: "photos.home.example", ports: [], cidrs: ["{OWN_LAN}"]}}' in said
    assert (ALL_ALLOWED if allowed else "no port is allowed") in said
    assert dig(home.app, PROXY, "photos.home.example") == OWN_LAN
    assert ask(home.app, "music.home.example", PROXY) == "NXDOMAIN"
    with home.router.call(lambda: socket.create_server((OWN_LAN, 443))):
        assert not connects(home.app, OWN_LAN)


def test_a_dns_01_record_is_checked_at_the_zones_own_server(home):
    zone = ZoneServer(home)

    def job():
        server = dig(home.app, home.resolver, "ns1.zone.example")
        for transport in "+notcp", "+tcp", "+notcp":  # No cache may hide a new token.
            token = zone.publish_token()
            assert dig(home.app, server, transport, "+norecurse", CHALLENGE, "TXT") == token
        assert "flags: qr aa" in home.app.run("dig", f"@{server}", CHALLENGE, "TXT").stdout

    job()
    start(home, audit())
    job()
    said = learn(home, "--apply")
    assert '{name: "ns1.zone.example", ports: [53], cidrs' in said
    assert ALL_ALLOWED in said
    job()
    assert ask(home.app, "www.zone.example", SPARE) == "NXDOMAIN"


NS1 = {"name": "ns1.zone.example", "ports": [53], "cidrs": [SPARE]}


def test_a_server_that_is_allowed_by_name_gets_allowed_queries_and_opens_nothing(home):
    ZoneServer(home)
    start(home, native("app", NS1, "www.zone.example:443") + native("guest", "www.zone.example:443"))
    for _ in range(3):  # from the server, from the cache, and as a ready reply
        assert ask(home.app, "www.zone.example", SPARE) == BY_UPSTREAM, "no lookup has led there yet"
    assert ask(home.app, "ns1.zone.example", PROXY) == SPARE
    for tcp in False, True:
        assert ask(home.app, "www.zone.example", SPARE, tcp=tcp) == "203.0.113.9"
        assert ask(home.app, "other.zone.example", SPARE, tcp=tcp) == "NXDOMAIN"
        assert ask(home.app, "www.zone.example", RED, tcp=tcp) == BY_UPSTREAM
        assert ask(home.guest, "www.zone.example", SPARE, tcp=tcp) == BY_UPSTREAM
    assert [connects(home.app, address) for address in (BY_UPSTREAM, "203.0.113.9")] == [True, False]
    assert "SOA" not in home.app.run("dig", f"@{SPARE}", "zone.example", "AXFR").stdout
    assert "those answers open no address" in why(home, f"{SPARE}:53")

    for _ in range(2):  # the lease, then its zombie
        home.admin("DELETE", "/v1/lookups?matchpattern=ns1.zone.example&connections=true")
    assert ask(home.app, "www.zone.example", SPARE) == BY_UPSTREAM


@pytest.mark.parametrize(
    ("entry", "deny"),
    [
        (NS1, [f"{SPARE}:53"]),
        (NS1 | {"ports": ["50-60"]}, []),
        ({"name": "ns1.zone.example", "cidrs": [SPARE]}, []),
        ({"pattern": "*.zone.example", "ports": [53], "cidrs": [SPARE]}, []),
    ],
    ids=["deny", "a range", "every port", "a pattern"],
)
def test_no_other_entry_keeps_a_server(home, entry, deny):
    ZoneServer(home)
    selector = {"matchLabels": {"app": "app"}}
    allow = [entry, "www.zone.example:443"]
    start(
        home,
        document("EgressPolicy", "app", endpointSelector=selector, allow=allow, deny=deny),
    )
    assert ask(home.app, "ns1.zone.example", PROXY) == SPARE
    assert ask(home.app, "www.zone.example", SPARE) == BY_UPSTREAM


def test_the_budget_counts_at_a_server_that_is_allowed_by_name(home):
    ZoneServer(home)
    start(home, native("app", NS1, "*.zone.example:443"), dns={"budget": 1024})
    assert ask(home.app, "ns1.zone.example", PROXY) == SPARE
    codes = [ask(home.app, f"{'x' * 50}{number}.zone.example", SPARE) for number in range(40)]
    assert (codes[0], codes[-1]) == ("NXDOMAIN", "SERVFAIL")


def test_a_resolver_of_the_clients_choice_answers_and_learn_says_that_it_will_not(home):
    start(home, audit("allowed.good.test:443") + native("guest", "*.good.test:443"))
    for name in "www.good.test", "allowed.good.test":
        assert ask(home.app, name, RED) == BY_RED
        assert ask(home.guest, name, RED) == BY_UPSTREAM
    assert connects(home.app, BY_RED, 443)
    assert not connects(home.guest, BY_RED)
    blocks = home.router.run("nft", "list", "table", "inet", "dnsproxy").stdout.split("\n\n")
    (note,) = (block for block in blocks if BY_RED in block)
    assert "set dnsproxy/audited-flows4 " in note  # That set opens nothing.
    assert "while it is in audit mode" in why(home, f"{RED}:53")
    start(home, audit("allowed.good.test:443", "www.good.test:443"))  # so that no host lacks a port
    said = learn(home)
    assert f"DNS servers that you have not named: {RED}." in said
    assert ALL_ALLOWED not in said

    start(home, audit("allowed.good.test:443", "www.good.test:443"), dns={"servers": [RED]})
    assert ALL_ALLOWED in learn(home)


def test_the_names_of_a_chosen_resolver_are_learned_with_their_ports(home):
    start(home, audit())
    assert connects(home.app, ask(home.app, "www.good.test", RED))
    await_connections(home, 1)
    assert '"www.good.test:443/TCP"' in learn(home, "--apply")
    assert not connects(home.app, BY_RED)
    assert connects(home.app, ask(home.app, "www.good.test", RED))


def transfers(home, server, *options):
    return "203.0.113.9" in home.app.run("dig", f"@{server}", *options, "zone.example", "AXFR").stdout


def test_transfers_and_updates_pass_and_are_learned(home):
    ZoneServer(home)

    def job():
        update = exchange(home.app, dns.update.Update("zone.example"), OUTSIDE)
        return (
            transfers(home, OUTSIDE),
            transfers(home, SPARE, "-y", f"hmac-sha256:key:{SECRET}"),
            update.flags,
        )

    expected = job()
    assert expected[:2] == (True, True)
    start(home, audit())
    assert job() == expected
    assert ALL_ALLOWED in learn(home, "--apply")
    assert job() == expected


def test_a_server_nearby_gets_no_unsigned_transfer_from_this_hosts_address(home):
    ZoneServer(home)
    start(home, audit())
    assert not transfers(home, SPARE)
    assert f"{SPARE}:53/TCP" in learn(home, "--apply")
    assert transfers(home, SPARE)


def test_a_server_at_this_hosts_public_address_gets_only_signed_updates(home):
    own = "93.184.216.54"
    home.router.batch([f"address add {own}/32 dev lo"])
    unsigned = dns.update.Update("zone.example")
    signed = dns.update.Update("zone.example", keyring=dns.tsig.Key("key", SECRET))
    with (
        home.router.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as server,
        home.app.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as client,
    ):
        server.bind((own, 53))
        server.settimeout(PATIENCE)
        start(home, audit())
        assert exchange(home.app, unsigned, own).rcode() != dns.rcode.NOERROR
        wire = signed.to_wire()
        client.sendto(wire, (own, 53))
        assert server.recv(512)[2:] == wire[2:], "the signed update is the first to arrive"


def test_why_proposes_both_protocols_for_a_server(home):
    ZoneServer(home)
    start(home, native("app", "www.zone.example:443"))
    said = why(home, "ns1.zone.example:53")
    assert '"ns1.zone.example:53"' in said
    assert "dnsproxy allow ns1.zone.example:53 " in said


def test_doctor_sees_that_the_queries_of_an_audited_client_come_to_the_proxy(home):
    start(home, audit())
    said = home.dnsproxy("doctor", "--pid", str(home.app.pid), "--config", home.config, check=False).stdout
    assert "is answered by this proxy when it asks" in said, said
    assert "can bypass" not in said
    assert home.admin("GET", "/v1/seen/answers") == []


def test_a_resolver_can_ask_many_servers(home):
    servers = [f"203.0.113.{number}" for number in range(100, 140)]
    home.world.batch([f"address add {server}/32 dev lo" for server in servers])
    with running(home.dnsmasq(home.world, *servers, answer=BY_RED)):
        start(home, audit())
        assert {ask(home.app, "www.good.test", server) for server in servers} == {BY_RED}


def test_beside_an_enforced_block_list_audit_mode_uses_the_upstream_servers(home):
    start(home, audit() + document("EgressPolicy", "block", endpointSelector={}, deny=["ads.test"]))
    assert ask(home.app, "www.good.test", RED) == BY_UPSTREAM
    assert dig(home.app, PROXY, "photos.home.example") == OWN_LAN
    assert f'{{name: "photos.home.example", ports: [], cidrs: ["{OWN_LAN}"]}}' in learn(home, "--apply")
    assert dig(home.app, PROXY, "photos.home.example") == OWN_LAN


def test_a_record_is_updated_and_checked_at_the_same_server(home):
    zone = ZoneServer(home)

    def job():
        server = dig(home.app, home.resolver, "ns1.zone.example")
        exchange(home.app, dns.update.Update("zone.example"), server)
        for _ in range(2):  # The opened server's answers must not come from a cache either.
            token = zone.publish_token()
            assert [dig(home.app, server, CHALLENGE, "TXT") for _ in range(3)] == [token] * 3

    start(home, audit())
    job()
    said = learn(home, "--apply")
    assert ALL_ALLOWED in said
    job()
    assert "as for an update or a zone transfer" in said


def test_why_explains_a_refused_update_and_a_refused_transfer(home):
    ZoneServer(home)
    start(home, native("app", NS1, "zone.example:443"))

    def last_refusal():
        return home.dnsproxy("why", "app", "--config", home.config, check=False).stdout

    assert ask(home.app, "ns1.zone.example", PROXY) == SPARE
    assert "those answers open no address" in why(home, "ns1.zone.example:53")
    exchange(home.app, dns.update.Update("zone.example"), SPARE)
    assert f'- "{SPARE}:53"   # under `allow`' in last_refusal()
    assert "SOA" not in home.app.run("dig", f"@{SPARE}", "zone.example", "AXFR").stdout
    assert "asked for a transfer of the zone zone.example" in last_refusal()
    assert "transfer" not in why(home, "zone.example:443").splitlines()[0]

    start(home, native("app", NS1, "zone.example:443", f"{SPARE}:53"))
    assert "SOA" in home.app.run("dig", f"@{SPARE}", "zone.example", "AXFR").stdout
    assert "may send every DNS message" in why(home, f"{SPARE}:53")


def test_why_proposes_no_port_for_the_root_and_shows_none_for_an_entry_without_ports(home):
    start(home, native("app", {"name": "photos.home.example", "ports": [], "cidrs": [OWN_LAN]}))
    assert "photos.home.example opens no port" in why(home, "photos.home.example:443")
    dig(home.app, PROXY, ".", "NS")
    said = home.dnsproxy("why", "app", "--config", home.config, check=False).stdout
    assert '- {name: ".", ports: []}' in said
    assert "refused  ., once" in said
