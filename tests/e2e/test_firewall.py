"""The whole program as a firewall: three settings, and names decide where clients may connect."""

from __future__ import annotations

import json

import pytest
from helpers.patience import wait_for
from helpers.router.gateway import OTHER, OTHER6, WWW, WWW6, ZONES, ask, command
from helpers.router.home import connects
from helpers.router.sites import ENDPOINTS, POLICY, open_connection, site

pytestmark = pytest.mark.kernel


@pytest.fixture
def gateway():
    with site() as made:
        made.write(firewall={"inside": ["client", "other"]})
        made.nsd(ZONES)
        with made.serve() as made.listener:
            made.start()
            yield made


def test_a_client_reaches_the_addresses_of_its_names_and_nothing_else(gateway):
    for name_kind, opened, closed in (("A", WWW, OTHER), ("AAAA", WWW6, OTHER6)):
        assert not connects(gateway.client, opened)
        assert ask(gateway.client, "www.open.test", kind=name_kind) == [opened]
        assert connects(gateway.client, opened)
        assert not connects(gateway.client, closed)
        assert not connects(gateway.client, opened, 80)
    assert not connects(gateway.other, WWW)
    assert command(gateway, "status").stdout.split("\n")[0].split()[1] == "ENFORCING:"


def test_another_address_of_a_client_and_the_other_family_go_around_nothing(gateway):
    gateway.client.address("router", "10.1.0.99/24")
    assert not reaches_from(gateway.client, "10.1.0.99", WWW)
    assert not connects(gateway.client, OTHER6)


def reaches_from(namespace, source, address):
    words = ("-c", f"import socket; socket.create_connection(('{address}', 443), 5, ('{source}', 0))")
    return namespace.run("python3", *words, check=False).returncode == 0


def test_a_flush_a_crash_and_a_stop_leave_it_in_force(gateway):
    ask(gateway.client, "www.open.test")
    for event in (lambda: gateway.router.run("nft", "flush", "ruleset"), gateway.kill):
        event()
        assert connects(gateway.client, WWW)
        assert not connects(gateway.client, OTHER)
    gateway.start()
    assert ask(gateway.client, "www.open.test") == [WWW]
    assert gateway.stop() == 0
    assert connects(gateway.client, WWW)
    assert not connects(gateway.client, OTHER)


def test_it_is_removed_by_one_command_but_not_under_a_running_daemon(gateway):
    refused = command(gateway, "firewall", "off", check=False)
    assert (refused.returncode, "stop it" in refused.stderr) == (4, True)
    assert not connects(gateway.client, OTHER)
    gateway.stop()
    assert "dnsproxy restricts nothing any more" in command(gateway, "firewall", "off").stdout
    assert connects(gateway.client, OTHER)


def test_an_endpoint_without_a_policy_reaches_everything_and_a_policy_ends_that(gateway):
    (gateway.policies / "policy.yaml").write_text("# no policy")
    command(gateway, "reload")
    wait_for(lambda: connects(gateway.client, OTHER), "the open firewall")
    (gateway.policies / "policy.yaml").write_text(POLICY)
    command(gateway, "reload")
    wait_for(lambda: not connects(gateway.client, OTHER), "the closed firewall")


def test_names_gain_and_lose_ports_while_the_sets_follow(gateway):
    """An endpoint has the sets that its rules can fill, so other rules need others."""
    for rule, kinds in (
        ("*.open.test", {"addr"}),
        ("*.open.test:443/TCP", {"port"}),
        ("*.open.test", {"addr"}),
    ):
        (gateway.policies / "policy.yaml").write_text(POLICY.replace("*.open.test:443/TCP", rule))
        command(gateway, "reload")
        assert ask(gateway.client, "www.open.test") == [WWW]
        assert connects(gateway.client, WWW)
        assert not connects(gateway.client, OTHER)
        table = gateway.router.run("nft", "list", "table", "inet", "dnsproxy").stdout
        assert {kind for kind in ("addr", "port") if f"set ep.default.client.{kind}4" in table} == kinds


