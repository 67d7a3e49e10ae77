"""Each block of nftables in the manual, beside a firewall of the user's whose chains drop by default."""

import re
import socket
from functools import partial

import pytest
from helpers.guides.sets_guide import (
    ADMIT,
    ADMIT_QUERIES,
    CONTAINER,
    GUIDE,
    HOST_CHAINS,
    NETWORK,
    NETWORK_CHAIN,
    VPN,
    block,
    blocks,
)
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.home import connects
from helpers.router.shipped_rules import CONFIG, DENIED, DENIED6, FILE, KEPT

from dnsproxy.firewall import rule_lines

pytestmark = pytest.mark.kernel

# This is Debian's /etc/nftables.conf, as an admin fills it in for a router.
DEBIAN = """\
flush ruleset
table inet filter {
	chain input {
		type filter hook input priority filter; policy drop;
		ct state established,related accept
		iifname { "lo", "client" } accept
		meta l4proto ipv6-icmp accept
	}
	chain forward {
		type filter hook forward priority filter; policy drop;
		ct state established,related accept
		iifname "client" accept
	}
	chain output {
		type filter hook output priority filter; policy drop;
		ct state new,established,related accept
		meta l4proto ipv6-icmp accept
	}
}
"""
HOST, CLIENT = ("192.0.2.1", "2001:db8:53::1"), ("10.1.0.5", "fd00:1::5")
KEPT6 = "2001:db8:1::1"
IP_FREEBIND = 15
# A dropped packet gets no answer, so these chains count it behind all others.
PROBE = """\
add table inet probe; delete table inet probe
table inet probe {
	chain prerouting { type filter hook prerouting priority 500; tcp dport 22 counter; }
	chain input { type filter hook input priority 500; tcp dport 22 counter; }
	chain forward { type filter hook forward priority 500; tcp dport 22 counter; }
}
"""
SETS = block("The sets", "nft")
ACCEPTS = block("If your chains refuse the rest already", "nft")
TWINS, ACCEPTS_OF_TWINS = blocks("Enforce ports", "nft")
FOR_NETWORK = block(NETWORK, "nft").replace("lan0", "client")


def printed_by_init():
    (sets,) = rule_lines.by_table(["4#inet#filter#allowed4", "6#inet#filter#allowed6"]).values()
    return ["\n".join(lines) for lines in rule_lines.for_table(sets, 53).values()]


def in_table(lines):
    return f"table inet filter {{\n{lines}\n}}\n"


def in_chain(name, lines, sender=""):
    return "".join(f"add rule inet filter {name} {sender} {line}\n" for line in lines.splitlines())


FOR_TABLE, FOR_DNS = printed_by_init()
OWN_TABLE = in_table(f"{FOR_TABLE}\n{HOST_CHAINS}")
OWN_NETWORK = OWN_TABLE + in_table(NETWORK_CHAIN.replace("lan0", "client"))
ALL_ACCEPTS = ACCEPTS + ACCEPTS_OF_TWINS
# These are added to a chain of the user's, as the text around them says. All others leave those chains alone.
FOR_CHAINS = {
    "accepts for the host": in_table(SETS + TWINS) + in_chain("output", f"{ALL_ACCEPTS}{FOR_DNS}"),
    "the network's queries": in_chain("input", ADMIT_QUERIES.replace("lan0", "client")),
    "accepts for a network": in_table(SETS + TWINS) + in_chain("forward", ALL_ACCEPTS, 'iifname "client"'),
}
PASTED = {
    "a host in an own table": OWN_TABLE,
    "a network in an own table": OWN_NETWORK,
    "a network in our file": FILE + FOR_NETWORK,
    "containers": block(CONTAINER, "nft").replace("jobs0", "client"),
    "a VPN": block(VPN, "nft"),
    "logins": block(ADMIT, "nft"),
    "example.nft": (CONFIG / "nftables/example.nft").read_text(),
}


@pytest.fixture(scope="module")
def site():
    with sites.site() as made, made.serve():
        yield made


