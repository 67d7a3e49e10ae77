"""Under each set of restricting rules that we ship or print, a connection lasts as long as its name."""

import re
import select
import socket
import subprocess
from contextlib import ExitStack

import pytest
from helpers.guides.sets_guide import block
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites
from helpers.router.home import connects
from helpers.router.restricted_host import pings
from helpers.router.shipped_rules import (
    DENIED,
    DENIED6,
    FILE,
    HOST,
    KEPT,
    MOVED,
    RULES,
    TCP_CLOSE,
    carries_data,
    restricted,
)
from helpers.router.sites import stop_server

pytestmark = pytest.mark.kernel

OTHER_LABEL = (
    "table inet other { chain labels { type filter hook %s priority -10; ct state new ct label set 100; }; }"
)
each_ruleset = pytest.mark.parametrize("rules", RULES.values(), ids=list(RULES))
each_ruleset_of_host = pytest.mark.parametrize(
    "rules", [HOST, RULES["own table"]], ids=["init sets", "own table"]
)


@each_ruleset
def test_a_connection_ends_when_its_name_is_removed(rules):
    with (
        restricted(rules) as client,
        client.connection("kept", KEPT) as kept,
        client.connection("denied", DENIED) as denied,
        client.connection("denied", DENIED6) as denied6,
    ):
        client.skip_time_after_load()
        client.allow_only("kept.example.com")
        assert [carries_data(*each) for each in (kept, denied, denied6)] == [True, False, False]


@each_ruleset
def test_a_connection_ends_beside_the_label_of_another_program(rules):
    with restricted(rules) as client:
        client.site.router.run("nft", OTHER_LABEL % ("output" if rules.is_host else "forward"))
        with client.connection("kept", KEPT) as kept, client.connection("denied", DENIED) as denied:
            client.allow_only("kept.example.com")
            assert [carries_data(*each) for each in (kept, denied)] == [True, False]


@each_ruleset
def test_a_connection_ends_whenever_the_kernel_forgets_it(rules):
    with (
        restricted(rules) as client,
        client.connection("kept", KEPT) as kept,
        client.connection("denied", DENIED) as used_again,
        client.connection("denied", DENIED) as idle,
        client.connection("denied", DENIED) as stalled,
    ):
        client.skip_time_after_load()
        client.forget_connections()
        assert all(carries_data(*each) for each in (kept, used_again, stalled))
        client.allow_only("kept.example.com")
        assert [carries_data(*each) for each in (kept, used_again, idle, stalled)] == [True] + [False] * 3

        client.forget_connections()
        near, far = stalled
        wait_for(lambda: near.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == TCP_CLOSE, "the reset")
        assert select.select([far], [], [], 0)[0] == []


@each_ruleset_of_host
def test_a_connection_from_a_low_port_ends_though_the_kernel_forgets_it(rules):
    with restricted(rules) as host, host.site.serve(8443) as high_port:
        host.machine.run("sh", "-c", "echo 2000 3000 >/proc/sys/net/ipv4/ip_local_port_range")
        with (
            host.connection("denied", DENIED) as idle,
            sites.open_connection(host.machine, DENIED, 8443, PATIENCE) as near,
            high_port.accept()[0] as far,
        ):
            host.skip_time_after_load()
            host.forget_connections()
            assert carries_data(near, far)
            host.allow_only("kept.example.com")
            assert [carries_data(near, far), carries_data(*idle)] == [False, False]


@each_ruleset_of_host
def test_a_login_goes_on_though_the_kernel_forgets_it(rules):
    with restricted(rules) as host, host.machine.call(lambda: socket.create_server(("", 22022))) as sshd:
        behind_nat = MOVED, 1024
        login = host.site.world.call(lambda: socket.create_connection(("192.0.2.1", 22022), 9, behind_nat))
        with login, sshd.accept()[0] as served:
            host.skip_time_after_load()
            host.forget_connections()
            assert carries_data(served, login)