def test_audit_mode_refuses_nothing_and_says_so(gateway):
    other = POLICY.replace("*.open.test:443/TCP", "else.test")
    (gateway.policies / "policy.yaml").write_text(other.replace("spec:", "spec:\n  mode: audit"))
    command(gateway, "reload")
    assert ask(gateway.client, "www.open.test") == [WWW]
    wait_for(lambda: connects(gateway.client, WWW), "the firewall in audit mode")
    assert connects(gateway.client, OTHER6)
    log = gateway.directory / "events.jsonl"
    wait_for(
        lambda: '"verdict":"audited","reason":"no rule allows this name"' in log.read_text(), "the event"
    )
    assert command(gateway, "status").stdout.split("\n")[0].split()[1] == "AUDITING:"


def revoke_the_policy(gateway):
    (gateway.policies / "policy.yaml").write_text(POLICY.replace("*.open.test:443/TCP", "else.test"))
    command(gateway, "reload")


def remove_the_endpoint(gateway):
    (gateway.policies / "endpoints.yaml").write_text(
        ENDPOINTS.replace("10.1.0.5", "10.1.0.6").replace("::5", "::6")
    )
    command(gateway, "reload")


def clean_the_cache(gateway):
    command(gateway, "cache", "clean", "--force")
    assert connects(gateway.client, WWW)
    command(gateway, "cache", "clean", "--force", "-p", "*.open.test", "--cut-connections")


@pytest.mark.parametrize("revoke", [revoke_the_policy, remove_the_endpoint, clean_the_cache])
def test_a_download_that_the_server_drives_ends_by_revocation(gateway, revoke):
    """The client only acknowledges what it gets, and no NAT knows the connection."""
    assert (ask(gateway.client, "www.open.test"), ask(gateway.client, "www.open.test", kind="AAAA")) == (
        [WWW],
        [WWW6],
    )
    downloads = []
    for address in (WWW, WWW6):
        client = open_connection(gateway.client, address)
        downloads.append((client, wait_for(lambda: accepted(gateway.listener), "the connection")))
    for client, server in downloads:
        assert flows(client, server, 1000)
    revoke(gateway)
    for client, server in downloads:
        with client, server, pytest.raises(ConnectionResetError):
            flows(client, server, 100_000)
    assert not connects(gateway.client, WWW)


def accepted(listener):
    try:
        return listener.accept()[0]
    except BlockingIOError:
        return None


def flows(client, server, times):
    for _ in range(times):
        server.send(bytes(1000))
        assert client.recv(1000)
    return True


def test_an_endpoint_that_is_added_by_a_command_is_governed_when_the_command_returns(gateway):
    gateway.client.address("router", "10.1.0.77/24")
    assert not reaches_from(gateway.client, "10.1.0.77", OTHER)
    command(gateway, "endpoints", "add", "box", "10.1.0.77")
    assert reaches_from(gateway.client, "10.1.0.77", OTHER)
    command(gateway, "endpoints", "add", "box", "10.1.0.77", "--label", "app=test", "--for", "1h")
    assert not reaches_from(gateway.client, "10.1.0.77", OTHER)
    gateway.stop()
    gateway.start()
    assert "box" in command(gateway, "endpoints", "list").stdout
    command(gateway, "endpoints", "remove", "box")
    assert not reaches_from(gateway.client, "10.1.0.77", OTHER)


def test_the_leases_of_an_added_endpoint_outlive_a_restart(gateway):
    gateway.client.address("router", "10.1.0.77/24")
    command(gateway, "endpoints", "add", "box", "10.1.0.77", "--label", "app=test")
    assert ask(gateway.client, "www.open.test", source="10.1.0.77") == [WWW]
    gateway.stop()
    gateway.start()
    known = [(row["fqdn"], row["source"]) for row in gateway.admin("GET", "/v1/lookups")]
    assert known == [("www.open.test.", "lookup")]
    assert reaches_from(gateway.client, "10.1.0.77", WWW)


def test_a_granted_name_is_open_for_its_endpoint_and_port_until_it_is_revoked(gateway):
    assert ask(gateway.client, "api.new.test") == []
    command(gateway, "allow", "api.new.test:443", "--for", "10m", "--endpoint", "client")
    assert ask(gateway.client, "api.new.test") == ["edge.new.test.", WWW]
    client = open_connection(gateway.client, WWW)
    server = wait_for(lambda: accepted(gateway.listener), "the connection")
    command(gateway, "reload")
    assert ask(gateway.client, "edge.new.test") == [WWW]
    assert not connects(gateway.client, WWW, 80)
    assert ask(gateway.other, "api.new.test", "10.2.0.1") == []
    gateway.kill()
    gateway.start()
    with client, server:
        assert flows(client, server, 100)
        command(gateway, "grants", "revoke", "1")
        with pytest.raises(ConnectionResetError):
            flows(client, server, 100_000)
    assert not connects(gateway.client, WWW)
    assert ask(gateway.client, "api.new.test") == []


