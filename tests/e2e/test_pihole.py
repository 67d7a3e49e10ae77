"""A home with a Pi-hole, which dnsmasq plays. test_dyndns_days.py has its expired answers."""

import pytest
from helpers.commands import program
from helpers.guides.sets_guide import VPN, block, blocks
from helpers.patience import wait_for
from helpers.router import pihole
from helpers.router.home import BY_BLUE, BY_RED, BY_UPSTREAM, PIHOLE, PROXY, RED, ask, connects, native
from helpers.router.home import home as make_home

pytestmark = pytest.mark.kernel

PIHOLE6, PROXY6 = "fd10::53", "fd10::1"
FRITZ = "192.168.178.1"  # the router towards the internet


@pytest.fixture
def home():
    with make_home() as made:
        yield made


def start_pihole(home, *options):
    home.dnsmasq(home.pihole, PIHOLE, PIHOLE6, forward=RED, user="nobody", more=(*pihole.HABITS, *options))


# --- blocked names

NAMES = native("app", "*.good.test:443", "*.example.com:443")
FOR_ZERO = {"name": pihole.BLOCKED, "ports": ["443"], "cidrs": ["0.0.0.0/32", "::/128"]}
POLICIES = {
    "allowed": NAMES,
    "audited": NAMES + "  mode: audit\n",
    "unrestricted": native("guest"),
    "with cidrs": native("app", FOR_ZERO, "*.example.com:443"),
}
stripping_or_not = pytest.mark.parametrize("strips", [False, True])


def apply(home, policy, *, strips):
    """Start the proxy anew, so that it knows no answer from before."""
    if home.proxy:
        home.stop()
    home.configure(policy, upstream={"servers": [PIHOLE]}, state={"directory": None})
    home.amend(policy={"strip_private": strips})
    home.start()


def why(home, name):
    done = home.dnsproxy("why", name, "-e", "app", "--config", home.config, check=False)
    return done.returncode, " ".join(done.stdout.split())


@stripping_or_not
def test_why_says_that_the_pihole_blocks_a_name(home, strips):
    start_pihole(home, "--address=/ads.example.com/#")
    for kind, policy in POLICIES.items():
        apply(home, policy, strips=strips)
        # Both names have the same address, and the cache has both answers before the question.
        for name in pihole.BLOCKED, "ads.example.com":
            ask(home.app, name, PROXY)
        for name in pihole.BLOCKED, "ads.example.com":
            code, said = why(home, name)
            assert f"the upstream server blocks {name}" in said, kind
            assert (code, PIHOLE in said) == (1, True), kind
            assert [word for word in ("cidrs", "may connect", "unfiltered") if word in said] == [], kind


@stripping_or_not
def test_a_name_with_another_address_is_not_called_blocked(home, strips):
    records = "six.example.com,0.0.0.0,2606:2800::7", "nas.example.com,0.0.0.0", "nas.example.com,10.7.0.7"
    start_pihole(home, *(f"--host-record={record}" for record in records))
    for kind in "unrestricted", "audited", "allowed":
        apply(home, POLICIES[kind], strips=strips)
        for name in "six.example.com", "nas.example.com":
            assert "upstream server blocks" not in why(home, name)[1], kind
    assert 'cidrs: ["10.7.0.7"]' in why(home, "nas.example.com")[1]


# --- `init host` on the Pi-hole's machine


def test_init_host_says_that_the_policy_would_apply_to_the_whole_house(home, tmp_path):
    def init_host(folder):
        done = program.run("init", "host", "--root", tmp_path / folder, namespace=home.pihole.pid)
        assert done.returncode == 0, done.stderr
        return " ".join(done.stdout.split())

    assert "resolver_users" not in init_host("without")
    start_pihole(home)
    assert 'To leave them unfiltered, set firewall.resolver_users to ["nobody"]' in init_host("with")


# --- a second server


def test_the_answer_of_a_private_second_server_is_replaced_when_the_pihole_is_back(home):
    home.world.batch([f"address add {FRITZ}/32 dev lo"])
    home.dnsmasq(home.world, FRITZ, answer=BY_BLUE)
    home.configure(NAMES, upstream={"servers": [PIHOLE, FRITZ]})
    start_pihole(home, f"--host-record=nas.good.test,{BY_RED}")
    home.start(patch="import dnsproxy.proxy.upstream.substitutes as substitutes; substitutes.FRESH_FOR = 1")
    dropping = "chain input { type filter hook input priority 0; udp dport 53 drop; }"
    home.pihole.run("nft", f"table inet loss {{ {dropping}; }}")
    assert ask(home.app, "nas.good.test", PROXY) == BY_BLUE
    home.pihole.run("nft", "delete table inet loss")
    wait_for(lambda: ask(home.app, "nas.good.test", PROXY) == BY_RED, "the Pi-hole's answer")


# --- the recipe for a VPN


def follow_vpn_recipe(home, *, policy=""):
    """Add the recipe to a router as `init router` sets it up. `app` and `guest` have Endpoints already."""
    recipe = "---\n".join(blocks(VPN, "yaml")).replace("10.1.0.", "10.10.0.").replace("fd00:1::", "fd10::")
    recipe = recipe.replace("10.3.0.0/24", "10.10.0.64/26")
    home.router.run("nft", "-f", "-", stdin=block(VPN, "nft"))
    home.apply(recipe + policy, upstream={"servers": [PIHOLE]}, dns={"intercept": "selected"})


def is_routed(home, address):
    return address in home.router.run("nft", "list set inet vpn routed4").stdout


def test_the_vpn_recipe_takes_the_lookups_of_all_devices_but_guests(home):
    askers = {
        "own-endpoint": ("10.10.0.12", PROXY),
        "lan": ("10.10.0.20", PROXY),
        "ipv6": ("fd10::20", PROXY6),
        "guests": ("10.10.0.70", PROXY),
    }
    answers = {kind: f"203.0.113.{number}" for number, kind in enumerate(askers, 101)}
    home.guest.address("router", "10.10.0.20/24", "fd10::20/64", "10.10.0.70/24")
    start_pihole(home, *(f"--host-record={kind}.video.example.com,{answers[kind]}" for kind in askers))
    follow_vpn_recipe(home)
    for kind, (source, server) in askers.items():
        assert ask(home.guest, f"{kind}.video.example.com", server, source=source) == answers[kind]
        assert is_routed(home, answers[kind]) == (kind != "guests"), kind
        relay = ask(home.guest, "mask.icloud.com", server, source=source)
        assert relay == (BY_RED if kind == "guests" else "NXDOMAIN"), kind


def test_the_vpn_recipe_opens_nothing_for_a_restricted_device(home):
    start_pihole(home)
    follow_vpn_recipe(home, policy=native("app", "*.good.test:80"))
    assert ask(home.guest, "video.example.com", PROXY) == BY_RED
    assert is_routed(home, BY_RED)
    assert connects(home.guest, BY_UPSTREAM)  # There is no tunnel for the routed address.
    assert ask(home.app, "video.example.com", PROXY) == "NXDOMAIN"
    assert ask(home.app, "other.example.com", PROXY) == "NXDOMAIN"
    assert not connects(home.app, BY_RED)
