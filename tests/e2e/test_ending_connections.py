"""Under the rules that we ship, and under plain ones, a connection lasts as long as its name."""

import os
import socket
from contextlib import ExitStack

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites
from helpers.router.home import connects
from helpers.router.open_flows import PLAIN, PLAIN_HOST, PLAIN_ROUTER, TCP, UDP, open_flows, with_rule
from helpers.router.restricted_host import pings
from helpers.router.shipped_rules import (
    DENIED,
    DENIED6,
    HOST,
    KEPT,
    MOVED,
    RULES,
    SIDECARS,
    carries_data,
    restricted,
)
from helpers.router.sites import stop_server

pytestmark = pytest.mark.kernel

ONLY_KEPT, BOTH_NAMES = ["kept.example.com"], ["kept.example.com", "denied.example.com"]


def each_of(rulesets):
    return pytest.mark.parametrize("rules", rulesets.values(), ids=list(rulesets))


@each_of(RULES | PLAIN | SIDECARS)
def test_connections_end_with_their_name_and_work_again_when_it_returns(rules):
    with open_flows(rules) as machine:
        kept, flows = machine.open(TCP, KEPT), machine.of_each_kind()
        reused = flows[0]
        source_port = reused.near.getsockname()[1]
        assert not machine.has_guard()

        machine.client.allow_only(*ONLY_KEPT)
        assert machine.have_ended(*flows)
        assert machine.going_on(kept) == [True]

        # A load takes the guard away, and the servers send before the daemon has noticed.
        with machine.awaiting_review():
            machine.client.load()
            for flow in flows[2:]:
                flow.far.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                flow.far.send(b"back")
        wait_for(machine.has_guard, "the guard")
        assert machine.have_ended(*flows)

        machine.client.allow_only(*BOTH_NAMES)
        machine.look_up("denied")
        for stream in flows[2:]:
            assert machine.client_is_heard(stream)
        reused.near.close()
        machine.open(TCP, DENIED, port=reused.port, source_port=source_port)
        wait_for(lambda: not machine.has_guard(), "the end of the guard")


@each_of({"init sets": HOST, "example.nft": RULES["example.nft"], "by hand": PLAIN_ROUTER})
@pytest.mark.parametrize("stop", ["stop", "kill"])
def test_connections_end_after_an_edit_while_the_daemon_was_down(rules, stop):
    with open_flows(rules) as machine:
        kept, flows = machine.open(TCP, KEPT), machine.of_each_kind()
        getattr(machine.site, stop)()
        machine.client.write_policy(*ONLY_KEPT)
        if stop == "stop":  # After a crash, the newest addresses are known only from the sets.
            machine.client.load()
        machine.site.start()
        assert machine.have_ended(*flows)
        assert machine.going_on(kept) == [True]


@each_of({"init sets": HOST, "example.nft": RULES["example.nft"]})
@pytest.mark.parametrize("is_down", [False, True], ids=["running", "down"])
def test_only_the_connections_of_a_removed_port_end(rules, is_down):
    with open_flows(rules) as machine:
        web, mail = machine.open(TCP, DENIED, port=8443), machine.open(TCP, DENIED, port=2525)
        if is_down:
            machine.site.stop()
        machine.client.write_policy(*ONLY_KEPT, "denied.example.com:8443")
        machine.site.start() if is_down else machine.client.dnsproxy("reload")
        assert machine.have_ended(mail)
        assert machine.going_on(web) == [True]


def write_file(machine, name, text):
    sets = 'set: ["4#inet#filter#allowed4", "6#inet#filter#allowed6"]\n'
    (machine.site.policies / name).write_text(sets + text)


