"""An upstream server in a network that a file lists: its own queries pass, and nobody else's."""

import json
from itertools import product

import pytest
from helpers.patience import wait_for
from helpers.router.home import BLUE, BLUE6, BY_BLUE, BY_RED, PIHOLE, PROXY, RED, RED6, ask, document, home
from helpers.router.sites import mac_of

pytestmark = pytest.mark.kernel

PIHOLE6 = "fd10::53"
HOUSE = "10.10.0.0/24"
EVERYBODY = document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])
ALL_DENIED = document("EgressPolicy", "all", endpointSelector={}, deny=["ads.test"])


@pytest.fixture
def network():
    with home() as made:
        yield made


def short(*clients, **rules):
    return json.dumps({"clients": clients, **rules})


def block_list(*clients):
    return short(*clients, deny=["ads.test"])


def write(network, **texts):
    for name, text in texts.items():
        (network.policies / f"{name}.yaml").write_text(text)


def configure(network, **settings):
    network.configure(EVERYBODY, **settings)
    (network.policies / "endpoints.yaml").unlink()


def start(network, server=PIHOLE, forward=RED, *, intercept="selected", **texts):
    network.dnsmasq(network.pihole, PIHOLE, PIHOLE6, forward=forward)
    upstream = {"servers": [server], "attempt": 0.2, "timeout": 1}
    configure(network, listen=["0.0.0.0:53", "[::]:53"], upstream=upstream, dns={"intercept": intercept})
    write(network, **texts)
    network.start()


def run(network, *words):
    done = network.dnsproxy(*words, "--config", network.config, check=False)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def assert_only_the_server_passes(network):
    for server, tcp in product((BLUE, BLUE6), (False, True)):
        assert ask(network.pihole, "ads.test", server, tcp=tcp) == BY_BLUE
        assert ask(network.guest, "ads.test", server, tcp=tcp) == "NXDOMAIN"
        assert ask(network.guest, f"{tcp}.good.test", server, tcp=tcp) == BY_RED


def await_machine(network):
    wait_for(
        lambda: ask(network.pihole, "ads.test", BLUE6) == ask(network.pihole, "ads.test", BLUE) == BY_BLUE,
        "the server's machine",
    )


@pytest.mark.parametrize(
    ("server", "forward", "clients", "intercept"),
    [
        (PIHOLE, RED, [HOUSE], "selected"),
        (PIHOLE, RED6, [HOUSE], "all"),
        (PIHOLE6, RED, [HOUSE, "fd10::/64"], "selected"),
        (PIHOLE6, RED6, [PIHOLE, PIHOLE6, "10.10.0.12", "fd10::12"], "selected"),
    ],
)
def test_the_queries_of_a_server_under_a_block_list_pass_in_both_versions(
    network, server, forward, clients, intercept
):
    start(network, server, forward, intercept=intercept, house=block_list(*clients))
    await_machine(network)
    assert_only_the_server_passes(network)
    for command in "check", "status":
        code, said = run(network, command)
        assert (code, "loop" in said) == (0, False), said
    assert "the queries of the upstream server" in run(network, "why", f"{BLUE}:53", "-e", "house")[1]


@pytest.mark.parametrize("with_address", [False, True])
def test_a_server_may_have_an_endpoint_with_its_mac_address(network, with_address):
    addresses = {"addresses": [PIHOLE]} if with_address else {}
    named = document("Endpoint", "pihole", macs=[mac_of(network.pihole)], **addresses)
    start(network, pihole=named, house=ALL_DENIED if with_address else block_list(HOUSE))
    await_machine(network)
    assert_only_the_server_passes(network)
    assert run(network, "check")[0] == 0
    assert "the proxy answers" not in run(network, "why", f"{BLUE}:53", "-e", "pihole")[1]


def test_a_server_behind_a_repeater_frees_none_of_its_neighbours(network):
    network.pihole.address("router", "10.10.0.77/24", "fd10::77/64")
    network.router.batch([f"neighbour add 10.10.0.77 dev br0 lladdr {mac_of(network.pihole)} nud reachable"])
    named = document("Endpoint", "pihole", addresses=[PIHOLE, PIHOLE6])
    start(network, pihole=named, house=block_list(HOUSE, "fd10::/64"))
    assert ask(network.guest, "a.good.test", PROXY) == BY_RED
    network.admin("POST", "/v1/reload")
    for server, own, other in (BLUE, PIHOLE, "10.10.0.77"), (BLUE6, PIHOLE6, "fd10::77"):
        assert ask(network.pihole, "ads.test", server, source=own) == BY_BLUE
        assert ask(network.pihole, "ads.test", server, source=other) == "NXDOMAIN"


TELEVISIONS = {
    "allow": lambda mac: short(mac, allow=["*.good.test"]),
    "deny": block_list,
    "deny beside the network": lambda mac: block_list(mac, HOUSE),
    "a selector": lambda mac: document("Endpoint", "tv", macs=[mac]) + ALL_DENIED,
}


