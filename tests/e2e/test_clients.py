"""Short files for several machines on two links, with the real daemon and real packets."""

import json
from contextlib import closing
from itertools import product

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.policies.machine_walk import NAMES, TUNNEL, Machine
from helpers.router.home import document, native, passes
from helpers.router.sites import ask_admin, open_connection
from helpers.router.two_links import REPEATER, TARGETS, two_links
from releases.scenario import RELEASE_0_13, with_code_of

pytestmark = pytest.mark.kernel

A, B, C = NAMES
EVERYBODY = {"everybody.yaml": document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])}


@pytest.fixture
def router():
    with two_links() as made:
        yield made


@pytest.fixture
def tv(router):
    router.place(machine := Machine("tv", 1, 5, "02:00:00:00:00:05"))
    return machine


@pytest.fixture
def pc(router):
    router.place(machine := Machine("pc", 1, 20, "02:00:00:00:00:06"))
    return machine


def short(*clients, **rules):
    return "".join(f"{key}: {json.dumps(value)}\n" for key, value in {"clients": clients, **rules}.items())


def files(**texts):
    return EVERYBODY | {f"{name}.yaml": text for name, text in texts.items()}


def names_of(router, machine, version=4):
    return [name for name in NAMES if router.resolves(machine, version, name)]


def test_the_first_query_of_a_machine_gets_the_files_of_its_address(router, tv, pc):
    router.edit(files(strict=short("10.1.0.5", deny=[A]), tv=document("Endpoint", "tv", macs=[tv.mac])))
    assert [router.answers(tv, 4, A), router.answers(pc, 4, A)] == [False, True]
    assert "files strict" in router.run("endpoints", "show", "10.1.0.5")
    assert "default/everybody" in router.run("endpoints", "show", "fd00:1::14")


def test_a_machine_that_parts_keeps_the_addresses_that_it_may_still_have(router, tv, pc):
    router.edit(files(phones=short(tv.mac, pc.mac, allow=[A, B]), office=short("10.1.0.64/26", deny=[B])))
    assert names_of(router, tv) == names_of(router, pc) == [A, B]
    router.closes_connections = False
    with closing(open_connection(router.namespace_of(pc), TARGETS[B][4])) as of_pc:
        tv.number = 70
        router.place(tv)
        wait_for(lambda: not router.connects(tv, 4, B), "the denial for its new address")
        assert router.connects(tv, 4, A)  # without a new lookup
        assert "default/phones-office" in router.endpoints()
        of_pc.sendall(b"x")
        of_pc.settimeout(0.3)
        with pytest.raises(TimeoutError):  # A cut connection is reset.
            of_pc.recv(1)


# Every load of the chains takes a while, as on a small router.
SLOW_CHAINS = """
import asyncio
from dnsproxy.daemon.firewall.firewall import Plane

async def enforce(self, force, real=Plane.enforce):
    await asyncio.sleep(0.3)
    await real(self, force)

Plane.enforce = enforce
"""
SECOND_LINKS = {
    "free": {},
    "audited": {"second": short("10.2.0.0/24", mode="audit", allow=[])},
    "block list": {"second": short("10.2.0.0/24", deny=[C])},
}


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("kind", SECOND_LINKS)
def test_the_first_connection_after_a_move_from_a_restricted_link_passes(router, tv, kind, version):
    laptop = document("Endpoint", "laptop", macs=[tv.mac]) if version == 4 else short(tv.mac, deny=[C])
    first = short("10.1.0.0/24", "fd00:1::/64", allow=[A])
    for name, text in files(laptop=laptop, first=first, **SECOND_LINKS[kind]).items():
        (router.policies / name).write_text(text)
    router.start(patch=SLOW_CHAINS)
    assert names_of(router, tv, version) == [A]
    assert not router.connects(tv, version, B)

    tv.link = 2
    router.place(tv, [version])
    assert router.answers(tv, version, B)
    assert router.connects(tv, version, B)