def test_each_way_of_withdrawing_a_name_ends_its_connections():
    with open_flows(PLAIN_ROUTER) as machine:
        client, site = machine.client, machine.site
        clients = "clients: [10.1.0.5, 'fd00:1::5']\n"

        def ends(withdraw):
            machine.look_up("denied")
            flows = [machine.open(TCP, DENIED), machine.open(UDP, DENIED6)]
            withdraw()
            return machine.have_ended(*flows)

        def reloads(file, text):
            return lambda: ((site.policies / file).write_text(text), client.dnsproxy("reload"))

        assert ends(
            lambda: client.dnsproxy("cache", "clean", "-p", "denied.*.com", "--cut-connections", "-f")
        )
        assert ends(reloads("block.yaml", f"{clients}deny: [denied.example.com]"))
        # The other client fills the same sets, so a network has to be denied to both.
        both = "clients: [10.1.0.5, 'fd00:1::5', 10.2.0.5, 'fd00:2::5']\n"
        deny_networks = reloads("block.yaml", f"{both}deny: [{DENIED}/32, '{DENIED6}/128']")
        reloads("block.yaml", f"{clients}deny: [other.example.com]")()
        assert ends(deny_networks)
        (site.policies / "block.yaml").unlink()

        (site.policies / "names.txt").write_text("denied.example.com\nother.example.com\n")
        client.allow_only(*ONLY_KEPT, {"file": "names.txt"})
        assert ends(reloads("names.txt", "another.example.com\nother.example.com\n"))

        # A grant fills the sets of a policy only if no other endpoint does.
        reloads("endpoints.yaml", sites.ENDPOINTS.partition("---")[0])()
        client.dnsproxy("allow", "denied.example.com", "--for", "5s", "-e", "client")
        assert ends(lambda: None)


@pytest.mark.parametrize("is_down", [False, True], ids=["running", "down"])
def test_the_connections_of_a_removed_endpoint_end(is_down):
    rules = PLAIN_ROUTER._replace(text=PLAIN_ROUTER.text.replace('"client"', '{ "client", "other" }'))
    with open_flows(rules) as machine:
        site = machine.site
        (site.policies / "endpoints.yaml").write_text(sites.ENDPOINTS.partition("---")[0])
        machine.client.write_policy(*ONLY_KEPT)
        write_file(machine, "guest.yaml", "clients: [10.2.0.5]\nallow: [denied.example.com]")
        machine.client.dnsproxy("reload")
        site.other.run("dig", "@10.1.0.1", "denied.example.com")
        flows = [machine.open(kind, DENIED, machine=site.other) for kind in (TCP, UDP)]
        if is_down:
            site.stop()
        (site.policies / "guest.yaml").unlink()
        if is_down:
            machine.client.load()
            site.start()
        machine.client.dnsproxy("reload")
        assert machine.have_ended(*flows)


@each_of({"host": PLAIN_HOST, "router": PLAIN_ROUTER})
def test_a_name_that_goes_while_the_rules_are_lifted_loses_its_connections_when_they_return(rules):
    with open_flows(rules) as machine:
        flows = machine.of_each_kind()
        machine.nft("flush chain inet filter judge")
        with machine.awaiting_review():
            machine.client.allow_only(*ONLY_KEPT)
        assert machine.going_on(*flows) == [True] * 4
        assert not machine.has_guard()

        machine.site.stop()
        machine.site.start()
        wait_for(machine.reviews, "the review of the start")
        assert machine.going_on(*flows) == [True] * 4
        machine.client.load()
        assert machine.have_ended(*flows)


@each_of({"host": PLAIN_HOST, "router": PLAIN_ROUTER})
def test_a_connection_that_another_rule_admits_goes_on_until_that_rule_goes(rules):
    with open_flows(with_rule(rules, "udp sport 5182 accept; tcp dport 2222 accept")) as machine:
        admitted = machine.open(UDP, DENIED, source_port=5182), machine.open(TCP, DENIED6, port=2222)
        other = machine.open(UDP, DENIED)
        machine.client.allow_only(*ONLY_KEPT)
        assert machine.have_ended(other)
        assert [machine.server_is_heard(flow) for flow in admitted] == [True, True]

        machine.nft(f"flush chain inet filter judge\n{rules.text}")
        assert machine.have_ended(*admitted)


