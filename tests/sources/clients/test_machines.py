"""A machine gets every file that lists it: the situations of docs/design/clients.md, one by one."""

import json
from ipaddress import ip_address
from itertools import permutations
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from helpers.policies.machine_walk import NAMES, Listing, Machine, Walk
from helpers.policies.paper_router import REPEATER, paper_router
from helpers.router.home import document, native
from helpers.variants import exhaustive_after

from dnsproxy.daemon import last_machines
from dnsproxy.explain.entries import homes
from dnsproxy.explain.status import machines as machine_findings
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.sources.clients import machines, shared_macs, sightings
from dnsproxy.sources.clients.arrangement import with_all_sources
from dnsproxy.sources.clients.whereabouts import Link
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.mistakes import missed_clients
from dnsproxy.wire import names

TV, PC = "02:00:00:00:00:05", "02:00:00:00:00:06"
EVERYBODY = {"everybody.yaml": document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])}
A, B, C = NAMES


def short(*clients, **rules):
    return json.dumps({"clients": clients, **rules})


@pytest.fixture
def router(tmp_path):
    with paper_router(tmp_path) as made:
        made.see(TV, 1, "10.1.0.5", "fd00:1::5")
        made.see(PC, 1, "10.1.0.20", "fd00:1::20")
        yield made


def edit(router, **files):
    router.edit(EVERYBODY | {f"{name}.yaml": text for name, text in files.items()})


def names_of(router, *addresses, names=NAMES):
    """Return the names that resolve, which must be the same at all addresses."""
    (found,) = {tuple(name for name in names if router.resolves_at(each, name)) for each in addresses}
    return list(found)


def keys(router):
    return {key.partition("/")[2] for key in router.endpoints()} - {"host", "everybody"}


def test_a_device_with_an_endpoint_keeps_the_denials_of_its_network(router):
    edit(router, ads=short("10.1.0.0/24", deny=[A]), tv=document("Endpoint", "tv", macs=[TV]))
    assert names_of(router, "10.1.0.5", "fd00:1::5", "10.1.0.20", "fd00:1::20") == [B, C]


def test_a_device_that_is_only_named_by_its_mac_address_keeps_the_file_of_its_address(router):
    edit(router, strict=short("10.1.0.5", allow=[A]), tv=document("Endpoint", "tv", macs=[TV]))
    assert router.endpoint_at("10.1.0.5").name == "tv"
    assert names_of(router, "10.1.0.5", "fd00:1::5") == [A]


def test_both_addresses_of_a_device_get_the_file_of_its_ipv4_network(router):
    edit(router, ads=short("10.1.0.0/24", deny=[A]), tv=short("10.1.0.5", "fd00:1::5", allow=[A, B]))
    assert keys(router) == {"ads", "tv"}
    assert names_of(router, "10.1.0.5", "fd00:1::5") == [B]


def test_an_audited_mac_address_stands_beside_a_restricted_address(router):
    edit(router, camera=short("10.1.0.20", allow=[A]), tv=short(TV, allow=[], mode="audit"))
    assert (names_of(router, "10.1.0.20"), names_of(router, "10.1.0.5")) == ([A], NAMES)


@pytest.mark.parametrize("client", [TV, "10.1.0.5"])
def test_a_device_with_its_own_file_keeps_the_written_and_the_saved_names_of_its_network(router, client):
    lan = short("host", "10.1.0.0/24", allow=[A])
    edit(router, lan=lan)
    router.save_at("10.1.0.20", B)
    edit(router, lan=lan, tv=short(client, allow=[C]))
    assert names_of(router, "10.1.0.5") == NAMES
    assert (names_of(router, "10.1.0.20"), names_of(router, "127.0.0.1")) == ([A, B], [A])


def test_a_file_gets_only_the_network_of_an_endpoint_that_it_lists(router):
    site = document("Endpoint", "site", addresses=["10.1.0.0/24", "10.2.0.0/24"])
    site += document("EgressPolicy", "site", endpointSelector={"matchLabels": {"app": "site"}}, deny=[A])
    edit(router, site=site, guests=short("10.2.0.0/24", allow=[A, B]))
    assert keys(router) == {"site", "site-guests"}
    assert (names_of(router, "10.1.0.5"), names_of(router, "10.2.0.5")) == ([B, C], [B])


def test_an_endpoint_with_a_mac_address_gets_a_file_whole(router):
    tv = document("Endpoint", "tv", addresses=["10.1.0.5", "10.2.0.5"], macs=[TV])
    edit(router, tv=tv, guests=short("10.2.0.0/24", allow=[B]))
    assert keys(router) == {"tv", "guests"}
    assert names_of(router, "10.1.0.5") == [B]