@pytest.mark.parametrize("version", [4, 6])
def test_a_machine_that_returns_at_once_gets_the_files_of_its_former_link(router, version):
    # However slow this test is, no entry fails before the machine is back.
    for link in 1, 2:
        router.router.batch(
            f"ntable change name {table}_cache dev x{link} ucast_probes 99" for table in ("arp", "ndisc")
        )
        # A bridge that loses its last port would drop its entries.
        router.router.batch([f"link add port{link} up master x{link} type veth peer end{link}"])
        router.router.batch([f"link set end{link} arp off up"])
    laptop = Machine("laptop", 1, 5, "02:00:00:00:00:05")
    router.place(laptop, [version])
    links = {"first": short("10.1.0.0/24", allow=[A]), "second": short("10.2.0.0/24", allow=[A, B])}
    router.edit(files(laptop=short(laptop.mac, deny=[C]), **links))
    assert not router.answers(laptop, version, B)

    laptop.link = 2
    router.place(laptop, [version])
    assert router.resolves(laptop, version, B)

    laptop.link = 1
    router.place(laptop, [version])
    assert not router.answers(laptop, version, B)
    wait_for(lambda: not router.connects(laptop, version, B), "the chain of the first link")


@pytest.mark.parametrize("is_static", [False, True], ids=["learned", "static"])
def test_a_machine_on_a_trunk_is_restricted_on_both_links_until_it_leaves_one(router, tv, is_static):
    def link_local(link):
        return router.router.run("ip", "neighbour", "show", "fe80::5", "dev", f"x{link}").stdout

    if is_static:
        router.router.batch([f"neighbour replace 10.1.0.5 dev x1 lladdr {tv.mac} nud permanent"])
    router.edit(files(nas=short(tv.mac, deny=[C]), first=short("10.1.0.0/24", allow=[A])))
    assert names_of(router, tv) == [A]
    router.plug(second := Machine("second", 2, 5, tv.mac))
    # Such a machine has the same link-local address on each link.
    for end in tv, second:
        router.namespace_of(end).address("router", "fe80::5/64")
        router.router.batch([f"neighbour replace fe80::5 dev x{end.link} lladdr {tv.mac} nud stale"])
    wait_for(lambda: f"{tv.mac} is on x1 and x2" in router.run("status"), "the advice")
    for _ in range(2):
        for end, version in product((tv, second), (4, 6)):
            assert names_of(router, end, version) == [A]
            assert not router.connects(end, version, B)
        router.restart()

    if is_static:
        assert "PERMANENT" in router.router.run("ip", "neighbour", "show", "10.1.0.5").stdout
    else:
        router.namespace_of(tv).batch(["address flush dev router"])
        wait_for(lambda: names_of(router, second) == [A, B], "the end of the first link")
        assert (tv.mac in link_local(1), tv.mac in link_local(2)) == (False, True)


def test_a_machine_that_joins_a_trunk_keeps_its_connections_and_its_leases(router, tv):
    links = {"first": short("10.1.0.0/24", allow=[A]), "second": short("10.2.0.0/24", allow=[B])}
    router.edit(files(nas=short(tv.mac, deny=[C]), **links))
    assert names_of(router, tv) == [A]
    router.closes_connections = False
    with closing(open_connection(router.namespace_of(tv), TARGETS[A][4])) as connection:
        router.plug(second := Machine("second", 2, 5, tv.mac))
        wait_for(lambda: f"{tv.mac} is on x1 and x2" in router.run("status"), "the advice")
        assert router.resolves(second, 4, B)
        assert router.connects(tv, 4, A)
        connection.sendall(b"x")
        connection.settimeout(0.3)
        with pytest.raises(TimeoutError):  # A cut connection is reset.
            connection.recv(1)