def test_a_rule_for_a_user_or_a_mark_counts_for_the_sockets_that_have_it():
    with open_flows(with_rule(PLAIN_HOST, "meta skuid 4711 accept; meta mark 7 accept")) as machine:
        marked, other = machine.open(TCP, DENIED), machine.open(TCP, DENIED)
        os.fchown((of_user := machine.open(UDP, DENIED)).near.fileno(), 4711, -1)
        marked.near.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 7)
        machine.client.allow_only(*ONLY_KEPT)
        assert machine.have_ended(other)
        assert machine.going_on(marked, of_user) == [True, True]


def test_a_connection_to_an_address_that_another_name_has_goes_on():
    with open_flows(PLAIN_HOST) as machine:
        machine.client.allow_only(*BOTH_NAMES, "twin.example.com")
        machine.look_up("twin")  # It has only the IPv4 address.
        shared, other = machine.open(TCP, DENIED), machine.open(TCP, DENIED6)
        machine.site.stop()
        machine.client.write_policy(*ONLY_KEPT, "twin.example.com")
        machine.client.load()  # The sets are empty when the daemon starts.
        machine.site.start()
        assert machine.have_ended(other)
        assert machine.going_on(shared) == [True]


@each_of({"init sets": HOST, "by hand": with_rule(PLAIN_HOST, "tcp flags & syn != syn tcp sport 22 accept")})
def test_a_login_from_a_withdrawn_address_goes_on_also_if_the_kernel_has_missed_its_start(rules):
    with open_flows(rules) as host, host.client.machine.call(lambda: socket.create_server(("", 22))) as sshd:

        def log_in():
            return host.site.world.call(lambda: socket.create_connection(("192.0.2.1", 22), 9, (DENIED, 0)))

        with log_in() as older, sshd.accept()[0] as older_served:
            host.client.forget_connections()
            assert carries_data(older_served, older)  # Now conntrack takes this host for the client.
            with log_in() as login, sshd.accept()[0] as served:
                download = host.open(TCP, DENIED)
                host.client.allow_only(*ONLY_KEPT)
                assert host.have_ended(download)
                assert carries_data(older_served, older)
                assert carries_data(served, login)


def test_a_program_that_dials_from_the_port_of_a_server_is_no_login():
    with open_flows(PLAIN_HOST) as host:
        peers = host.open(TCP, DENIED, source_port=22000), host.open(UDP, DENIED, source_port=700)
        with host.client.machine.call(lambda: socket.create_server(("127.0.0.1", 22000))):
            host.client.allow_only(*ONLY_KEPT)
            assert host.have_ended(*peers)


@each_of({"host": HOST, "router": RULES["containers"]})
def test_a_download_ends_although_conntrack_has_taken_its_server_for_the_client(rules):
    with open_flows(rules) as machine:
        machine.nft("flush ruleset")  # Nothing tracks connections now.
        flows = [
            machine.open(kind, address, port=444) for kind in (TCP, UDP) for address in (DENIED, DENIED6)
        ]
        with machine.awaiting_review():
            machine.client.write_policy(*ONLY_KEPT)
            machine.site.dnsproxy("reload", "--config", machine.site.config, check=False)
        with machine.awaiting_review():
            machine.client.load()
        for flow in flows:
            flow.far.send(b"more")
            assert flow.near.recv(9) == b"more"
        assert machine.have_ended(*flows)


def test_a_verdict_map_with_an_unknown_key_is_a_doubt_and_no_admission():
    rules = PLAIN_HOST._replace(
        text=PLAIN_HOST.text.replace('"world" jump judge', '"world" meta skgid vmap { 0 : jump judge }')
    )
    with open_flows(rules) as host:
        download = host.open(TCP, DENIED)
        host.client.allow_only(*ONLY_KEPT)
        assert host.have_ended(download)