@each_ruleset_of_host
def test_after_a_load_a_forgotten_connection_goes_on_only_if_its_name_is_allowed(rules):
    with (
        restricted(rules) as host,
        host.connection("kept", KEPT) as (near, far),
        host.connection("denied", DENIED) as revoked,
    ):
        host.allow_only("kept.example.com")
        host.site.stop()
        host.forget_connections()
        host.load()
        near.sendall(b"late")  # The sets are still empty.
        assert not carries_data(*revoked)
        host.site.start()
        assert far.recv(4) == b"late"


@each_ruleset
def test_a_download_goes_on_while_a_load_has_left_the_sets_empty(rules):
    with restricted(rules) as client:
        site = client.site
        client.skip_time_after_load()
        saved = site.router.run("nft", "list ruleset").stdout
        with (
            client.connection("kept", KEPT) as (near, far),
            client.machine.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sender,
            site.world.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as receiver,
        ):
            receiver.bind((KEPT, 443))
            sender.settimeout(PATIENCE)
            sender.connect((KEPT, 443))

            def send_datagram():
                sender.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # This clears an earlier refusal.
                sender.send(b"quic")
                ready, _, _ = select.select([receiver, sender], [], [], PATIENCE)
                if receiver in ready:  # Otherwise the sender has got an error.
                    receiver.sendto(*receiver.recvfrom(9))
                return sender.recv(9)

            assert send_datagram() == b"quic"
            site.stop()
            client.load()
            assert send_datagram() == b"quic"
            client.skip_time_after_load()
            with pytest.raises(OSError, match=r"not permitted|refused|No route"):
                send_datagram()
            client.load()  # A connection that was refused does not come back.
            with pytest.raises(OSError, match=r"not permitted|refused|No route"):
                send_datagram()

            site.router.run("nft", "-f", "-", stdin=f"flush ruleset\n{saved}")
            near.sendall(b"late")
            site.start()
            assert far.recv(4) == b"late"


@each_ruleset
def test_the_command_for_a_kernel_without_labels_leaves_rules_that_restrict(rules, tmp_path):
    (file := tmp_path / "rules.nft").write_text(rules.text)
    subprocess.run(["sh", "-ec", block("How a connection ends", "sh").replace("FILE", str(file))], check=True)
    assert "ct label" not in re.sub("#.*", "", file.read_text())
    with (
        restricted(rules._replace(text=file.read_text())) as client,
        client.connection("kept", KEPT),
        pytest.raises(ConnectionRefusedError),
    ):
        sites.open_connection(client.machine, MOVED)


@pytest.mark.parametrize("name", ["containers", "example.nft"])
def test_a_client_reaches_only_dns_dhcp_and_ping_of_the_host(name):
    with restricted(RULES[name]) as client, ExitStack() as stack:
        site, both = client.site, {"family": socket.AF_INET6, "dualstack_ipv6": True}
        for machine in site.router, site.client:
            stack.enter_context(machine.call(lambda: socket.create_server(("::", 22), **both)))
        dhcp = stack.enter_context(site.router.call(lambda: socket.socket(type=socket.SOCK_DGRAM)))
        dhcp.bind(("", 67))
        dhcp.settimeout(PATIENCE)

        for address in "10.1.0.1", "fd00:1::1", "192.0.2.1":
            assert not connects(site.client, address, 22)
            assert pings(site.client, address)
        assert connects(site.client, "10.1.0.1", 53)
        site.client.run("bash", "-c", "echo -n lease >/dev/udp/10.1.0.1/67")
        assert dhcp.recv(9) == b"lease"
        assert connects(site.other, "10.2.0.1", 22)
        assert connects(site.router, "fd00:1::5", 22)


def test_the_recipe_for_a_bridge_with_the_uplink_keeps_logins_from_that_network():
    lines = RULES["containers"].text.splitlines(keepends=True)
    kept = "".join(line for line in lines if "leave it out if the bridge also has your uplink" not in line)
    both = {"family": socket.AF_INET6, "dualstack_ipv6": True}
    with sites.site() as site, site.router.call(lambda: socket.create_server(("::", 22), **both)):
        site.router.run("nft", "-f", "-", stdin=kept)
        assert [connects(site.client, address, 22) for address in ("10.1.0.1", "fd00:1::1")] == [True, True]


