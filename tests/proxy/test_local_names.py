"""Names that no stranger can own open their private addresses, and `localhost` always resolves."""

from ipaddress import ip_network
from itertools import pairwise

import dns.rcode
import pytest
from helpers.engine.exchange_world import World
from helpers.router.home import cilium, document, native, outcome

from dnsproxy.cache.answers import Answers
from dnsproxy.kubernetes.agent import reader
from dnsproxy.kubernetes.agent.peers import Groups
from dnsproxy.rules.private_addresses import LOCAL_NETWORKS, name_may_open
from dnsproxy.sources.documents import documents
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.grants import TimedGrant
from dnsproxy.util.yaml.yamldoc import parse
from dnsproxy.wire.addresses import from_text

CLIENT = document("Endpoint", "ci", addresses=["192.0.2.10"])


def opens(world, name, address, *aliases):
    world.ask(name, "AAAA" if ":" in address else "A")
    chain = [f"{each}." for each in (name, *aliases)]
    records = [(alias, 60, "IN", "CNAME", target) for alias, target in pairwise(chain)]
    world.answer_last([*records, (chain[-1], 60, "IN", "AAAA" if ":" in address else "A", address)])
    return bool(world.wanted())


@pytest.mark.parametrize(
    ("entry", "name", "address", "is_open"),
    [
        ("db", "db", "172.18.0.2", True),
        ("db:5432", "db", "fd00::2", True),
        ("nas", "nas", "100.64.0.7", True),
        ("NAS.lan.", "nas.lan", "192.168.1.2", True),
        ("*.home.arpa", "tv.home.arpa", "192.168.1.2", True),
        ("**.internal", "a.b.internal", "10.0.0.2", True),
        ("*", "db", "10.0.0.2", False),
        ("*", "nas.lan", "10.0.0.2", False),
        ("d*", "db", "10.0.0.2", False),
        ("*.*", "nas.lan", "10.0.0.2", False),
        ("nas.*lan", "nas.milan", "10.0.0.2", False),
        ("nas.lan.example.com", "nas.lan.example.com", "10.0.0.2", False),
        ("db", "db", "127.0.0.1", False),
        ("db", "db", "64:ff9b::7f00:1", False),
        ("db.internal", "db.internal", "169.254.1.1", False),
        ("db.internal", "db.internal", "fe80::1", False),
        ({"name": "db", "cidrs": ["10.1.0.0/16"]}, "db", "10.1.0.2", True),
        ({"name": "db", "cidrs": ["10.1.0.0/16"]}, "db", "10.2.0.2", False),
        ({"name": "db", "cidrs": []}, "db", "10.2.0.2", False),
    ],
)
def test_which_entries_open_a_private_address(entry, name, address, is_open):
    assert opens(World(1, CLIENT + native("ci", entry)), name, address) == is_open


@pytest.mark.parametrize("text", ["fd00:ec2::254", "fd20:ce::254", "100.100.100.200"])
def test_only_a_written_range_covers_cloud_metadata(text):
    assert not name_may_open(from_text(text), (), LOCAL_NETWORKS)
    assert name_may_open(from_text(text), (), (ip_network(text),))
    assert name_may_open(from_text(text), (ip_network(text),), LOCAL_NETWORKS)


def test_a_policy_from_the_api_server_gives_a_local_name_no_more_than_any_other():
    (source,) = documents.read(*parse(native("ci", "db.internal", "example.com"), "policy"))
    (statement,), _ = reader.read(source, Groups(), "cluster.local")
    local, public = (grant.cidrs for _, grant in statement.grants)
    assert local == public


def test_a_public_alias_of_a_local_name_opens_nothing():
    assert not opens(World(1, CLIENT + native("ci", "www.example.com")), "www.example.com", "10.0.0.2", "db")


def test_a_file_of_cilium_has_the_same_rule():
    every_query = {"toPorts": [{"ports": [{"port": "53"}], "rules": {"dns": [{"matchPattern": "*"}]}}]}
    policy = cilium("ci", every_query, {"toFQDNs": [{"matchName": "nas.lan"}]})
    assert opens(World(1, CLIENT + policy), "nas.lan", "10.0.0.2")


def test_a_timed_grant_has_the_same_rule():
    for name, is_open in ("nas.lan", True), ("nas.example.com", False):
        _, grant = TimedGrant(1, None, name, None, "root", 60, 0, 60).for_policy()
        assert bool(grant.cidrs) == is_open


def test_a_line_of_a_list_opens_no_private_address():
    texts = [("policy.yaml", CLIENT + native("ci", {"file": "names.lan"}))]
    _, policy = load(texts, read_list=lambda *_: "db\nnas.lan\nweb*.lan\n")
    assert [grant.cidrs for _, grant in policy.statements[0].grants] == [(), (), ()]


@pytest.mark.parametrize("name", ["localhost", "App.LocalHost"])
def test_localhost_is_not_denied_and_opens_nothing(name):
    world = World(1, CLIENT + native("ci", "db"))
    for qtype in "A", "AAAA", "MX":
        world.ask(name, qtype)
    world.ask("notlocalhost")
    world.ask(name, source=from_text("192.0.2.99"))
    assert list(map(outcome, world.replies())) == ["127.0.0.1", "::1", "NOERROR", "NXDOMAIN", "REFUSED"]
    assert not world.log
    assert not world.wanted()
    assert world.counted()["denied"] == 1


def test_localhost_gets_the_loopback_address_only_if_the_server_has_none():
    world = World(1, CLIENT + native("ci", "*.localhost"), answers=Answers(100))
    world.ask("app.localhost")
    world.answer_last([], rcode=dns.rcode.NXDOMAIN)
    world.ask("app.localhost")
    world.answer_last([], rcode=dns.rcode.NXDOMAIN)
    world.ask("other.localhost")
    world.answer_last([("other.localhost.", 60, "IN", "A", "172.18.0.2")])
    assert list(map(outcome, world.replies())) == ["127.0.0.1", "127.0.0.1", "172.18.0.2"]
    assert not world.wanted()


SELECTOR = {"matchLabels": {"app": "ci"}}
FORWARDING_POLICIES = pytest.mark.parametrize(
    "policy",
    [
        "",
        document("EgressPolicy", "ci", endpointSelector=SELECTOR, allow=[], mode="audit"),
        native("ci", "*.localhost", "notlocalhost"),
    ],
    ids=["free", "audited", "allowed"],
)


@FORWARDING_POLICIES
def test_localhost_soon_gets_the_loopback_address_while_the_server_is_silent(policy):
    world = World(1, CLIENT + policy, answers=Answers(100))
    for qtype in "A", "AAAA":
        world.ask("App.localhost", qtype)
    world.ask("notlocalhost")
    world.tick(100.5)
    assert list(map(outcome, world.replies())) == ["127.0.0.1", "::1"]
    assert not world.wanted()


def test_the_short_wait_for_localhost_does_not_count_against_the_server():
    world = World(1, CLIENT)
    world.ask("app.localhost")
    world.tick(100.3)
    assert list(map(outcome, world.replies())) == ["127.0.0.1"]
    assert [server.failures for server in world.servers] == [0]


@FORWARDING_POLICIES
@pytest.mark.parametrize("rcode", [dns.rcode.SERVFAIL, dns.rcode.REFUSED])
def test_localhost_gets_the_loopback_address_if_the_server_fails(policy, rcode):
    world = World(1, CLIENT + policy, answers=Answers(100))
    world.ask("app.localhost")
    world.answer_last([], rcode=rcode)
    assert list(map(outcome, world.replies())) == ["127.0.0.1"]