def test_a_machine_that_is_restricted_by_its_mac_address_gains_nothing_by_its_address(router):
    office = short("10.1.0.0/29", allow=[A, B, C], deny=[C])
    edit(router, office=office, tv=short(TV, allow=[A, C]))
    assert names_of(router, "10.1.0.5") == [A]
    (withheld,) = router.rules.force.policy.withheld(router.endpoint_at("10.1.0.5"))
    assert withheld.name == "office"

    router.see(TV, 1, "10.1.0.99")
    assert names_of(router, "10.1.0.99") == [A, C]
    edit(router, office=short("10.1.0.0/29", TV, allow=[B]), tv=short(TV, allow=[A]))
    assert names_of(router, "10.1.0.99") == [A, B]


def test_an_address_of_another_link_moves_no_machine(router):
    edit(router, guests=short("10.2.0.0/24", allow=[B]), tv=short(TV, allow=[A]))
    router.see(TV, 1, "10.2.0.5")
    assert names_of(router, "10.2.0.5") == [A]
    router.see(TV, 2, "10.2.0.5")
    assert names_of(router, "10.2.0.5") == [A, B]


def test_a_machine_that_was_never_seen_has_the_restrictions_of_every_link(router):
    new = "02:00:00:00:00:77"
    files = {"ads": short("10.1.0.0/24", deny=[A]), "guests": short("10.2.0.0/24", allow=[A, B])}
    edit(router, **files, new=document("Endpoint", "new", macs=[new]))
    endpoint = router.rules.force.endpoints.named("new")
    assert {each.name for each in router.rules.force.policy.selecting(endpoint)} == {"ads", "guests"}
    router.see(new, 1, "10.1.0.77")
    assert names_of(router, "10.1.0.77") == [B, C]


def test_a_machine_stays_on_its_link_while_it_sleeps_and_over_a_restart(router):
    edit(
        router,
        guests=short("10.2.0.0/24", allow=[B]),
        own=short("10.1.0.5", deny=[C]),
        tv=short(TV, deny=[A]),
    )
    router.see(TV, 1)
    router.restart()
    selecting = router.rules.force.policy.selecting(router.rules.force.endpoints.named("tv"))
    assert {each.name for each in selecting} == {"own", "tv"}


ON_FIRST, ON_SECOND = Machine("tv", 1, 5, TV), Machine("tv", 2, 5, TV)


@pytest.mark.parametrize(
    "second", [{}, {"second": short("10.2.0.0/24", allow=[B])}], ids=["free", "restricted"]
)
def test_a_machine_that_returns_at_once_has_only_the_files_of_its_link(router, second):
    edit(router, first=short("10.1.0.0/24", allow=[A]), tv=short(TV, deny=[C]), **second)
    for _ in range(2):
        router.unplug(ON_FIRST)
        router.plug(ON_SECOND)
        assert names_of(router, "10.2.0.5") == ([B] if second else [A, B])
        router.unplug(ON_SECOND)
        router.plug(ON_FIRST)
        assert names_of(router, "10.1.0.5") == [A]
    assert router.rules.machines.locator.seconds_until_check() is None


def advice_on_links(router):
    findings = machine_findings._machines_on_several_links(SimpleNamespace(rulebook=router.rules))
    return [finding.subject for finding in findings]


@pytest.mark.parametrize("restricted", [1, 2])
def test_a_machine_on_a_trunk_gets_the_files_of_each_link_on_which_it_answers(router, restricted):
    edit(router, vlan=short(f"10.{restricted}.0.0/24", allow=[A, C]), tv=short(TV, deny=[C]))
    router.plug(ON_SECOND)
    for _ in range(2):
        assert names_of(router, "10.1.0.5", "fd00:1::5", "10.2.0.5", "fd00:2::5") == [A]
        assert advice_on_links(router) == [TV]
        router.restart()

    router.unplug(ON_FIRST if restricted == 1 else ON_SECOND)
    router.await_result(lambda _: None)
    assert (names_of(router, f"10.{3 - restricted}.0.5"), advice_on_links(router)) == ([A, B], [])


def test_the_advice_for_a_trunk_works_and_is_given_only_if_the_links_differ(router):
    router.plug(ON_SECOND)
    edit(router, tv=short(TV, deny=[C]))
    assert advice_on_links(router) == []
    addresses = "10.1.0.5", "fd00:1::5", "10.2.0.5", "fd00:2::5"
    edit(router, vlan=short("10.1.0.0/24", allow=[A, C]), tv=short(*addresses, deny=[C]))
    assert (names_of(router, *addresses[:2]), names_of(router, *addresses[2:])) == ([A], [A, B])
    assert (advice_on_links(router), gaps(router)) == ([], {})


