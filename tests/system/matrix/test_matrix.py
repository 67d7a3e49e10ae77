"""A real client gets through the proxy what it gets from its real server, and its addresses are in sets."""

import re
import sys

import dns.rcode
import pytest
from helpers.guides import readme
from helpers.patience import wait_for
from system.image import TREE
from system.matrix import servers
from system.matrix.cases import ZONE, ipv4
from system.matrix.clients import CLIENTS
from system.matrix.network import PROXY, SERVER, network_in, query
from system.matrix.trial import Trial, start_proxy, start_servers
from system.sets_host import CLONE, start_daemon


@pytest.fixture
def network(box, request):
    if request.node.get_closest_marker("release"):
        servers.unpacked_resolved()
    with network_in(box) as network:
        yield network


def assert_no_difference(network, server, clients, **settings):
    trial = Trial(network, server, clients, **settings)
    faults = trial.run()
    assert not faults, "\n".join(faults)
    # A client that fails even without the proxy would show no difference.
    easy_cases = [case for case in trial.cases if case.shape in ("both families", "12 A")]
    assert easy_cases
    assert [str(case) for case in easy_cases if not case.direct[0].address] == []
    return trial


@pytest.mark.parametrize("server", ["CoreDNS-file", "CoreDNS-forward", "dnsmasq-TTL"])
def test_glibc_and_musl(network, server):
    clients = ["glibc", "glibc edns0", "glibc use-vc", "glibc via dnsmasq", "musl", "musl via dnsmasq"]
    trial = assert_no_difference(network, server, clients)
    assert any(case.direct[0].address for case in trial.asked_when_stale)


@pytest.mark.release
@pytest.mark.parametrize("server", servers.SERVERS)
def test_all_clients(network, server):
    assert_no_difference(network, server, list(CLIENTS))


@pytest.mark.release
@pytest.mark.parametrize("server", ["BIND", "Unbound", "PowerDNS", "dnsmasq-TTL"])
def test_rebuilt_queries(network, server):
    assert_no_difference(network, server, ["glibc", "glibc edns0", "musl"], dns={"strict": True})


@pytest.mark.parametrize(
    "cache", [servers.dnsmasq, pytest.param(servers.resolved, marks=pytest.mark.release)]
)
def test_a_cache_repeats_a_denial_only_until_soon_after_allow(network, cache):
    name, address = f"later.{ZONE}", "127.0.1.1"
    start_servers(network, "CoreDNS-file", ipv4(name))
    settings = start_proxy(network, [])
    network.serve(address, cache(network, address, PROXY))
    assert [query(address, name).rcode() for _ in range(3)] == [dns.rcode.NXDOMAIN] * 3

    network.box.run("env", f"DNSPROXY_CONFIG={settings}", "dnsproxy", "allow", "host", name, "--for", "1h")
    wait_for(lambda: query(address, name).answer, "the end of the denial", seconds=20)


def test_the_first_screen_of_the_readme_with_coredns_and_glibc(network):
    box, addresses = network.box, {f"93.184.216.{number}" for number in range(1, 41)}
    hosts = network.file(*(f"{address} example.com" for address in addresses))
    network.serve(SERVER, servers.coredns(network, f"hosts {hosts}"))
    box.sh(f"""
        mkdir {CLONE}; cd {TREE}; cp -a Makefile pyproject.toml requirements config {CLONE}
        ln -s {sys.prefix} {CLONE}/.venv
        echo nameserver {SERVER} >/etc/resolv.conf
    """)
    start_daemon(box, readme.FIRST_TERMINAL)

    look_up = CLIENTS["glibc"].start(network, PROXY)
    for _ in range(4):
        assert look_up("ip", "example.com.").address == addresses
        assert set(re.findall(r"93\.[\d.]+", box.sh(readme.LIST_SET))) == addresses
    assert set(box.sh(readme.LOOK_UP).split()) == addresses