def test_why_explains_the_exception_and_its_advice_works(router, tv):
    texts = files(tv=short(tv.mac, allow=[A]), office=short("10.1.0.0/29", allow=[B]))
    router.edit(texts)
    assert names_of(router, tv) == [A]
    explanation = router.run("why", B, "-e", "10.1.0.5")
    assert "office.yaml:1 is for its present address" in explanation
    assert f'add "{tv.mac}" to `clients`' in explanation
    assert "present address" not in router.run("why", C, "-e", "10.1.0.5")
    router.edit(texts | files(office=short("10.1.0.0/29", tv.mac, allow=[B])))
    assert names_of(router, tv) == [A, B]


def test_learn_names_the_endpoints_that_a_networks_policy_reaches(router, tv, pc):
    texts = files(
        lan=short("10.1.0.0/24", allow=[], mode="audit"), tv=document("Endpoint", "tv", macs=[tv.mac])
    )
    router.edit(texts)
    assert router.answers(tv, 4, B)
    assert router.resolves(pc, 4, A)
    wait_for(lambda: f"{A}:443" in router.run("learn", "lan"), "the audited connection")
    router.edit(texts | files(nas=document("Endpoint", "nas", addresses=["10.1.0.30"])))
    preview = router.run("learn", "lan")
    assert "also restricts default/nas, default/tv" in preview
    assert "Everything that was seen" not in preview
    assert "also restricts" in router.run("learn", "lan", "--apply")
    assert names_of(router, tv) == names_of(router, pc) == [A]


def test_a_file_with_only_an_address_of_this_host_is_an_error_that_stops_no_start(router, tv):
    mistake = files(gateway=short("10.1.0.1", allow=[A]), tv=short("10.1.0.5", allow=[A]))
    router.edit(mistake)
    assert names_of(router, tv) == [A]
    for command in "check", "status":
        done = router.dnsproxy(command, "--config", router.config, check=False)
        assert done.returncode
        assert "write `clients: [host]`" in " ".join((done.stdout + done.stderr).split())

    # It holds up no other edit, but an edit cannot add such a file.
    router.edit(mistake | files(tv=short("10.1.0.5", allow=[B])))
    (router.policies / "other.yaml").write_text(short("fd00:2::1", allow=[]))
    assert "other.yaml:1:1: applies to nobody" in router.run("reload")
    router.restart()
    assert names_of(router, tv) == [B]

    (router.policies / "other.yaml").unlink()
    router.edit(files(inventory=short("10.1.0.1", "10.1.0.5", allow=[A])))
    assert "note: 10.1.0.1 is this host" in router.run("check")
    assert router.dnsproxy("status", "--config", router.config, check=False).returncode == 0


def test_an_endpoint_that_a_file_lists_in_part_gets_a_note(router):
    site = document("Endpoint", "site", addresses=["10.1.0.0/24", "10.2.0.0/24"])
    router.edit(files(site=site, guests=short("10.2.0.0/24", allow=[A])))
    for command in "check", "status":
        assert "10.2.0.0/24 of default/site, but not to 10.1.0.0/24" in router.run(command)


# -- the user's own rules

SHARED_SET = """
table inet mine {
    set allowed4 { type ipv4_addr; }
    chain forward {
        type filter hook forward priority 0;
        ct state established accept
        ip daddr @allowed4 accept
        reject with tcp reset
    }
}
"""


@pytest.mark.parametrize("command", ["grant", "save", "learn"])
def test_a_new_name_enters_the_set_that_a_file_shares_with_the_host(router, tv, command):
    router.amend(firewall={"inside": []})
    router.router.run("nft", "-f", "-", stdin=SHARED_SET)
    mode = "audit" if command == "learn" else "enforce"
    router.edit(files(all=short("host", "10.1.0.0/24", allow=[A], set="4#inet#mine#allowed4", mode=mode)))
    assert router.answers(tv, 4, B) == (command == "learn")
    assert not router.connects(tv, 4, B)

    words = {"grant": ["allow", B, "-e"], "save": ["allow", B, "--save", "-e"], "learn": ["learn", "--apply"]}
    sharing = "rules then let default/host" if command == "grant" else "shared with default/host"
    assert sharing in router.run(*words[command], "all" if command == "learn" else "10.1.0.5")
    assert names_of(router, tv) == [A, B]
    if command != "learn":
        assert not router.answers("host", 4, B)