def load(site, rules, in_sets):
    site.router.run("nft", "-f", "-", stdin=rules)
    listing = site.router.run("nft", "list ruleset").stdout
    for table, body in re.findall(r"(?ms)^table (inet \S+) \{(.*?)^\}", listing):
        for name, version in re.findall(r"set (\S+) \{\s*type ipv(.)_addr\n", body):
            addresses = ", ".join(each for each in in_sets if (":" in each) == (version == "6"))
            site.router.run("nft", f"add element {table} {name} {{ {addresses} }}")


def reached_from_outside(site):
    """Return the addresses inside to which the router lets a first packet from the uplink pass."""

    def has_counted(chain):
        return "packets 0 " not in site.router.run("nft", f"list chain inet probe {chain}").stdout

    reached = []
    for address in *HOST, *CLIENT:
        site.router.run("nft", "-f", "-", stdin=PROBE)
        family, sender = (socket.AF_INET6, KEPT6) if ":" in address else (socket.AF_INET, KEPT)
        with site.world.call(partial(socket.socket, family)) as caller:
            caller.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)
            caller.bind((sender, 0))
            caller.setblocking(False)
            caller.connect_ex((address, 22))
            wait_for(partial(has_counted, "prerouting"), "the packet")
        if has_counted("input") or has_counted("forward"):
            reached.append(address)
    return reached


def test_each_block_of_the_manual_is_tried_here():
    tried = "".join([*PASTED.values(), *FOR_CHAINS.values()])
    for page in [*GUIDE.parent.rglob("*.md"), GUIDE.parents[1] / "README.md"]:
        for text in re.findall("(?s)```nft\n(.*?)```", page.read_text()):
            for line in text.replace("lan0", "client").splitlines():
                assert line.partition("#")[0].strip() in tried, page


def test_the_guide_explains_the_lines_that_init_prints(site):
    def as_loaded(lines):
        site.router.run("nft", "-f", "-", stdin=f"flush ruleset\n{in_table(lines)}")
        return site.router.run("nft", "list ruleset").stdout

    assert as_loaded(SETS) == as_loaded(FOR_TABLE)


def test_the_probes_see_the_hole_that_a_chain_without_our_prefix_opens(site):
    load(site, DEBIAN + OWN_NETWORK.replace("dnsproxy_forward", "forward"), [KEPT, KEPT6])
    assert reached_from_outside(site) == list(CLIENT)


@pytest.mark.parametrize("name", [*PASTED, *FOR_CHAINS])
def test_nothing_opens_from_outside(site, name):
    site.router.run("nft", "-f", "-", stdin=DEBIAN)
    own_chains = re.findall(r"(?s)\tchain .*?\n\t}", site.router.run("nft", "list ruleset").stdout)

    # This is the worst case: the sets have the sender, and allowed names also lead to the machines inside.
    load(site, DEBIAN + (PASTED | FOR_CHAINS)[name], [KEPT, KEPT6, *HOST, *CLIENT])

    assert reached_from_outside(site) == []
    listing = site.router.run("nft", "list table inet filter").stdout
    assert name in FOR_CHAINS or all(chain in listing for chain in own_chains)


@pytest.mark.parametrize("rules", [OWN_NETWORK, FILE + FOR_NETWORK], ids=["own table", "our file"])
def test_the_host_and_its_network_reach_only_the_sets(site, rules):
    load(site, DEBIAN + rules, [KEPT, KEPT6])
    for machine in site.router, site.client:
        assert [connects(machine, each) for each in (KEPT, KEPT6, DENIED, DENIED6)] == [
            True,
            True,
            False,
            False,
        ]


def test_a_chain_that_drops_the_rest_needs_only_the_lines_for_dns_and_the_jump(site):
    by_name = HOST_CHAINS.partition("chain dnsproxy_output")[0]
    strict = DEBIAN.replace("ct state new,established", "ct state established")
    own_rules = in_chain("output", f"{FOR_DNS}\njump dnsproxy_by_name")
    load(site, strict + in_table(f"{FOR_TABLE}\n{by_name}") + own_rules, [KEPT, KEPT6])
    with site.router.call(lambda: socket.create_server(("127.0.0.1", 53))):
        assert connects(site.router, DENIED, 53), "the query is redirected to the proxy"
    assert [connects(site.router, each) for each in (KEPT, DENIED)] == [True, False]


def test_a_host_and_a_network_take_few_lines():
    assert len(OWN_NETWORK.splitlines()) <= 45