def test_a_machine_on_a_trunk_that_is_listed_only_in_ipv4_is_not_taken_for_a_repeater(router):
    router.plug(ON_SECOND)
    edit(router, vlan=short("10.1.0.0/24", allow=[A, C]), tv=short("10.1.0.5", "10.2.0.5", deny=[C]))
    reasons = {gap.partition(", since ")[2] for gap in gaps(router).values()}
    assert reasons == {f"its MAC address {TV} is on x1 and x2: add its IPv6 addresses"}


def test_a_mac_address_that_is_listed_later_gets_nothing_of_a_link_that_it_has_left(router):
    links = {"first": short("10.1.0.0/24", allow=[A]), "second": short("10.2.0.0/24", allow=[B])}
    edit(router, **links)
    router.unplug(ON_FIRST)
    router.plug(ON_SECOND)
    edit(router, **links, tv=short(TV, deny=[C]))
    assert names_of(router, "10.2.0.5") == [B]


def test_a_machine_leaves_a_link_when_its_last_entry_there_fails(router):
    edit(router, second=short("10.2.0.0/24", allow=[A]), tv=short(TV, deny=[C]))
    router.hear(TV, 2, "10.2.0.5", "fe80::5")
    for address, expected in ("10.2.0.5", [A]), ("fe80::5", [A, B]):
        del router.table[ip_address(address).packed]
        router.settle()
        assert names_of(router, "10.1.0.5") == expected


def test_a_move_right_after_the_end_of_a_trunk_is_noticed_while_the_daemon_rests(router):
    edit(router, first=short("10.1.0.0/24", allow=[A]), tv=short(TV, deny=[C]))
    router.plug(ON_SECOND)
    router.settle = lambda: None  # Only what is urgent happens from now on.
    for version in 4, 6:
        del router.table[ip_address(ON_SECOND.address(version)).packed]
    router.followers[0].catch_up()

    router.unplug(ON_FIRST)
    router.plug(ON_SECOND)
    assert names_of(router, "10.2.0.5") == [A, B]


@pytest.mark.parametrize("seed", exhaustive_after(5, range(20)))
def test_trunks_and_quick_returns_agree_with_the_model(tmp_path, seed):
    walk = Walk(seed)
    walk.listings["laptop"] = Listing([walk.machines[0].mac], {"deny": [C], "mode": "enforce"})
    with paper_router(tmp_path) as router:
        for machine in walk.machines:
            if machine.is_on:
                router.place(machine)
        router.edit(walk.files())
        walk.travel(router, rounds=15)
    assert {"join_trunk", "return_quickly"} <= set(walk.steps)


def test_a_machine_that_answers_on_two_links_is_asked_ever_less_often(router, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: sum(pauses))
    pauses = []
    monkeypatch.setattr(sightings, "time", clock)
    edit(router, second=short("10.2.0.0/24", allow=[A]), tv=short(TV, deny=[C]))
    router.plug(ON_SECOND)
    rebuilds = router.rebuilds
    for _ in range(25):
        pauses.append(router.rules.machines.locator.seconds_until_check())
        router.run(router.rules.update_machines())
    assert (pauses[:4], pauses[-1]) == ([1, 1, 1, 1], 30)  # The kernel may drop an entry after a minute.
    assert (router.rebuilds, names_of(router, "10.1.0.5", "10.2.0.5")) == (rebuilds, [A])


def test_only_the_machine_that_joins_a_restricted_link_changes(router):
    links = {"ads": short("10.1.0.0/24", deny=[C]), "visitors": short("10.2.0.0/24", allow=[A, B])}
    edit(router, **links, phones=short(TV, PC, deny=[A]))
    router.see(TV, 2, "10.2.0.5")
    assert [router.endpoint_at(each).name for each in ("10.1.0.20", "10.2.0.5")] == [
        "phones",
        "phones-visitors",
    ]
    assert (names_of(router, "10.1.0.20"), names_of(router, "10.2.0.5")) == ([B], [B])

    # What is saved for it there stays its own when it comes back.
    router.save_at("10.2.0.5", "saved.test")
    edit(router, **links | {"ads": short("10.1.0.0/24", allow=[])}, phones=short(TV, PC, deny=[A]))
    router.see(TV, 1, "10.1.0.5")
    assert [router.resolves_at(each, "saved.test") for each in ("10.1.0.5", "10.1.0.20")] == [True, False]
    assert router.endpoint_at("10.1.0.20").name == "phones"