OWN_SETS = """
table inet dnsproxy {
    set ep.default.lan.addr4 { type ipv4_addr; }
    chain forward {
        type filter hook forward priority 0;
        ct state established accept
        ip saddr 10.1.0.0/24 ip daddr @ep.default.lan.addr4 accept
        meta l4proto tcp reject with tcp reset
        reject
    }
}
"""


def test_status_and_doctor_name_the_sets_of_a_client_that_a_second_file_takes(router, tv, pc):
    router.amend(firewall={"inside": []})
    router.router.run("nft", "-f", "-", stdin=OWN_SETS)
    lan = files(lan=short("10.1.0.0/24", allow=[A]))
    router.edit(lan)
    assert names_of(router, tv) == [A]
    assert router.dnsproxy("status", "--config", router.config, check=False).returncode == 0

    router.edit(lan | files(tv=short("10.1.0.5", deny=[B])))
    wait_for(lambda: "use ep.default.tv.addr4 in your rules too" in router.run("status"), "the finding")
    for command in "status", "doctor":
        done = router.dnsproxy(command, "--config", router.config, check=False)
        assert (done.returncode != 0, "ep.default.tv.addr4" in done.stdout) == (True, True)

    router.router.run(
        "nft", "insert rule inet dnsproxy forward ip saddr 10.1.0.5 ip daddr @ep.default.tv.addr4 accept"
    )
    wait_for(lambda: "in your rules too" not in router.run("status"), "the end of the finding")
    assert names_of(router, tv) == names_of(router, pc) == [A]


# -- the other IP version


def await_gap(router, text):
    wait_for(lambda: text in router.run("status"), "the gap")
    assert "NOT ENFORCING" in router.run("status")


def test_a_denial_covers_the_other_version(router, tv, pc):
    router.edit(files(tv=short("10.1.0.5", deny=[A])))
    wait_for(lambda: names_of(router, tv, 6) == [B, C], "the denial over IPv6")
    assert names_of(router, pc, 6) == NAMES


def test_a_restricted_link_has_its_ipv6_from_the_first_packet(router, pc):
    free = document("Endpoint", "pc", addresses=["10.1.0.20"])
    router.edit(
        files(guests=document("Endpoint", "guests", addresses=["10.1.0.0/24"]) + native("guests", A), pc=free)
    )
    new, elsewhere = Machine("new", 1, 9, "02:00:00:00:00:09"), Machine("other", 2, 9, "02:00:00:00:00:0a")
    for machine in new, elsewhere:
        router.place(machine, versions=[6])
    assert [router.connects(each, 6, B) for each in (new, elsewhere, pc)] == [False, True, True]
    assert names_of(router, new, 6) == [A]

    # The rules of a boot give the same results.
    router.stop()
    router.router.run("nft", "flush ruleset")
    router.dnsproxy("firewall", "close", "--config", router.config)
    assert [router.connects(each, 6, B) for each in (new, elsewhere, pc)] == [False, True, True]


