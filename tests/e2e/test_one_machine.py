"""Commands for one machine of a network, and for a whole file, with the real daemon and real packets."""

import json
from contextlib import closing
from select import select

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.policies.machine_walk import NAMES, TUNNEL, Machine
from helpers.router.home import document, native
from helpers.router.sites import open_connection
from helpers.router.two_links import TARGETS, two_links

pytestmark = pytest.mark.kernel

A, B, C = NAMES
TV, PC = Machine("tv", 1, 5, "02:00:00:00:00:05"), Machine("pc", 1, 20, "02:00:00:00:00:06")
LAN = "10.1.0.0/24", "fd00:1::/64"
SETS = ["4#inet#mine#allowed4", "6#inet#mine#allowed6"]
OWN_RULES = """
table inet TABLE {
    set IPV4 { type ipv4_addr; }
    set IPV6 { type ipv6_addr; }
    chain mine {
        type filter hook forward priority filter;
        ct state established,related accept
        iifname "x1" ip daddr @IPV4 accept
        iifname "x1" ip6 daddr @IPV6 accept
        iifname "x1" meta l4proto tcp reject with tcp reset
        iifname "x1" drop
    }
}
"""


@pytest.fixture
def router():
    with two_links() as made:
        made.place(TV)
        made.place(PC)
        yield made


def short(*clients, **rules):
    return json.dumps({"clients": clients, **rules})


def use_own_rules(router, table="mine", ipv4="allowed4", ipv6="allowed6"):
    router.amend(firewall={"inside": []})
    rules = OWN_RULES.replace("TABLE", table).replace("IPV4", ipv4).replace("IPV6", ipv6)
    router.router.run("nft", "-f", "-", stdin=rules)


def restrict_network(router, has_own_rules):
    if has_own_rules:
        use_own_rules(router)
    router.edit({"lan.yaml": short(*LAN, allow=[A], **({"set": SETS} if has_own_rules else {}))})


def who_gets(router, name, versions=(4, 6)):
    """Return the machines that can resolve a name and connect to it, which must be so in each IP version."""
    found = [[each.name for each in (TV, PC) if router.resolves(each, version, name)] for version in versions]
    assert found[0] == found[-1]
    return found[0]


def is_cut(client, server):
    try:
        client.send(b"x")
        readable, _, _ = select([client, server], [], [], PATIENCE)
        readable[0].recv(1)
    except ConnectionError:
        return True
    return False


def passes(client, server):
    client.send(b"x")
    return server.recv(1) == b"x"


@pytest.mark.parametrize(
    ("typed", "has_own_rules"), [(TV.address(), True), (TV.address(6), False), (TV.mac, False)]
)
def test_a_grant_is_for_one_machine_in_both_versions_and_its_end_cuts_nothing_else(
    router, typed, has_own_rules
):
    restrict_network(router, has_own_rules)
    assert who_gets(router, A) == ["tv", "pc"]
    router.closes_connections = False
    router.listener.settimeout(PATIENCE)

    def connect(name):
        client = open_connection(router.namespace_of(TV), TARGETS[name][4])
        while (accepted := router.listener.accept())[1][1] != client.getsockname()[1]:
            accepted[0].close()
        accepted[0].settimeout(PATIENCE)
        return client, accepted[0]

    lasting = connect(A)
    assert f"{B} for 10.1.0.5" in router.run("allow", B, "-e", typed)
    assert who_gets(router, B) == ["tv"]
    assert router.connects(PC, 4, B) == has_own_rules  # Those rules have one set for both.
    router.restart()
    assert router.connects(TV, 6, B)
    assert who_gets(router, B) == ["tv"]
    granted = connect(B)

    with closing(lasting[0]), closing(lasting[1]), closing(granted[0]), closing(granted[1]):
        router.run("grants", "revoke", "1")
        assert router.endpoints() == {"default/host", "default/lan"}
        assert who_gets(router, B) == []
        assert passes(*lasting)
        wait_for(lambda: is_cut(*granted), "the end of the granted connection")
        assert passes(*lasting)
    assert router.is_enforcing()


@pytest.mark.parametrize("has_own_rules", [False, True])
def test_one_machine_of_a_restricted_network_is_audited_and_learned(router, has_own_rules):
    restrict_network(router, has_own_rules)
    assert who_gets(router, C) == []
    assert "Run `dnsproxy audit 10.1.0.5" in router.run("learn", TV.address())

    output = router.run("audit", TV.address())
    assert ("let default/lan connect there too" in output) == has_own_rules
    assert who_gets(router, B) == ["tv"]
    assert router.is_enforcing()
    router.run("grants", "revoke", "1")
    assert who_gets(router, B) == []
    wait_for(lambda: not router.connects(TV, 4, B), "the end of the audit in the kernel")

    router.restart()
    assert "is in effect" in router.run("learn", TV.address(), "--apply")
    assert (who_gets(router, A), who_gets(router, B), who_gets(router, C)) == (["tv", "pc"], ["tv"], [])
    assert f"allow {C}:443/TCP -e 10.1.0.20 --save" in router.run("why", f"{C}:443", "-e", PC.address())
    assert "saved:" in router.run("allow", C, "-e", PC.mac, "--save")
    assert who_gets(router, C) == ["pc"]
    assert router.is_enforcing()