@pytest.mark.parametrize("clients", ["10.1.0.5", "10.1.0.0/24"])
def test_a_saved_name_cuts_nothing_off_from_a_machine_that_is_restricted_by_its_place(router, clients):
    edit(router, strict=short(clients, allow=[A]), tv=document("Endpoint", "tv", macs=[TV]))
    router.save_at("10.1.0.5", B)
    assert names_of(router, "10.1.0.5") == [A, B]
    router.see(TV, 2, "10.2.0.5")
    assert names_of(router, "10.2.0.5") == NAMES


def test_a_new_address_of_a_known_machine_rebuilds_no_rules(router):
    edit(router, lan=short("10.1.0.0/24", "fd00:1::/64", allow=[A]), tv=short(TV, allow=[B]))
    rebuilds = router.rebuilds
    router.see(TV, 1, "10.1.0.6", "fd00:1::5", "fd00:1::abcd")
    assert (names_of(router, "10.1.0.6", "fd00:1::abcd"), router.rebuilds) == ([A, B], rebuilds)


def test_the_machines_of_an_added_endpoint_keep_their_files_when_it_goes(router):
    lan = document("Endpoint", "lan", addresses=["10.1.0.0/24"]) + native("lan", A)
    edit(router, lan=lan, tv=short(TV, "10.1.0.20", allow=[B]), job=native("job", C))
    router.add("job", [TV])
    assert names_of(router, "10.1.0.5") == [B, C]
    router.remove("job")
    assert names_of(router, "10.1.0.5", "10.1.0.20") == [A, B]


def test_an_endpoint_inside_another_inherits_only_from_files(router):
    lan = document("Endpoint", "lan", addresses=["10.1.0.0/24", "fd00:1::/64"]) + native("lan", A)
    tv = document("Endpoint", "tv", addresses=["10.1.0.5"]) + native("tv", B)
    edit(router, lan=lan, tv=tv, all=short("10.1.0.0/24", allow=[C]), more=short(TV, deny=["other.test"]))
    assert names_of(router, "10.1.0.5", "fd00:1::5") == [B, C]


def test_a_selector_with_not_in_still_exempts_a_client_of_a_file():
    term = {"key": "app", "operator": "NotIn", "values": ["lan"]}
    others = document("EgressPolicy", "others", endpointSelector={"matchExpressions": [term]}, allow=[])
    lan = document("Endpoint", "lan", addresses=["10.1.0.0/24"])
    table, policy = load([("long.yaml", lan + others), ("tv.yaml", short("10.1.0.5", "10.2.0.5", deny=[A]))])
    found = (table.find(ip_address(each).packed) for each in ("10.1.0.5", "10.2.0.5"))
    assert list(map(policy.restricts, found)) == [False, True]


def test_a_machine_that_was_never_seen_gets_no_names_of_a_link(router):
    new = "02:00:00:00:00:77"
    links = {"office": short("10.1.0.0/24", allow=[A]), "guests": short("10.2.0.0/24", allow=[B])}
    edit(router, **links, new=document("Endpoint", "new", macs=[new]))
    view = router.rules.force.policy.view(router.rules.force.endpoints.named("new"))
    assert not any(view.verdict(names.from_text(name)).allowed for name in NAMES)
    router.see(new, 2, "fe80::77")
    assert names_of(router, "fe80::77") == [B]


def test_the_unseen_second_link_of_a_laptop_stays_in_its_endpoint(router):
    laptop = document("Endpoint", "laptop", macs=[TV, "02:00:00:00:00:77"])
    edit(router, laptop=laptop, guests=short("10.2.0.0/24", allow=[B]))
    assert keys(router) == {"laptop", "guests"}


def test_a_start_before_the_interfaces_have_addresses_changes_no_endpoint(router):
    edit(router, lan=short("10.1.0.0/24", allow=[A]), inventory=short("fd00:1::7", "fd00:2::7", TV, allow=[]))
    before, stored = router.endpoints(), last_machines.load(router.settings.state.directory).whereabouts
    router.links = {1: Link("x1", ())}
    router.restart()
    assert (router.endpoints(), last_machines.load(router.settings.state.directory).whereabouts) == (
        before,
        stored,
    )


def test_clients_that_part_because_of_an_added_endpoint_take_their_addresses_along(router):
    edit(router, tv=short("10.1.0.5", "10.2.0.5", allow=[A]))
    router.rules.keeping_addresses = keeping = MagicMock()
    router.add("job", ["10.2.0.0/24"])
    assert (router.endpoint_at("10.2.0.5").name, keeping.call_count) == ("tv-job", 1)