def test_close_keeps_the_table_of_a_killed_daemon_and_a_start_or_off_ends_it(router, tv, pc):
    def close(config):
        command = "firewall", "close", "--config", config, "--state", router.directory / "none"
        return router.dnsproxy(*command, check=False)

    def chains():
        return router.router.run("nft", "list chains").stdout

    router.edit(files(tv=short(tv.mac, allow=[A])))
    assert names_of(router, tv) == [A]
    router.kill()
    assert router.connects(tv, 4, A)
    for _ in range(2):
        done = close(router.config)
        assert done.returncode == 0, done.stderr
        assert (router.connects(tv, 4, A), router.connects(pc, 4, A)) == (False, True)
    assert "chain ep.default/tv" in chains()  # Such chains may be all that restricts a service or a user.

    (broken := router.directory / "broken.yaml").write_text("[")
    assert "all forwarding is closed" in close(broken).stdout
    assert not passes(router.namespace_of(pc), TARGETS[A][4])
    router.log.unlink()
    router.start()
    wait_for(lambda: "-gate-" not in chains(), "the end of the closing rules")
    assert (names_of(router, tv), names_of(router, pc)) == ([A], NAMES)

    router.kill()
    assert close(router.config).returncode == 0
    assert "removed" in router.run("firewall", "off")
    assert chains() == ""


def test_a_device_that_comes_later_and_uses_only_the_other_version_is_found(router, pc):
    router.edit(files(tv=short("10.1.0.5", allow=[A])))
    assert names_of(router, pc, 6) == NAMES
    late = Machine("late", 1, 5, "02:00:00:00:00:05")
    router.place(late, versions=[6])
    router.answers(late, 6, A)
    assert "no machine has 10.1.0.5" in router.run("status")

    router.place(other := Machine("other", 1, 6, "02:00:00:00:00:07"))
    router.place(late)
    # The kernel's last search for the address has to fail first, or it would find the machine by itself.
    router.router.run("ip", "-4", "neighbour", "flush", "all")
    router.answers(other, 6, A)
    wait_for(lambda: not router.answers(late, 6, B), "the restriction")
    assert "no machine has" not in router.run("status")


def test_a_free_neighbour_behind_a_repeater_notices_nothing_even_after_a_sleep(router):
    strict, free = Machine("strict", 2, 7, None), Machine("free", 2, 30, None)
    router.place(strict)
    router.edit(files(strict=short("10.2.0.7", allow=[A])))
    wait_for(lambda: not router.connects(strict, 6, B), "the guess")

    router.place(free)
    assert router.connects(free, 4, B)  # Its very first packet passes.
    assert names_of(router, free) == NAMES
    await_gap(router, f"other machines send with its MAC address {REPEATER}")
    stored = router.directory / "state/last-machines.json"
    wait_for(lambda: json.loads(stored.read_text())["shared"], "the proof")

    router.namespace_of(free).batch(["address del 10.2.0.30/24 dev router"])
    router.router.run("ip", "neighbour", "flush", "all")
    router.restart()
    assert names_of(router, strict) == [A]
    await_gap(router, "default/strict is unrestricted over IPv6")
    assert names_of(router, free, 6) == NAMES


def test_a_gap_in_a_tunnel_fails_status_but_concerns_only_its_endpoint(router, tv):
    router.place(peer := Machine("peer", TUNNEL, 2, None))
    router.edit(files(peer=short("10.3.0.2", allow=[A]), tv=short(tv.mac, allow=[A])))
    await_gap(router, "default/peer is unrestricted over IPv6, since it is behind a tunnel on x3")
    assert router.connects(peer, 6, B)
    assert ask_admin(router.directory / "admin.sock", "GET", "/readyz")[0] == 200
    assert "behind a tunnel" in router.run("why", B, "-e", "peer")
    assert "no rule allows" in router.run("why", B, "-e", "tv")

    router.edit(files(peer=short("10.3.0.2", "fd00:3::2", allow=[A])))
    assert "state ENFORCING" in router.run("status")
    assert not router.connects(peer, 6, B)

    router.edit(files(peer=short("10.3.0.2", allow=[A])))
    router.router.batch(["address del fd00:3::1/64 dev x3"])
    wait_for(lambda: "state ENFORCING" in router.run("status"), "the end of the gap")


