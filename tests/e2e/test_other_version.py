"""An Endpoint with only an IPv4 address covers its machine over IPv6 too, and strangers get no answers."""

from contextlib import closing

import pytest
from helpers.patience import wait_for
from helpers.router.home import BY_UPSTREAM, PROXY, RED6, UPSTREAM6, ask, connects, document, home, native
from helpers.router.sites import mac_of, open_connection

pytestmark = pytest.mark.kernel

EVERYBODY = document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])
POLICY = native("app", "*.good.test:443", f"[{UPSTREAM6}]:443")


@pytest.fixture
def network():
    with home() as made:
        yield made


def start(network, *addresses, policy=POLICY, more="", **settings):
    network.configure(policy, listen=["0.0.0.0:53", "[::]:53"], **settings)
    endpoints = document("Endpoint", "app", addresses=list(addresses)) + EVERYBODY + more
    (network.policies / "endpoints.yaml").write_text(endpoints)
    network.start()


def status(network):
    return " ".join(network.dnsproxy("status", "--config", network.config, check=False).stdout.split())


def await_restriction(network, target=RED6):
    wait_for(lambda: not connects(network.app, target), "the restriction of the other IP version")


def await_gap(network):
    wait_for(lambda: "NOT ENFORCING" in status(network), "the gap")


def test_a_device_that_has_sent_nothing_over_ipv4_is_restricted_over_ipv6(network):
    start(network, "10.10.0.11")
    await_restriction(network)
    assert connects(network.app, UPSTREAM6)
    assert [ask(network.app, name, RED6) for name in ("a.good.test", "a.bad.test")] == [
        BY_UPSTREAM,
        "NXDOMAIN",
    ]
    assert connects(network.guest, RED6)
    assert ask(network.guest, "a.bad.test", "fd10::1") == BY_UPSTREAM
    assert "state ENFORCING" in status(network)

    difference = network.dnsproxy("diff", "--config", network.config, network.policies)
    assert "app" not in difference.stdout

    # The kernel forgets idle neighbours.
    network.router.run("ip", "-4", "neighbour", "flush", "all")
    network.admin("POST", "/v1/reload")
    assert not connects(network.app, RED6)

    # After a boot, the device may be silent over IPv4.
    network.app.batch(["address del 10.10.0.11/24 dev router"])
    network.stop()
    network.router.run("ip", "-4", "neighbour", "flush", "all")
    network.start()
    assert not connects(network.app, RED6)
    assert connects(network.app, UPSTREAM6)


@pytest.mark.parametrize(
    "addresses", [["10.10.0.8/30"], ["10.10.0.11", "fd10::99"]], ids=["network", "new address"]
)
def test_other_endpoints_cover_their_machines_too(network, addresses):
    start(network, *addresses)
    assert ask(network.app, "a.good.test", PROXY) == BY_UPSTREAM
    await_restriction(network)
    assert connects(network.guest, RED6)


def test_an_endpoint_with_only_an_ipv6_address_is_restricted_over_ipv4(network):
    start(network, "fd10::11")
    await_restriction(network, "203.0.113.200")
    assert connects(network.guest, "203.0.113.200")


@pytest.mark.parametrize(("listed", "target"), [("10.10.0.11", RED6), ("fd10::11", "203.0.113.200")])
def test_static_neighbours_stay_and_their_device_is_restricted_in_both_versions(network, listed, target):
    def static_entries():
        return sorted(network.router.run("ip", "neighbour", "show", "nud", "permanent").stdout.splitlines())

    network.guest.address("lo", "10.20.0.5/32")
    network.router.route("10.20.0.0/24", "10.10.0.12")
    for address, machine in ((listed, network.app), ("10.10.0.12", network.guest)):  # a device and a gateway
        network.router.batch([f"neighbour replace {address} dev br0 lladdr {mac_of(machine)} nud permanent"])
    before = static_entries()

    start(network, listed)
    await_restriction(network, target)
    for server in (PROXY, "fd10::1"):
        assert ask(network.app, "a.bad.test", server) == "NXDOMAIN"
    assert not connects(network.app, RED6)
    assert not connects(network.app, "203.0.113.200")
    assert len(before) == 2
    assert static_entries() == before