def test_a_machine_with_only_the_denials_of_a_learned_policy_holds_up_no_reload(router):
    selector = {"matchLabels": {"reserved:client": "file:office"}}
    learned = document("EgressPolicy", "learned", endpointSelector=selector, allow=[A], deny=[C])
    edit(router, office=short("10.1.0.0/29", allow=[]), learned=learned, tv=short(TV, allow=[B]))
    in_force = router.rules.beside_others(load_documents(router.settings))
    assert not missed_clients(in_force, in_force, lambda alone: alone)


# -- names


def test_a_file_does_not_take_the_name_of_a_service():
    backup = document("Endpoint", "backup", units=["backup.service"])
    table, policy = load([("long.yaml", backup), ("backup.yaml", short("10.1.0.5", allow=[]))])
    endpoints = with_all_sources(table.endpoints, policy.statements).endpoints
    assert [(each.name, each.is_local) for each in endpoints[1:]] == [("backup", True), ("backup-2", False)]


def test_no_name_depends_on_the_order_of_a_list_or_of_the_files():
    results = set()
    for clients in permutations(["10.1.0.5", "10.2.0.5", "10.3.0.5"]):
        files = {"inventory.yaml": short(*clients, allow=[A])}
        files |= {f"vlan{number}.yaml": short(f"10.{number}.0.0/24", deny=[B]) for number in (2, 3)}
        for ordered in permutations(files.items()):
            table, _ = load(ordered)
            results.add(tuple(table.find(bytes([10, number, 0, 5])).name for number in (1, 2, 3)))
    assert results == {("inventory", "inventory-vlan2", "inventory-vlan3")}


def test_a_file_that_overlaps_with_no_other_is_one_endpoint(router):
    edit(router, home=short("10.1.0.5", "fd00:1::/64", "10.2.0.0/24", PC, "02:00:00:00:00:77", allow=[A]))
    assert keys(router) == {"home"}


def test_a_file_for_one_device_of_an_inventory_restricts_no_other(router):
    inventory = short("10.1.0.5", "fd00:1::5", "10.1.0.20", "fd00:1::20", allow=[A, B])
    edit(router, inventory=inventory, tv=short("10.1.0.5", deny=[A]))
    assert names_of(router, "10.1.0.5", "fd00:1::5") == [B]
    assert names_of(router, "10.1.0.20", "fd00:1::20") == [A, B]


def test_the_name_of_a_part_fits_into_that_of_a_set():
    table, _ = load(
        [
            (f"{'a' * 100}.yaml", short("10.1.0.5", "10.2.0.5", allow=[])),
            (f"{'b' * 100}.yaml", short("10.2.0.0/24", allow=[])),
        ]
    )
    assert max(len(each.name) for each in table.endpoints) <= 128


# -- what commands save


@pytest.mark.parametrize(
    ("name", "client"), [("television", "10.1.0.5"), ("tv", "10.1.0.20")], ids=["renamed", "other address"]
)
def test_a_file_keeps_its_learned_names(router, name, client):
    edit(router, tv=short("10.1.0.5", allow=[], mode="audit"))
    learned = homes.learned_head(router.endpoint_at("10.1.0.5")) + f"  - {A}\n"
    edit(router, **{name: short(client, allow=[], mode="audit")}, learned=learned)
    assert names_of(router, client) == [A]


def test_a_learned_policy_follows_its_client_into_the_namespace_of_another_endpoint(router):
    edit(router, tv=short(TV, allow=[], mode="audit"))
    learned = homes.learned_head(router.endpoint_at("10.1.0.5")) + f"  - {A}\n"
    lab = document("Endpoint", "lab", addresses=["10.2.0.0/24"]).replace(
        "  name: lab", "  name: lab\n  namespace: lab"
    )
    edit(router, tv=short(TV, allow=[], mode="audit"), learned=learned, lab=lab)
    router.see(TV, 2, "10.2.0.5")
    assert (router.endpoint_at("10.2.0.5").key, names_of(router, "10.2.0.5")) == ("lab/tv", [A])


def test_two_clients_that_have_the_name_of_a_part_in_turn_save_their_own_names(router):
    vlan = short("10.2.0.0/24", deny=[C])
    edit(router, vlan=vlan, inventory=short("10.1.0.5", "10.2.0.5", allow=[]))
    router.save_at("10.2.0.5", A)
    edit(router, vlan=vlan, inventory=short("10.1.0.5", "10.2.0.6", allow=[]))
    router.save_at("10.2.0.6", B)
    assert (names_of(router, "10.2.0.6"), names_of(router, "10.1.0.5")) == ([B], [])