@pytest.mark.parametrize("kind", TELEVISIONS)
def test_a_machine_that_is_restricted_by_its_mac_address_gains_nothing_by_the_servers_address(network, kind):
    tv = network.app
    network.dnsmasq(network.pihole, PIHOLE, PIHOLE6, forward=RED)
    configure(network, listen=["0.0.0.0:53", "[::]:53"], upstream={"servers": [PIHOLE, PIHOLE6]})
    write(network, house=block_list(HOUSE), tv=TELEVISIONS[kind](mac_of(tv)))
    network.start()
    assert ask(tv, "a.good.test", PROXY) == BY_RED

    network.pihole.batch(["address flush dev router"])
    tv.address("router", f"{PIHOLE}/24", f"{PIHOLE6}/64")
    for address in PIHOLE, PIHOLE6:
        network.router.batch([f"neighbour replace {address} dev br0 lladdr {mac_of(tv)} nud reachable"])
    wait_for(lambda: "upstream-restricted" in str(network.admin("GET", "/v1/status")), "the new owner")
    network.admin("POST", "/v1/sets/resync")
    for (source, server), tcp in product(
        ((PIHOLE, BLUE), (PIHOLE6, BLUE6), ("fd10::11", BLUE6)), (False, True)
    ):
        assert ask(tv, "ads.test", server, source=source, tcp=tcp) == "NXDOMAIN"
    assert "ads.test" not in network.asked(BLUE)


@pytest.mark.parametrize(
    ("server", "forward", "entry"), [(PIHOLE, RED, f"{RED}:53"), (PIHOLE6, RED6, f"[{RED6}]:53")]
)
def test_a_policy_that_limits_the_servers_names_holds_and_is_an_error(network, server, forward, entry):
    loop = f"a DNS loop: the queries of the upstream server {server} come back to it"
    start(network, server, forward, house=short(HOUSE, "fd10::/64", allow=["*.good.test"]))
    for other in BLUE, BLUE6:
        assert ask(network.pihole, "ads.test", other) == "NXDOMAIN"
    assert ask(network.guest, "before.good.test", PROXY) == "SERVFAIL"
    code, said = run(network, "check")
    assert code == 3
    assert f"{loop}, because its names are limited in {network.policies}/house.yaml" in said
    for advice in "ranges around it", "ALL the servers", "in both IP versions", "A recursive server needs":
        assert advice in said
    code, said = run(network, "status")
    assert (code, loop in said) == (1, True)

    # Another edit applies in spite of the loop, and so does the advice.
    write(network, tv=short("10.10.0.11", allow=[]))
    assert run(network, "reload")[0] == 0
    write(network, pihole=short(PIHOLE, PIHOLE6, allow=[entry]))
    assert run(network, "reload")[0] == run(network, "check")[0] == 0
    wait_for(lambda: ask(network.guest, "after.good.test", PROXY) == BY_RED, "the end of the loop")

    write(network, pihole=short(PIHOLE, PIHOLE6, allow=[]))
    code, said = run(network, "reload")
    assert (code != 0, loop in said) == (True, True)
    assert ask(network.guest, "still.good.test", PROXY) == BY_RED


def test_status_recovers_when_the_servers_own_server_is_opened_under_a_block_list(network):
    def status():
        return str(network.admin("GET", "/v1/status")["findings"])

    start(network, house=block_list(HOUSE), pihole=short(PIHOLE, allow=["*.good.test"]))
    assert ask(network.guest, "before.good.test", PROXY) == "SERVFAIL"
    wait_for(lambda: f"the queries of {PIHOLE}:53 come back to the proxy" in status(), "the loop")

    # Because of the block list, the proxy still gets the server's queries, and among them its own probes.
    write(network, pihole=short(PIHOLE, allow=[f"{RED}:53"]))
    network.admin("POST", "/v1/reload")
    wait_for(lambda: "loop" not in status() and "no-upstream" not in status(), "the end of the loop")
    assert ask(network.guest, "after.good.test", PROXY) == BY_RED


def test_all_commands_name_only_the_block_list_with_the_servers_mac_address_and_the_advice_works(network):
    mac = mac_of(network.pihole)
    start(network, house=block_list(HOUSE))
    await_machine(network)
    write(network, own=short(mac, deny=["other.test"]))
    for command in "check", "reload", "status":
        code, said = run(network, command)
        assert code != 0
        assert f"by its MAC address in {network.policies}/own.yaml. Give it an Endpoint with both" in said

    write(network, pihole=document("Endpoint", "pihole", macs=[mac], addresses=[PIHOLE]))
    assert run(network, "reload")[0] == run(network, "check")[0] == 0
    await_machine(network)
    assert_only_the_server_passes(network)


def test_a_restricted_router_that_is_the_uplink_is_in_no_loop(network):
    network.router.batch([f"route replace default via {PIHOLE}"])
    configure(network, upstream={"servers": [PIHOLE]})
    write(network, house=short(HOUSE, allow=["*.good.test"]))
    assert run(network, "check")[0] == 0