def test_an_audit_records_the_lookups_over_ipv6(network):
    start(network, "10.10.0.11", policy=POLICY.replace("spec:", "spec:\n  mode: audit"))
    assert ask(network.app, "a.good.test", PROXY) == BY_UPSTREAM
    wait_for(lambda: mac_of(network.app) in network.router.run("nft", "list ruleset").stdout, "the machine")
    assert ask(network.app, "news.test", "fd10::1") == BY_UPSTREAM
    assert "news.test" in network.dnsproxy("learn", "app", "--config", network.config).stdout


def test_the_machine_is_free_when_another_one_gets_the_address(network):
    start(network, "10.10.0.11")
    await_restriction(network)
    network.app.batch(["address del 10.10.0.11/24 dev router"])
    network.guest.batch(["address del 10.10.0.12/24 dev router", "address add 10.10.0.11/24 dev router"])
    assert not connects(network.guest, PROXY)  # It asks for the router's MAC address, and so shows its own.
    wait_for(lambda: connects(network.app, RED6) and not connects(network.guest, RED6), "the change")


def test_a_shared_mac_address_restricts_nobody_else_and_status_says_so(network):
    start(network, "10.10.0.11")
    await_restriction(network)

    # A second device appears behind the same MAC address.
    network.app.address("router", "10.10.0.77/24")
    ask(network.app, "a.good.test", PROXY, source="10.10.0.77")
    await_gap(network)
    assert "default/app is unrestricted over IPv6" in status(network)
    assert connects(network.app, RED6)
    assert ask(network.app, "a.bad.test", PROXY, source="10.10.0.77") == BY_UPSTREAM
    assert ask(network.app, "a.bad.test", PROXY, source="10.10.0.11") == "NXDOMAIN"


def test_an_address_that_the_device_had_before_is_no_second_machine(network):
    network.router.batch([f"neighbour add 10.10.0.77 dev br0 lladdr {mac_of(network.app)} nud stale"])
    start(network, "10.10.0.11")
    await_restriction(network)
    assert "state ENFORCING" in status(network)


def test_a_router_does_not_pass_its_policy_on_to_the_network_behind_it(network):
    start(network, "10.10.0.11")
    await_restriction(network)
    network.app.address("lo", "10.20.0.5/32")
    network.router.route("10.20.0.0/24", "10.10.0.11")
    await_gap(network)
    assert ask(network.app, "a.bad.test", PROXY, source="10.20.0.5") == BY_UPSTREAM


def test_a_connection_that_is_allowed_outlasts_a_reload(network):
    start(network, "10.10.0.11")
    await_restriction(network)
    with closing(open_connection(network.app, UPSTREAM6)) as connection:
        (network.policies / "policy.yaml").write_text(POLICY + native("guest", "other.test"))
        network.admin("POST", "/v1/reload")
        connection.sendall(b"ping")
        assert connects(network.app, UPSTREAM6)
        connection.sendall(b"ping")


@pytest.mark.parametrize("firewall", [{"inside": ["br0"]}, {}], ids=["our firewall", "own rules"])
def test_everybody_does_not_include_the_internet(network, firewall):
    strangers = {"93.184.216.1": "198.51.100.1", "2a02:1::1": "2001:db8::1"}
    network.world.address("lo", "93.184.216.1/32", "93.184.216.2/32", "2a02:1::1/128")
    network.router.batch(["route add ::/0 via " + UPSTREAM6])
    network.router.address("br0", "2a02:2::1/64")
    network.guest.address("router", "2a02:2::12/64")
    office = document("Endpoint", "office", addresses=["93.184.216.2"])
    start(network, "10.10.0.11", more=office, firewall=firewall)

    for source, proxy in strangers.items():
        assert ask(network.world, "a.test", proxy, source=source) == "REFUSED"
    assert ask(network.world, "a.test", "198.51.100.1", source="93.184.216.1", tcp=True) == "REFUSED"
    assert ask(network.world, "a.test", "198.51.100.1", source="93.184.216.2") == BY_UPSTREAM
    assert ask(network.guest, "a.test", "2a02:2::1", source="2a02:2::12") == BY_UPSTREAM
    for source in strangers:
        explanation = network.dnsproxy("why", source, "--config", network.config, check=False).stdout
        assert "because they come from the internet" in " ".join(explanation.split())