def test_a_name_for_the_first_part_of_an_endpoint_changes_no_other_part(router):
    site = document("Endpoint", "site", addresses=["10.1.0.0/24", "10.2.0.0/24"])
    edit(
        router,
        site=site,
        one=short("host", "10.1.0.0/24", allow=[A]),
        two=short("10.2.0.0/24", allow=[], mode="audit"),
    )
    router.save_at("10.1.0.5", B)
    assert (router.endpoint_at("10.1.0.5").name, names_of(router, "10.1.0.5")) == ("site", [A, B])
    assert names_of(router, "10.2.0.5") == NAMES


MINE, OTHER = "4#inet#mine#allowed", "4#inet#mine#other"


@pytest.mark.parametrize(
    ("files", "expected", "shared_with"),
    [
        ({}, (MINE,), ("default/host",)),
        ({"tv": short("10.88.0.5", allow=[B], set=OTHER)}, (OTHER,), ()),
        ({"tv": short("10.88.0.5", allow=[B])}, (MINE,), ("default/host", "default/all")),
        ({"tv": short("10.88.0.5", deny=[B])}, (MINE,), ("default/host", "default/all")),
        ({"tv": short("10.88.0.5", deny=[B]), "wide": short("10.0.0.0/8", allow=[C], set=OTHER)}, (), ()),
        ({"vpn": short("host", allow=[B], set=MINE, mode="sets")}, (), ()),
        ({"ssh": short("host", allow=[{"name": B, "set": MINE, "follow": True}])}, (), ()),
    ],
    ids=["shared", "own file", "own file without", "only denials", "no agreement", "mode: sets", "followed"],
)
def test_the_sets_of_a_new_name(files, expected, shared_with):
    files = {"all": short("host", "10.88.0.0/24", allow=[A], set=MINE)} | files
    table, policy = load((f"{name}.yaml", text) for name, text in files.items())
    found = default_sets(policy, table.find(ip_address("10.88.0.5").packed))
    assert (found.names, found.shared_with, bool(found.obstacle)) == (expected, shared_with, not expected)
    assert all(key in found.remark() for key in shared_with)


# -- grants


def grant(router, address):
    """Give a grant to the whole endpoint that has an address."""
    router.run(router.rules.grants.add(router.endpoint_at(address).key, "granted.test", None, 600, "test"))


def grantees(router, *addresses):
    return [each for each in addresses if router.resolves_at(each, "granted.test")]


def test_a_grant_stays_with_its_device_when_the_list_is_reordered(router):
    clients, vlan = ["10.1.0.5", "10.2.0.5"], short("10.2.0.0/24", deny=[A])
    edit(router, vlan=vlan, inventory=short(*clients, allow=[]))
    grant(router, "10.2.0.5")
    edit(router, vlan=vlan, inventory=short(*reversed(clients), allow=[]))
    assert grantees(router, *clients) == ["10.2.0.5"]


@pytest.mark.parametrize("is_stopped", [False, True], ids=["reload", "restart"])
def test_a_grant_ends_when_all_its_clients_have_left(router, is_stopped):
    edit(router, tv=short("10.1.0.5", "10.1.0.6", allow=[]))
    grant(router, "10.1.0.5")
    edit(router, tv=short("10.1.0.6", "10.1.0.7", allow=[]))
    assert grantees(router, "10.1.0.6") == ["10.1.0.6"]
    if is_stopped:
        (router.policies / "tv.yaml").write_text(short("10.1.0.7", allow=[]))
        router.restart()
    else:
        edit(router, tv=short("10.1.0.7", allow=[]))
    assert (grantees(router, "10.1.0.7"), list(router.rules.grants)) == ([], [])


def test_a_grant_follows_a_machine_each_time_it_parts_and_is_revoked_whole(router):
    edit(router, guests=short("10.2.0.0/24", allow=[B]), phones=short(TV, PC, allow=[A]))
    grant(router, "10.1.0.5")
    for link in (2, 1, 2):
        router.see(TV, link, address := f"10.{link}.0.5")
        assert grantees(router, "10.1.0.20", address, "10.2.0.9") == ["10.1.0.20", address]
    _, copy = router.rules.grants
    router.run(router.rules.grants.revoke(copy, "test"))
    router.restart()
    assert grantees(router, "10.1.0.20", "10.2.0.5") == []


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_for_traveller", [False, True])
def test_a_grant_neither_spreads_nor_ends_when_a_machine_comes_back(router, is_for_traveller, restarts):
    edit(router, guests=short("10.2.0.0/24", allow=[B]), phones=short(TV, PC, allow=[A]))
    router.see(TV, 2, "10.2.0.5")
    grant(router, "10.2.0.5" if is_for_traveller else "10.1.0.20")
    router.see(TV, 1, "10.1.0.5")
    if restarts:
        router.restart()
    assert grantees(router, "10.1.0.5", "10.1.0.20") == ["10.1.0.5" if is_for_traveller else "10.1.0.20"]

    router.run(router.rules.grants.revoke(*router.rules.grants, "test"))
    router.settle()
    assert keys(router) == {"guests", "phones"}