def test_the_kernel_ends_the_grant_of_a_daemon_that_was_killed(gateway):
    command(gateway, "allow", "cdn.new.test")
    assert ask(gateway.client, "cdn.new.test") == [OTHER]
    command(gateway, "allow", "api.new.test", "--for", "10s")
    assert ask(gateway.client, "api.new.test") == ["edge.new.test.", WWW]
    gateway.kill()
    assert connects(gateway.client, WWW)
    wait_for(lambda: not connects(gateway.client, WWW), "the end of the grant")
    assert connects(gateway.client, OTHER)


def test_two_instances_change_places_and_no_forbidden_connection_passes(gateway):
    assert ask(gateway.client, "www.open.test") == [WWW]
    former = gateway.proxy
    gateway.successor()
    while former.poll() is None:
        assert connects(gateway.client, WWW)
        assert not connects(gateway.client, OTHER)
        assert ask(gateway.client, "www.open.test") == [WWW]
    gateway.await_log("took over")
    assert not connects(gateway.client, OTHER)
    assert command(gateway, "status").stdout.split("\n")[0].split()[1] == "ENFORCING:"
    assert ask(gateway.client, "www.open.test", kind="AAAA") == [WWW6]
    assert connects(gateway.client, WWW6)


TELEVISION = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: client, labels: {app: test}}
spec: {macs: ["MAC"]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: everybody}
spec: {addresses: [0.0.0.0/0, "::/0"]}
"""


def test_a_television_is_held_to_its_names_whatever_address_it_takes_and_the_others_are_free(gateway):
    mac = json.loads(gateway.client.run("ip", "-j", "link", "show", "router").stdout)[0]["address"]
    (gateway.policies / "endpoints.yaml").write_text(TELEVISION.replace("MAC", mac))
    gateway.router.run("ip", "neigh", "flush", "all")  # so that its first query has to find it
    command(gateway, "reload")
    assert ask(gateway.client, "www.open.test") == [WWW]
    assert ask(gateway.client, "closed.test") == []
    gateway.client.run("ip", "address", "del", "10.1.0.5/24", "dev", "router")
    gateway.client.address("router", "10.1.0.99/24")
    gateway.client.route("default", "10.1.0.1")
    assert connects(gateway.client, WWW)
    assert not connects(gateway.client, OTHER)
    assert not connects(gateway.client, OTHER6)
    assert gateway.client.run("dig", "@10.1.0.1", "closed.test").stdout.count("NXDOMAIN") == 1
    assert connects(gateway.other, OTHER)


def test_the_doctor_finds_no_fault_in_it(gateway):
    done = command(gateway, "doctor", "--pid", str(gateway.client.pid), check=False)
    assert (done.returncode, "FAIL" in done.stdout) == (0, False), done.stdout


def test_a_misspelt_interface_is_no_firewall_and_status_says_so(gateway):
    gateway.stop()
    gateway.write(firewall={"inside": ["client", "othr"]})
    gateway.start()
    told = command(gateway, "status", check=False)
    assert (told.returncode, told.stdout.split("\n")[0].split()[1:3]) == (1, ["NOT", "ENFORCING:"])
    assert "there is no interface othr" in told.stdout
    told = command(gateway, "why", "www.open.test", check=False)
    assert told.stdout.startswith("the firewall is not active: firewall.inside: there is no interface othr")


def test_settings_with_another_table_or_without_a_firewall_remove_the_former_one(gateway):
    assert not connects(gateway.client, OTHER)
    gateway.stop()
    gateway.write(firewall={"inside": ["client", "other"]}, sets={"table": "inet names"})
    gateway.start()
    assert gateway.router.run("nft", "list", "tables", "inet").stdout == "table inet names\n"
    assert not connects(gateway.client, OTHER)
    gateway.stop()
    gateway.write()
    gateway.start()
    assert connects(gateway.client, OTHER)
    assert ask(gateway.client, "www.open.test") == [WWW]
    assert command(gateway, "status").stdout.split("\n")[0].split()[1:3] == ["SETS", "ONLY:"]
    told = command(gateway, "why", "www.open.test", check=False)
    assert told.stdout.startswith("nothing here blocks www.open.test")