def test_a_second_router_is_a_gap_only_if_it_carries_the_other_version(router, pc):
    router.router.route("10.9.0.0/24", pc.address())
    router.edit(files(behind=short("10.9.0.5", allow=[A])))
    assert "state ENFORCING" in router.run("status")
    router.router.route("fd00:9::/64", pc.address(6))
    await_gap(router, "default/behind is unrestricted over IPv6, since it is behind another router on x1")


def test_ipv6_in_a_tunnel_is_no_gap_for_a_link_without_it(router):
    router.router.batch(["address del fd00:2::1/64 dev x2"])
    router.place(Machine("peer", TUNNEL, 2, None))
    machines = Machine("strict", 2, 7, None), Machine("free", 2, 30, None)
    for machine in machines:
        router.place(machine, versions=[4])
    router.edit(files(strict=short("10.2.0.7", allow=[A])))
    assert [names_of(router, machine) for machine in machines] == [[A], NAMES]
    wait_for(
        lambda: (
            REPEATER.replace(":", "")
            in (router.directory / "state/last-machines.json").read_text().partition("shared")[2]
        ),
        "the proof",
    )
    assert "state ENFORCING" in router.run("status")


def test_the_elements_for_a_restricted_network_grow_with_its_machines(router):
    router.edit(files(guests=short("10.1.0.0/24", allow=[A])))
    entries = [(f"10.1.0.{number}", f"fd00:1::{number}") for number in range(100, 200)]
    router.router.batch(
        f"neighbour add {address} dev x1 lladdr 02:00:00:00:02:{number:02x} nud stale"
        for number, both in enumerate(entries)
        for address in both
    )

    def rules():
        return router.router.run("nft", "list", "ruleset").stdout

    wait_for(lambda: rules().count("02:00:00:00:02:63") >= 2, "the last machine")
    assert rules().count("02:00:00:00:02:") <= 10 * len(entries)


def test_check_advises_the_mac_address_in_both_forms(router):
    long = document("Endpoint", "pc", addresses=["10.1.0.20"]) + native("pc", A)
    for name, text in files(
        tv=short("10.1.0.5", allow=[A]), pc=long, lan=short("10.2.0.0/24", allow=[A])
    ).items():
        (router.policies / name).write_text(text)
    notes = router.run("check")
    assert [notes.count(each) for each in ("add its MAC address", "add its `macs`")] == [1, 1]


@pytest.mark.parametrize("client", ["10.1.0.5", "10.1.0.0/24", "10.3.0.5"])
def test_a_denial_covers_the_other_version_without_our_firewall_too(router, tv, client):
    router.place(peer := Machine("peer", TUNNEL, 5, None))
    router.amend(firewall={"inside": []})
    router.edit(files(ads=short(client, deny=[A])))
    if client == peer.address():
        assert "add its IPv6 addresses" in router.run("status")
    else:
        wait_for(lambda: not router.answers(tv, 6, A), "the denial over IPv6")
        assert router.answers(tv, 6, B)
        assert router.answers(peer, 6, A)


def test_commands_take_a_mac_address_and_say_who_else_gets_a_saved_name(router, tv, pc):
    router.edit(files(lan=short("10.1.0.0/24", allow=[A]), tv=document("Endpoint", "tv", macs=[tv.mac])))
    assert names_of(router, tv) == names_of(router, pc) == [A]
    assert "default/tv" in router.run("endpoints", "show", tv.mac.upper())
    assert "default/tv" in router.run("why", B, "-e", tv.mac)
    assert f"holds for {tv.mac} (default/tv), 10.1.0.0/24" in router.run("allow", B, "-e", "lan", "--save")
    assert names_of(router, tv) == [A, B]
    assert "it holds for" not in router.run("allow", C, "-e", tv.mac, "--save")
    assert (names_of(router, tv), names_of(router, pc)) == ([A, B, C], [A, B])