def test_the_audit_of_a_network_reaches_a_machine_with_a_saved_name_and_says_where_its_record_is(router):
    restrict_network(router, has_own_rules=False)
    assert who_gets(router, A) == ["tv", "pc"]
    assert "it is saved for the address 10.1.0.5" in router.run("allow", B, "-e", TV.mac, "--save")
    assert "itself refuses nothing" in next(router.policies.glob("allowed_*")).read_text()
    assert "Run `dnsproxy audit 10.1.0.5" in router.run("learn", TV.address())
    assert "10.1.0.5 has a record of its own: run `dnsproxy learn 10.1.0.5" in router.run("audit", "lan")
    assert who_gets(router, C) == ["tv", "pc"]
    assert C in router.run("learn", TV.address())
    assert "-e 10.1.0.20 --save" in router.run("why", "--files", "other.test", "-e", PC.address())


def test_one_machine_of_an_audited_network_is_learned(router):
    router.edit({"lan.yaml": short(*LAN, mode="audit", allow=[])})
    assert router.resolves(PC, 4, C)
    router.run("audit", TV.address())
    assert router.resolves(TV, 4, A)
    assert "is in effect" in router.run("learn", TV.address(), "--apply")
    router.run("grants", "revoke", "1")
    assert (who_gets(router, A), who_gets(router, C)) == (["tv", "pc"], ["pc"])


def test_check_and_learn_name_the_file_that_overrides_an_audit(router):
    router.edit({"lan.yaml": short(*LAN, allow=[A]), "tv.yaml": short(TV.address(), mode="audit", allow=[])})
    for command in ["check"], ["learn", "tv"], ["learn", TV.address()]:
        output = router.run(*command)
        assert "lan.yaml restricts default/tv" in output
        assert "run `dnsproxy audit default/tv" in output
    router.run("audit", "default/tv")
    assert who_gets(router, B) == ["tv"]
    assert "is in effect" in router.run("learn", "tv", "--apply")
    router.run("grants", "revoke", "1")
    assert (who_gets(router, B), who_gets(router, C)) == (["tv"], [])


def test_a_machine_that_cannot_part_gets_nothing(router):
    router.edit({"both.yaml": document("Endpoint", "both", macs=[TV.mac, PC.mac]) + native("both", A)})
    assert who_gets(router, A) == ["tv", "pc"]
    for command in ["allow", B, "-e", TV.mac], ["allow", B, "--save", "-e", TV.mac], ["audit", TV.address()]:
        assert "cannot be told apart from the other clients of default/both" in router.run(*command)
    assert who_gets(router, B) == []


@pytest.mark.parametrize("unread", [{}, {"set": SETS}], ids=["no other set", "a set that no rule reads"])
def test_rules_that_read_only_the_sets_of_an_endpoint_keep_its_machines_together(router, unread):
    declarations = "set allowed4 { type ipv4_addr; }; set allowed6 { type ipv6_addr; };"
    router.router.run("nft", f"table inet mine {{ {declarations} }}")
    use_own_rules(router, "dnsproxy", "ep.default.lan.addr4", "ep.default.lan.addr6")
    router.edit({"lan.yaml": short(*LAN, allow=[A], **unread)})
    for command in ["allow", B, "-e"], ["allow", B, "--save", "-e"], ["audit"]:
        assert "your rules read only the sets `ep.*`" in router.run(*command, TV.address())
    assert (who_gets(router, A), who_gets(router, B)) == (["tv", "pc"], [])
    assert f"dnsproxy allow {B}:443 -e default/lan" in router.run("why", B, "-e", TV.address())


def test_a_grant_says_so_if_it_holds_in_only_one_version(router):
    router.place(peer := Machine("peer", TUNNEL, 2, None))
    router.edit({"vpn.yaml": short("10.3.0.0/24", "fd00:3::/64", allow=[A])})
    assert "it does not hold for IPv6" in router.run("allow", B, "-e", peer.address())
    assert (router.resolves(peer, 4, B), router.resolves(peer, 6, B)) == (True, False)


@pytest.mark.parametrize("options", [[], ["--save"]])
def test_a_name_for_a_file_reaches_all_its_restricted_machines_and_an_audit_does_not(router, options):
    runners, gpu = short(TV.address(), PC.address(), "host", allow=[A]), short(PC.address(), allow=[A])
    router.edit({"runners.yaml": runners, "gpu.yaml": gpu})
    output = router.run("allow", B, "-e", "runners", *options)
    assert "it holds for 10.1.0.20 (default/gpu), 10.1.0.5 (default/runners)" in output
    assert "it leaves out default/host" in output
    router.restart()
    assert who_gets(router, B, versions=[4]) == ["tv", "pc"]
    assert not router.resolves("host", 4, B)
    for command in ["audit", "runners"], ["allow", "*", "-e", "runners"]:
        assert "it leaves out default/host, 10.1.0.20 (default/gpu)" in router.run(*command)
        assert who_gets(router, C, versions=[4]) == ["tv"]


def test_a_name_that_is_saved_for_a_block_list_restricts_nobody(router):
    router.edit({"ads.yaml": short(*LAN, deny=["ads.test"]), "tv.yaml": short(TV.address(), allow=[A])})
    output = router.run("allow", B, "-e", "ads", "--save")
    assert ("saved:" in output, "only once they are restricted: default/ads" in output) == (True, True)
    assert "AUDITING" not in router.run("status")
    assert (who_gets(router, B), who_gets(router, C)) == (["tv", "pc"], ["pc"])