@pytest.mark.parametrize("is_down", [False, True], ids=["running", "down"])
def test_a_renamed_file_keeps_its_connections_and_a_removed_client_loses_them(is_down):
    with open_flows(PLAIN_ROUTER) as machine:
        site, client = machine.site, machine.client

        def edit(change):
            if is_down:
                site.stop()
            change()
            if is_down:
                site.start()
            client.dnsproxy("reload")

        (site.policies / "endpoints.yaml").write_text(sites.ENDPOINTS.partition("---")[0])
        guests = "clients: [10.2.0.5, 10.2.0.6]\nallow: [brief.example.com, routed.example.com]"
        write_file(machine, "guests.yaml", guests)
        client.dnsproxy("reload")
        machine.nft('add rule inet filter forward iifname "other" jump judge')
        site.other.run("dig", "@10.1.0.1", "brief.example.com", "routed.example.com")
        staying, leaving = (machine.open(TCP, each, machine=site.other) for each in (MOVED, "198.51.100.4"))

        def rename():
            (site.policies / "guests.yaml").unlink()
            write_file(machine, "visitors.yaml", guests.replace(", routed.example.com", ""))

        edit(rename)
        wait_for(lambda: any(each["ended"] for each in machine.reviews()), "the end of a connection")
        assert machine.going_on(staying, leaving) == [True, False]

        site.other.run("dig", "@10.1.0.1", "brief.example.com")
        machine.nft("insert rule inet filter judge ip saddr 10.2.0.5 ct state new drop")
        edit(lambda: write_file(machine, "visitors.yaml", "clients: [10.2.0.6]\nallow: [brief.example.com]"))
        assert machine.have_ended(staying)


def test_the_off_switch_ends_nothing_and_takes_the_guard_away_until_its_own_end(tmp_path):
    file = tmp_path / "switched-off"
    patch = f"import pathlib, dnsproxy.daemon.firewall.switch as off; off.FILE = pathlib.Path({str(file)!r})"
    with open_flows(PLAIN_HOST, patch=patch) as host:
        site, kept, ended = host.site, host.open(TCP, KEPT), host.open(UDP, DENIED)
        (site.policies / "block.yaml").write_text(f"clients: [host]\ndeny: [{DENIED}/32]")
        host.client.dnsproxy("reload")
        assert host.have_ended(ended)

        file.touch()
        wait_for(lambda: not host.has_guard(), "the removal of the guard")
        wait_for(lambda: host.look_up("denied") or DENIED in host.client.sets(), "the denied address")
        meanwhile = host.open(TCP, DENIED)
        file.unlink()
        assert host.have_ended(meanwhile)
        assert host.going_on(kept) == [True]


def test_an_upload_from_a_low_port_does_not_come_back_as_a_login():
    with open_flows(HOST) as host:
        upload = host.open(TCP, DENIED, port=8443, source_port=2000)
        host.client.allow_only(*ONLY_KEPT)
        host.await_end(upload)
        assert not host.client_is_heard(upload)


def test_a_connection_behind_dnat_or_in_a_zone_and_a_ping_end_too():
    further = f"""table inet more {{
        chain zones {{ type filter hook prerouting priority raw; meta l4proto udp ct zone set 7; }}
        chain nat {{ type nat hook prerouting priority dstnat; ip daddr {MOVED} dnat ip to {DENIED}; }}
    }}"""
    with open_flows(PLAIN_ROUTER._replace(text=PLAIN_ROUTER.text + further)) as machine:
        site = machine.site
        zoned = machine.open(UDP, DENIED, port=7001)
        assert pings(site.client, DENIED)
        with sites.open_connection(site.client, MOVED) as near, machine.client.accept() as far:
            machine.client.allow_only(*ONLY_KEPT)
            assert machine.have_ended(zoned)
            wait_for(lambda: f"={DENIED} " not in site.router.run("conntrack", "-L").stdout, "the last entry")
            assert not carries_data(far, near)