def test_a_shortened_grant_does_not_return_from_its_copy(router):
    edit(router, guests=short("10.2.0.0/24", allow=[B]), phones=short(TV, PC, allow=[A]))
    grant(router, "10.1.0.5")
    router.see(TV, 2, "10.2.0.5")
    shorter = router.run(router.rules.grants.add("default/phones", "granted.test", None, 60, "test"))
    router.restart()
    router.run(router.rules.grants.revoke(shorter, "test"))
    assert grantees(router, "10.1.0.20", "10.2.0.5") == ["10.2.0.5"]


def test_a_grant_does_not_spread_when_an_edit_removes_what_had_parted_a_file(router):
    inventory = short("10.1.0.5", "10.2.0.5", allow=[])
    edit(router, vlan=short("10.2.0.0/24", deny=[A]), inventory=inventory)
    grant(router, "10.1.0.5")
    edit(router, inventory=inventory)
    assert grantees(router, "10.1.0.5", "10.2.0.5") == ["10.1.0.5"]


def test_a_grant_leaves_the_name_of_an_endpoint_together_with_its_client(router):
    site = document("Endpoint", "site", addresses=["10.1.0.5", "10.2.0.5"]) + native("site")
    edit(router, site=site, ads=short("10.2.0.0/24", deny=[A]))
    grant(router, "10.1.0.5")
    edit(router, site=site, ads=short("10.1.0.0/24", deny=[A]))
    assert grantees(router, "10.1.0.5", "10.2.0.5") == ["10.1.0.5"]


def test_an_endpoint_keeps_its_grant_with_another_address(router):
    edit(router, tv=document("Endpoint", "tv", addresses=["10.1.0.5"]) + native("tv"))
    grant(router, "10.1.0.5")
    edit(router, tv=document("Endpoint", "tv", addresses=["10.1.0.6"]) + native("tv"))
    assert grantees(router, "10.1.0.6") == ["10.1.0.6"]


# -- the other IP version


def gaps(router):
    return router.rules.machines.found.gaps


@pytest.mark.parametrize(
    ("wider", "expected"),
    [
        (short("10.0.0.0/8", "fd00::/16", deny=[B]), [A]),
        (document("Endpoint", "home", addresses=["10.0.0.0/8", "fd00::/16"]), [A, B]),
    ],
)
def test_a_link_gets_its_ipv6_from_any_wider_network(router, wider, expected):
    edit(router, guests=short("10.2.0.0/24", allow=[A, B]), wider=wider)
    assert names_of(router, "fd00:2::9") == expected


def test_a_free_endpoint_on_a_covered_link_stays_free_beside_a_policy_for_everybody(router):
    guests = document("Endpoint", "guests", addresses=["10.1.0.0/24"]) + native("guests", A)
    others = document(
        "EgressPolicy", "others", endpointSelector={"matchLabels": {"app": "everybody"}}, deny=[C]
    )
    edit(router, guests=guests + others, pc=document("Endpoint", "pc", addresses=["10.1.0.20"]))
    assert (names_of(router, "fd00:1::20"), names_of(router, "fd00:1::5")) == (NAMES, [A])


@pytest.mark.parametrize(
    "files",
    [
        {"tv": short("10.1.0.5", allow=[A]), "guests": short("10.2.0.0/24", deny=[C])},
        {"tv": short("10.1.0.4/30", allow=[A]), "guests": short("10.2.0.0/24", deny=[C])},
        {"both": short("10.1.0.5", "10.2.0.0/24", allow=[A])},
    ],
    ids=["address", "small network", "same file"],
)
def test_guests_that_have_come_and_gone_push_out_no_listed_machine(router, monkeypatch, files):
    monkeypatch.setattr(machines, "_REMEMBERED", 4)
    edit(router, **files)
    router.see(TV, 1, "fd00:1::5")  # The kernel has forgotten its idle IPv4 address.
    for number in range(100, 110):
        router.see(guest := f"00:00:00:00:01:{number:x}", 2, f"10.2.0.{number}")
        router.see(guest, 2)
    assert names_of(router, "fd00:1::5") == [A]
    assert len(router.rules.machines.found.bindings) == 1 + 4
    router.restart()
    assert names_of(router, "fd00:1::5") == [A]