def test_a_connection_ends_with_its_grant():
    with restricted(HOST) as host:
        host.skip_time_after_load()
        host.allow_only("kept.example.com")
        host.dnsproxy("allow", "denied.example.com", "--for", "4s", "-e", "host")
        with host.connection("denied", DENIED) as granted:
            wait_for(lambda: DENIED not in host.sets(), "the end of the grant")
            assert not carries_data(*granted)


def test_a_connection_that_another_rule_admits_goes_on():
    with_address = HOST._replace(text=FILE.replace("# ip daddr 192.168.1.0/24", f"ip daddr {DENIED}"))
    with restricted(with_address) as host, host.connection("denied", DENIED) as connection:
        host.skip_time_after_load()
        host.allow_only("kept.example.com")
        assert carries_data(*connection)


def test_a_login_from_the_address_of_a_removed_name_goes_on():
    with restricted(HOST) as host, host.connection("denied", DENIED):
        sshd = host.machine.call(lambda: socket.create_server(("", 22)))
        login = host.site.world.call(lambda: socket.create_connection(("192.0.2.1", 22), 9, (DENIED, 0)))
        with sshd, login, sshd.accept()[0] as served:
            host.skip_time_after_load()
            host.allow_only("kept.example.com")
            assert carries_data(served, login)


@each_ruleset
def test_an_allowed_connection_outlasts_its_lease_a_flush_a_restart_and_a_take_over(rules):
    with restricted(rules) as client, client.connection("kept", KEPT) as (near, far):
        site = client.site
        client.skip_time_after_load()
        site.wait_for_collected(lambda: KEPT in site.zombies(), "the end of the lease")
        site.look(passes=2)
        site.collect()
        assert carries_data(near, far)

        # The packet is sent while the sets are empty, and arrives when they are filled again.
        site.stop()
        client.load()
        near.sendall(b"late")
        site.start()
        assert far.recv(4) == b"late"

        client.skip_time_after_load()
        site.successor()
        site.await_log("took over")
        wait_for((site.directory / "admin.sock").exists, "the successor's socket")
        site.look(passes=2)
        site.collect()
        assert carries_data(near, far)


def test_a_connection_to_a_followed_name_outlasts_a_change_of_its_address():
    with restricted(HOST) as host:
        host.skip_time_after_load()
        host.allow_only({"name": "kept.example.com", "follow": True})
        with host.connection("kept", KEPT) as connection:
            stop_server(host.site, host.server)
            server = host.site.nsd({"example.com": f"kept 1 A {MOVED}"})
            wait_for(lambda: KEPT in host.site.zombies() and MOVED in host.sets(), "the new address")

            # An address without a connection leaves at once.
            stop_server(host.site, server)
            host.site.nsd({"example.com": f"kept 1 A {DENIED}"})
            wait_for(lambda: MOVED not in host.sets(), "the end of the idle address")
            assert carries_data(*connection)

        wait_for(lambda: host.site.look() or KEPT not in host.sets(), "the end of the first address")


def test_an_address_stays_while_a_device_uses_it_that_the_hosts_set_has_admitted():
    """The device asks a resolver on the router, so the lookup is the host's."""
    with restricted(RULES["containers"]._replace(is_host=True)) as router:
        site = router.site
        site.stop()
        site.amend(cache={"renew": False})
        site.start()
        site.router.run("dig", "@127.0.0.1", "kept.example.com")
        with sites.open_connection(site.client, KEPT) as near, router.accept() as far:
            site.wait_for_collected(lambda: KEPT in site.zombies(), "the end of the lease")
            site.look(passes=2)
            site.collect()
            assert carries_data(near, far)
        # The connection of a device that the rules do not restrict keeps nothing open.
        with sites.open_connection(site.other, KEPT), router.accept():
            site.wait_for_collected(
                lambda: site.look() or KEPT not in router.sets(), "the end of the address"
            )