@pytest.mark.parametrize("is_down", [False, True], ids=["running", "down"])
def test_if_the_rules_leave_a_doubt_the_enforced_clients_get_one_reset(is_down):
    rules = with_rule(PLAIN_ROUTER, "tcp dport 2222 limit rate 1000/second accept")
    with open_flows(rules._replace(text=rules.text.replace('"client"', '{ "client", "other" }'))) as machine:
        site = machine.site
        (site.policies / "endpoints.yaml").write_text(sites.ENDPOINTS.partition("---")[0])
        machine.client.dnsproxy("reload")
        enforced = machine.open(TCP, DENIED, port=2222)
        free = machine.open(TCP, DENIED, port=2222, machine=site.other)
        if is_down:
            site.stop()
        machine.client.write_policy(*ONLY_KEPT)
        with machine.awaiting_review() if not is_down else ExitStack():
            site.start() if is_down else machine.client.dnsproxy("reload")
        wait_for(machine.reviews, "a review")
        assert machine.going_on(enforced, free) == [False, True]

        again = machine.open(TCP, DENIED, port=2222)
        with machine.awaiting_review():
            machine.client.load()
        site.stop()
        site.start()
        wait_for(machine.reviews, "the review of the start")
        assert machine.going_on(again, free) == [True, True]


def test_expiry_and_a_set_that_only_routes_end_nothing():
    with open_flows(PLAIN_HOST, zombies={"per_endpoint": 0}) as host:
        client, site = host.client, host.site
        route = "clients: [host]\nmode: sets\nset: 4#inet#filter#vpn\nallow: [routed.example.com]"
        host.nft(
            "add set inet filter vpn { type ipv4_addr; }; insert rule inet filter judge ip daddr @vpn accept"
        )
        (site.policies / "route.yaml").write_text(route)
        client.write_policy(*BOTH_NAMES, "brief.example.com", resolve=["routed.example.com"])
        client.dnsproxy("reload")
        host.look_up("routed", "brief")
        routed, expired = host.open(TCP, "198.51.100.4"), host.open(TCP, MOVED)
        withdrawn = host.open(TCP, DENIED)
        site.wait_for_collected(lambda: MOVED not in client.sets(), "the end of the lease")

        (site.policies / "route.yaml").unlink()
        client.write_policy(*ONLY_KEPT, "brief.example.com", resolve=["routed.example.com"])
        client.dnsproxy("reload")
        assert host.have_ended(withdrawn)
        assert host.going_on(routed, expired) == [True, True]


@each_of(RULES | {"by hand": PLAIN_ROUTER})
def test_an_allowed_connection_outlasts_its_lease_a_flush_a_restart_and_a_take_over(rules):
    with open_flows(rules) as machine:
        site, flows = machine.site, [machine.open(kind, KEPT) for kind in (TCP, UDP)]
        site.wait_for_collected(lambda: KEPT in site.zombies(), "the end of the lease")
        site.look(passes=2)
        site.collect()
        assert KEPT in machine.client.sets()

        site.stop()
        machine.client.load()
        assert machine.going_on(*flows) == [True, True]  # The sets are empty.
        site.start()

        site.successor()
        site.await_log("took over")
        wait_for((site.directory / "admin.sock").exists, "the successor's socket")
        withdrawn = machine.open(TCP, DENIED)
        machine.client.allow_only(*ONLY_KEPT)
        assert machine.have_ended(withdrawn)
        assert machine.going_on(*flows) == [True, True]


def test_a_connection_to_a_followed_name_outlasts_a_change_of_its_address():
    with restricted(HOST) as host:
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