def test_a_denial_that_a_guess_would_lose_is_a_gap(router):
    edit(router, tv=short("10.1.0.5", allow=[A, C]), ads=short("fd00:1::/64", deny=[C]))
    assert "lacks the denials of" in gaps(router)["default/tv"]
    edit(router, tv=short("10.1.0.5", allow=[A, C]), ads=short("fd00:1::/64", "10.1.0.0/24", deny=[C]))
    assert (gaps(router), names_of(router, "fd00:1::5")) == ({}, [A])


def test_a_mac_address_stays_shared_while_the_other_machine_sleeps_for_a_week(router, monkeypatch):
    edit(router, strict=short("10.2.0.7", allow=[A]))
    router.see(REPEATER, 2, "10.2.0.7", "10.2.0.30", "fd00:2::30")
    router.see(REPEATER, 2, "10.2.0.7", "fd00:2::30")
    router.restart()
    assert (names_of(router, "fd00:2::30"), list(gaps(router))) == (NAMES, ["default/strict"])

    later = machines.time.time() + shared_macs.KEPT + 1
    monkeypatch.setattr(machines.time, "time", lambda: later)
    router.see(REPEATER, 2, "10.2.0.7", "fd00:2::7")
    assert (names_of(router, "fd00:2::7"), gaps(router)) == ([A], {})


def test_a_machine_that_is_connected_directly_ends_the_gap(router):
    edit(router, strict=short("10.2.0.7", allow=[A]))
    router.see(REPEATER, 2, "10.2.0.7", "10.2.0.30")
    router.see("02:00:00:00:00:77", 2, "10.2.0.7", "fd00:2::7")
    assert (names_of(router, "fd00:2::7"), gaps(router)) == ([A], {})
    assert not last_machines.load(router.settings.state.directory).shared


@pytest.mark.parametrize(
    ("clients", "has_gap"),
    [
        (["10.3.0.2"], True),
        (["fd00:3::2"], True),
        (["10.3.0.2", "fd00:3::2"], False),
        (["10.3.0.2", "fd00:3::2", "10.3.0.3"], True),
        (["10.3.0.2", "fd00:1::5", TV], True),
        (["10.3.0.0/29", "fd00:3::/120"], False),
        (["10.3.0.0/24"], False),
    ],
)
def test_a_client_in_a_tunnel_needs_addresses_of_both_versions(router, clients, has_gap):
    edit(router, peers=short(*clients, allow=[A]))
    assert ["behind a tunnel on x3" in gap for gap in gaps(router).values()] == [True] * has_gap


@pytest.mark.parametrize(
    ("clients", "other_file", "has_gap"),
    [
        (["10.2.0.6", "fd00:2::6"], ["10.2.0.0/29"], True),
        (["10.2.0.6", "fd00:2::6"], ["10.2.0.6"], True),
        (["10.2.0.6", "fd00:2::6", "fd00:2::1e"], ["10.2.0.6"], False),
        (["10.2.0.6", "fd00:2::6", "fd00:2::1e"], ["10.2.0.6", "fd00:2::6"], False),
        (["10.1.0.6", "fd00:2::1e"], ["10.1.0.6"], False),
        (["10.2.0.0/29", "fd00:2::/125", "fd00:2::1e"], ["10.2.0.6"], False),
    ],
)
def test_an_ipv6_address_may_belong_to_an_absent_client_in_another_part_of_its_file(
    router, clients, other_file, has_gap
):
    router.see(REPEATER, 2, "10.2.0.30", "10.2.0.40")
    edit(router, kids=short("10.2.0.30", *clients, deny=[C]), other=short(*other_file, deny=[A]))
    assert list(gaps(router)) == ["default/kids"] * has_gap


def test_a_new_machine_causes_a_search_for_the_missing_addresses_but_a_flood_only_one(router, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 100.0, time=lambda: 100.0)
    monkeypatch.setattr(machines, "time", clock)
    edit(router, strict=short("10.1.0.99", allow=[A]))
    for number in range(100, 130):
        router.see(f"02:00:00:00:01:{number:x}", 1, f"fd00:1::{number}")
    assert router.searches == [ip_address("10.1.0.99").packed]

    # The searches go on until a machine has had the time to get its address by DHCP, and then end.
    now = 100.0
    while wait := router.rules.machines.seconds_until_search():
        now += wait
        clock.monotonic = lambda now=now: now
        router.run(router.rules.update_machines())
    assert now - 100 >= 60
    assert 2 < len(router.searches) < 10
