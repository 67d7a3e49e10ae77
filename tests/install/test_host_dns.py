"""`dnsproxy init` on hosts with a VPN or a resolver of their own. system/test_init_machines.py runs some."""

import pytest

from dnsproxy.cli import init
from dnsproxy.install import engines, resolvers
from dnsproxy.install.setups import SETTINGS
from dnsproxy.sources import inputs

MAGIC, LAN, VPN = "100.100.100.100", "10.0.0.1", "10.8.0.53"
RESOLVED = {"resolvers": ("127.0.0.53",), "resolved_servers": (LAN,)}
SPLIT = RESOLVED | {"resolved_groups": ((LAN,), (VPN, "fe80::1"))}
TAILSCALE = {"resolvers": (MAGIC,), "before_tailscale": (LAN,)}
LOCAL = {"resolvers": ("127.0.0.1",)}


@pytest.fixture
def owners(monkeypatch):
    """The user IDs of the host's DNS servers."""
    found = [4711]
    monkeypatch.setattr(init, "_owners", lambda _: found)
    return found


@pytest.mark.parametrize("earlier", ["", "docker"])
@pytest.mark.parametrize(
    ("options", "facts", "upstream", "kept", "users"),
    [
        ("", RESOLVED, [], [], []),
        ("", SPLIT, [], [VPN], []),
        ("", TAILSCALE, [LAN], [MAGIC], []),
        ("--upstream 192.0.2.1", {"resolvers": (MAGIC,)}, ["192.0.2.1"], [MAGIC], []),
        ("", RESOLVED | {"resolved_servers": (MAGIC, LAN)}, [LAN], [MAGIC], []),
        ("", TAILSCALE | {"before_tailscale": ("127.0.0.1",)}, ["127.0.0.1"], [MAGIC], [4711]),
        ("", LOCAL, [], [], [4711]),
        ("", RESOLVED | {"resolved_servers": ("127.0.0.1",)}, [], [], [4711]),
        ("--upstream 192.0.2.1", LOCAL, ["192.0.2.1"], ["127.0.0.1"], [4711]),
    ],
)
def test_each_server_keeps_its_queries(run, tmp_path, owners, earlier, options, facts, upstream, kept, users):
    for command in filter(None, (earlier, f"host {options}", f"host {options}")):
        assert "Next" in run(command, **facts)
    settings = inputs.settings(tmp_path / SETTINGS)
    assert [server.address for server in settings.upstream.servers] == upstream
    assert (settings.dns.servers, settings.firewall.resolver_users) == (kept, users)


@pytest.mark.parametrize(
    ("command", "facts"),
    [
        ("host", {"resolvers": (MAGIC,)}),
        (f"host --upstream {MAGIC}", TAILSCALE),
        ("host", LOCAL),
        ("host", RESOLVED | {"resolved_servers": ("127.0.0.1",)}),
    ],
)
def test_a_loop_that_cannot_be_avoided_writes_nothing(run, tmp_path, owners, command, facts):
    owners.append(0)
    assert "would loop" in run(command, **facts)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("facts", "present"), [(SPLIT, ()), (LOCAL, ()), (RESOLVED, ("127.0.0.1",)), (SPLIT, ("127.0.0.53",))]
)
def test_docker_keeps_a_resolver_with_names_of_its_own(run, facts, present):
    said = run("docker --upstream 192.0.2.1", docker=engines.DockerDaemon(dns=present), **facts)
    assert "would lose its names" in said
    assert "restart docker" not in said


def test_the_output_of_resolvectl_is_read():
    text = """Global: 9.9.9.9#dns.quad9.net 192.0.2.1:5353
        [2001:db8::1]:53
Link 2 (eth0): 10.0.0.1 fe80::1%2
Link 3 (eth1): fe80::1%3 10.0.0.1
Link 4 (docker0):
"""
    assert resolvers.parse_groups(text) == (("9.9.9.9", "2001:db8::1"), ("10.0.0.1", "fe80::1"))


def test_a_further_init_leaves_a_resolver_filtered_and_adds_a_new_vpn(run, tmp_path, owners):
    run("host --upstream 192.0.2.1")
    assert "Next" in run("host", **SPLIT | LOCAL)
    settings = inputs.settings(tmp_path / SETTINGS)
    assert (settings.dns.servers, settings.firewall.resolver_users) == ([VPN], [])


def test_the_dns_server_of_guests_is_named_but_not_exempted(run, tmp_path, owners):
    addresses = {"wan": ["10.0.0.2"], "virbr0": ["192.168.122.1"]}
    assert "resolver_users" not in run("host", addresses=addresses)
    said = run("host", addresses=addresses, dns_listeners=frozenset(addresses["virbr0"]))
    assert "answers on virbr0" in said
    assert "set firewall.resolver_users to [4711]" in said
    assert inputs.settings(tmp_path / SETTINGS).firewall.resolver_users == []


ALONE = {"wan": ["192.168.178.2"], "docker0": ["172.17.0.1"]}


@pytest.mark.parametrize(
    ("addresses", "listener", "served"),
    [
        (ALONE, "0.0.0.0", "wan"),
        (ALONE, "192.168.178.2", "wan"),
        (ALONE | {"wg0": ["10.8.0.1"]}, "10.8.0.1", "wg0"),
        (ALONE | {"wg0": ["10.8.0.1"]}, "0.0.0.0", "wan, wg0"),
        (ALONE | {"br0": ["10.1.0.1"]}, "::", "br0"),
    ],
)
def test_a_server_for_other_machines_is_named(run, tmp_path, owners, addresses, listener, served):
    said = " ".join(run("host", addresses=addresses, dns_listeners=frozenset([listener])).split())
    assert f"answers on {served}, so" in said
    assert "set firewall.resolver_users to [4711]" in said
    assert inputs.settings(tmp_path / SETTINGS).firewall.resolver_users == []


@pytest.mark.parametrize(
    ("listener", "programs", "is_named"),
    [
        ("127.0.0.1", ["dnsmasq"], False),
        ("172.17.0.1", ["aardvark-dns"], False),
        ("0.0.0.0", ["docker-proxy"], False),
        ("192.168.178.2", ["conmon", "systemd-resolved"], False),
        ("0.0.0.0", ["docker-proxy", "unbound"], True),
        ("0.0.0.0", ["AdGuardHome"], True),
    ],
)
def test_a_server_in_a_container_or_for_the_host_alone_is_not_named(
    run, owners, listener, programs, is_named
):
    owners[:] = [0]
    facts = {"dns_listeners": frozenset([listener]), "resolver_programs": dict(enumerate(programs))}
    said = run("host", addresses=ALONE, **facts)
    assert "Next" in said
    assert ("resolver_users" in said) == is_named


def test_a_dnsmasq_for_guests_is_told_not_to_ask_resolved(run, owners, monkeypatch):
    monkeypatch.setattr(init, "_other_dns_servers", lambda: {4711: "dnsmasq"})
    monkeypatch.setattr("dnsproxy.install.dnsmasq.asks_resolved", lambda _pid: True)
    guests = {"addresses": {"virbr0": ["192.168.122.1"]}, "dns_listeners": frozenset(["192.168.122.1"])}
    assert "another server than systemd-resolved" in run("host", **guests)


def test_init_says_that_an_audit_does_not_use_the_encrypted_server(run):
    assert "unencrypted" in run("host --upstream https://192.0.2.53/dns-query#dns.example")