def test_a_device_that_the_hosts_set_has_admitted_keeps_the_address_and_ends_with_its_name():
    """The device asks a resolver on the router, so the lookup is the host's."""
    with open_flows(PLAIN_HOST, cache={"renew": False}) as router:
        site = router.site
        router.client.allow_only(*BOTH_NAMES, "brief.example.com")
        router.look_up("brief")
        download = router.open(TCP, MOVED, machine=site.client)
        site.wait_for_collected(lambda: MOVED in site.zombies(), "the end of the lease")
        site.look(passes=2)
        site.collect()
        assert MOVED in router.client.sets()

        with router.awaiting_review():
            router.client.allow_only(*BOTH_NAMES)
        assert router.going_on(download) == [False]


def test_a_set_for_logins_keeps_no_address_for_the_connection_of_another_machine():
    logins = "table inet filter { set admins { type ipv4_addr; }; }"
    with open_flows(PLAIN_HOST._replace(text=PLAIN_HOST.text + logins), cache={"renew": False}) as router:
        site = router.site
        (site.policies / "admins.yaml").write_text(
            "clients: [host]\nallow: [{name: brief.example.com, follow: true, set: 4#inet#filter#admins}]"
        )
        router.client.dnsproxy("reload")
        wait_for(lambda: MOVED in router.client.sets(), "the followed address")
        router.open(TCP, MOVED, machine=site.other)
        stop_server(site, router.client.server)
        site.nsd({"example.com": f"brief 1 A {DENIED}"})
        wait_for(lambda: site.look() or MOVED not in router.client.sets(), "the end of the former address")


def test_a_saved_guard_loads_and_goes_with_the_next_start_or_with_firewall_off():
    with open_flows(PLAIN_HOST) as host:
        site, flows = host.site, host.of_each_kind()
        host.client.allow_only(*ONLY_KEPT)
        assert host.have_ended(*flows)
        assert site.dnsproxy("status", "--config", site.config).returncode == 0
        saved = f"flush ruleset\n{host.nft('list ruleset')}"

        site.stop()
        host.client.dnsproxy("firewall", "off")
        assert not host.has_guard()
        host.nft(saved)
        host.client.write_policy(*BOTH_NAMES)
        site.start()
        wait_for(lambda: not host.has_guard(), "the removal at the start")
        host.nft(saved)
        wait_for(lambda: not host.has_guard(), "the removal after a load")


def test_the_entries_go_although_the_guard_is_full():
    with open_flows(PLAIN_HOST, patch="import dnsproxy.daemon.ending.ended as ended; ended.MOST = 1") as host:
        flows = host.of_each_kind()
        host.client.allow_only(*ONLY_KEPT)
        host.await_end(*flows)
        guarded = host.nft("list table inet dnsproxy-ended")
        assert sum(f". {flow.port} " in guarded for flow in flows) == 1


def test_status_fails_while_conntrack_cannot_be_changed(tmp_path):
    (refusing := tmp_path / "refusing").touch()
    # The kernel refuses a request of a type that it does not know.
    patch = f"""import os, dnsproxy.linux.flows as flows
real = flows.delete
def delete(entries):
    flows._IPCTNL_MSG_CT_DELETE = 0x1FF if os.path.exists({str(refusing)!r}) else 0x102
    real(entries)
flows.delete = delete"""
    # The rule leaves a doubt, and a deletion that has failed must not count as the one reset.
    with open_flows(with_rule(PLAIN_HOST, "tcp dport 2222 limit rate 1/day accept"), patch=patch) as host:
        download = host.open(TCP, DENIED, port=2222)
        host.client.allow_only(*ONLY_KEPT)
        host.site.await_log("cannot end the connections")
        status = host.site.dnsproxy("status", "--config", host.site.config, check=False)
        assert status.returncode == 1
        assert "refuses to delete conntrack entries" in status.stdout
        refusing.unlink()
        host.await_end(download)
        wait_for(lambda: not host.site.admin("GET", "/v1/status")["broken"], "the recovery")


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