def test_the_record_of_a_machine_follows_it_to_another_name(router, tv, pc):
    router.edit(files(guests=short("10.2.0.0/24", deny=[C]), phones=short(tv.mac, pc.mac, allow=[A])))
    assert router.resolves(pc, 4, A)
    tv.link = 2
    router.place(tv)
    assert not router.answers(tv, 4, B)
    tv.link = 1
    router.place(tv)
    assert router.resolves(tv, 4, A)
    wait_for(lambda: "default/phones-guests" not in router.endpoints(), "the return of the machine")
    assert f"{B}." in [row.get("name") for row in router.admin("GET", "/v1/seen?endpoint=phones")]


# -- the state of 0.13.0


def test_0_13_0_starts_again_beside_the_rules_for_a_parted_file_with_found_machines(router, tv, tmp_path):
    router.place(guest := Machine("guest", 2, 5, "02:00:00:00:00:07"))
    router.edit(
        files(inventory=short("10.1.0.5", "10.2.0.5", allow=[A]), vlan=short("10.2.0.0/24", deny=[C]))
    )
    wait_for(lambda: names_of(router, guest, 6) == [A], "the machine of the part")
    router.stop()
    router.log.unlink()
    router.start(patch=with_code_of(RELEASE_0_13, tmp_path))
    wait_for(router.is_enforcing, "the rules of that release")
    assert names_of(router, tv) == names_of(router, guest) == [A]


@pytest.mark.parametrize("takes_over", [False, True], ids=["restart", "take-over"])
def test_what_0_13_0_has_stored_under_a_numbered_name_reaches_its_own_clients(
    router, tv, pc, tmp_path, takes_over
):
    router.place(guest := Machine("guest", 2, 5, "02:00:00:00:00:07"))
    # That release called the guest `inventory`, the television `inventory-2`, and the computer `inventory-3`.
    texts = files(
        inventory=short("10.2.0.5", "10.1.0.5", "10.1.0.20", allow=[A, B]),
        vlan=short("10.2.0.0/24", deny=["ads.test"]),
        work=short("10.1.0.20", deny=["games.test"]),
    )
    for name, text in texts.items():
        (router.policies / name).write_text(text)
    router.start(patch=with_code_of(RELEASE_0_13, tmp_path))
    assert {"default/inventory-2", "default/inventory-3"} <= router.endpoints()
    assert [
        router.resolves(guest, 4, A),
        router.resolves(tv, 4, B),
        router.answers(tv, 4, "refused.test"),
    ] == [True, True, False]
    router.admin("POST", f"/v1/grants?endpoint=inventory&name={C}&seconds=3600")
    router.admin("POST", "/v1/audits?endpoint=inventory-3&seconds=3600")
    wait_for((router.directory / "state/last-rules.jsonl").exists, "the copy of the rules")

    if takes_over:
        former = router.proxy
        router.successor()
        router.await_log("took over")
        assert former.wait(PATIENCE) == 0
    else:
        router.restart()
    for _ in range(2):  # The second start must move nothing again.
        assert router.endpoints() >= {"default/inventory", "default/inventory-vlan", "default/work"}
        leases = {(row["endpoint-id"], row["fqdn"]) for row in router.admin("GET", "/v1/lookups")}
        assert {each for each in leases if each[1] in (f"{A}.", f"{B}.")} == {
            ("default/inventory-vlan", f"{A}."),
            ("default/inventory", f"{B}."),
        }
        assert [router.connects(guest, 4, A), router.connects(tv, 4, B), router.connects(tv, 4, A)] == [
            True,
            True,
            False,
        ]
        refused = {
            row["endpoint-id"]
            for row in router.admin("GET", "/v1/seen")
            if row.get("name") == "refused.test."
        }
        assert refused == {"default/inventory"}
        assert [router.answers(each, 4, C) for each in (guest, tv)] == [True, False]
        assert [router.answers(each, 4, "any.test") for each in (guest, tv, pc)] == [False, False, True]
        router.restart()
