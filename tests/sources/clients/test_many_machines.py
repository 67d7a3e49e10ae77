"""Kernel elements and work grow with the number of machines, however they are listed."""

import json
from contextlib import contextmanager
from ipaddress import ip_address, ip_network
from random import Random

import pytest
from helpers.commands.admin_world import World
from helpers.counting import calls_of, steps_of
from helpers.policies.paper_router import packed, paper_router
from helpers.router.home import document

from dnsproxy.daemon import last_machines
from dnsproxy.daemon.moves import keeping_addresses
from dnsproxy.firewall.maps import BINDINGS, BOUND, neighbour_sets
from dnsproxy.linux.neighbours import Arrival
from dnsproxy.rules import endpoints as endpoints_module
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.sources.clients import arrangement
from dnsproxy.sources.clients.arrangement import with_all_sources
from dnsproxy.sources.clients.other_version import Exposure
from dnsproxy.sources.clients.surroundings import ClientDirectory
from dnsproxy.sources.clients.whereabouts import Link, Sighting, Whereabouts
from dnsproxy.sources.documents.loading import load

EVERYBODY = {"everybody.yaml": document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])}
MACHINES_OF_A_LINK = 4


def short(*clients):
    return json.dumps({"clients": clients, "allow": ["a.test:443"]})


def mac_of(number):
    return f"02:00:00:00:{number >> 8:02x}:{number & 255:02x}"


def address_of(number):
    link, host = divmod(number, MACHINES_OF_A_LINK)
    return f"10.{link + 1}.0.{host + 2}"


def link_of(number):
    return number // MACHINES_OF_A_LINK + 1


def one_file(clients):
    return {"inventory.yaml": short(*clients)}


def own_files(clients):
    return {f"d{number}.yaml": short(client) for number, client in enumerate(clients)}


def one_endpoint(macs):
    return {"fleet.yaml": document("Endpoint", "fleet", macs=macs)}


LISTINGS = {
    "one file": one_file,
    "own files": own_files,
    "both": lambda macs: one_file(macs) | own_files(macs),
    "one Endpoint": one_endpoint,
    "an Endpoint and a file": lambda macs: one_endpoint(macs) | one_file(macs),
    "addresses": lambda macs: own_files(map(address_of, range(len(macs)))),
}


def sets_for(files, machines):
    """Return the kernel's sets for the neighbours, if some machines have been seen."""
    endpoints, _ = load(files.items())
    table = {ip_address(address_of(number)).packed: packed(mac_of(number)) for number in range(machines)}
    return neighbour_sets(endpoints.endpoints, table)


def may_ask_from(sets, sender, owner):
    """Tell whether the kernel lets one machine send a query from the address of another."""
    address = ip_address(address_of(owner)).packed
    assert (address, b"") in sets[BOUND[4]]
    return (address + packed(mac_of(sender)) + bytes(2), b"") in sets[BINDINGS[4]]


@pytest.mark.parametrize("listing", [one_file, own_files, one_endpoint])
@pytest.mark.parametrize("size", [30, 60])
def test_each_listed_mac_address_takes_three_elements_for_its_address(listing, size):
    sets = sets_for(listing(list(map(mac_of, range(size)))), size)
    assert sum(map(len, sets.values())) == 3 * size


@pytest.mark.parametrize("listing", [one_file, one_endpoint])
@pytest.mark.parametrize(("size", "may_be_one_laptop"), [(2, True), (8, True), (9, False)])
def test_up_to_eight_mac_addresses_may_use_each_others_addresses(listing, size, may_be_one_laptop):
    sets = sets_for(listing(list(map(mac_of, range(size)))), size)
    assert may_ask_from(sets, 0, owner=0)
    assert may_ask_from(sets, 1, owner=0) == may_be_one_laptop


def test_a_laptop_in_a_long_file_uses_both_links_once_it_has_an_endpoint():
    macs = list(map(mac_of, range(60)))
    sets = sets_for(one_file(macs) | one_endpoint(macs[:2]), 60)
    assert [may_ask_from(sets, sender, owner=0) for sender in range(3)] == [True, True, False]


@contextmanager
def site(folder, links, listing):
    """Yield a router with a file for each link. Every second machine has been seen."""
    folder.mkdir()
    machines = range(links * MACHINES_OF_A_LINK)
    with paper_router(folder) as router:
        files = EVERYBODY | listing(list(map(mac_of, machines)))
        for link in range(1, links + 1):
            prefixes = ip_network(f"10.{link}.0.0/24"), ip_network(f"fd00:{link}::/64")
            router.links[link] = Link(f"x{link}", prefixes)
            files[f"vlan{link}.yaml"] = short(str(prefixes[0]))
        for number in machines[::2]:
            entry = Arrival(packed(mac_of(number)), link_of(number), 0)
            router.table[ip_address(address_of(number)).packed] = entry
        router.edit(files)
        yield router


def arrive(router, number):
    router.see(mac_of(number), link_of(number), address_of(number))


@pytest.mark.parametrize("has_endpoint", [True, False])
def test_only_an_endpoint_keeps_the_unseen_link_of_a_laptop_with_the_other_one(tmp_path, has_endpoint):
    def listing(macs):
        return one_file(macs[:2]) | (one_endpoint(macs[:2]) if has_endpoint else {})

    with site(tmp_path / "site", 2, listing) as router:
        laptop = router.endpoint_at(address_of(0))
    sets = neighbour_sets([laptop], {ip_address(address_of(0)).packed: packed(mac_of(0))})
    assert may_ask_from(sets, 1, owner=0) == has_endpoint


def depart(router, number):
    router.see(mac_of(number), link_of(number))


def change_link(router, number):
    router.see(mac_of(number), 1, "10.1.0.99")


def change_address(router, number):
    router.see(mac_of(number), link_of(number), f"10.{link_of(number)}.0.99")


@contextmanager
def served_site(folder, links, listing):
    """Yield a site whose rules an exchange and a plan follow, as in the daemon."""
    with site(folder, links, listing) as router:
        world = World()
        world.enforce(router.rules.force)
        router.rules.connect(world)
        router.rules.keeping_addresses = lambda: keeping_addresses(world.exchange, world.plan, world.now)
        arrive(router, 1)  # The first change of the rules has more to work out.
        yield router


# If one file or Endpoint has all machines, its parts are made again, which takes more steps for each.
@pytest.mark.parametrize(
    ("listing", "most"),
    [
        ("own files", 12),
        ("both", 12),
        ("addresses", 12),
        ("one file", 40),
        ("one Endpoint", 40),
        ("an Endpoint and a file", 40),
    ],
)
def test_an_arrival_takes_only_a_few_steps_for_each_other_machine(tmp_path, monkeypatch, listing, most):
    monkeypatch.setattr(last_machines, "store", lambda *_: None)  # The daemon has a thread for this.
    steps = []
    for links in (10, 20):
        with served_site(tmp_path / str(links), links, LISTINGS[listing]) as router:
            steps.append(steps_of(lambda: arrive(router, 5)))
            assert "vlan2" in router.endpoint_at(address_of(5)).surroundings.files
    assert (steps[1] - steps[0]) / (10 * MACHINES_OF_A_LINK) < most


@pytest.mark.parametrize("listing", ["own files", "addresses"])
@pytest.mark.parametrize(
    ("change", "number"), [(arrive, 5), (depart, 6), (change_link, 6), (change_address, 6)]
)
def test_a_change_of_one_machine_judges_no_more_endpoints_at_a_larger_site(tmp_path, listing, change, number):
    judging = [
        (arrangement, "_directory_of"),
        (arrangement._Holding, "endpoints"),
        (Exposure, "_is_exposed"),
        (Exposure, "_only_owner"),
        (Policy, "terms"),
        (endpoints_module, "as_text"),
    ]
    counts = []
    for links in (3, 6):
        with (
            served_site(tmp_path / str(links), links, LISTINGS[listing]) as router,
            pytest.MonkeyPatch.context() as monkeypatch,
        ):
            calls = {name: calls_of(monkeypatch, owner, name) for owner, name in judging}
            change(router, number)
        counts.append({name: len(made) for name, made in calls.items()})
    assert counts[0] == counts[1]


def test_a_found_mac_address_goes_to_an_endpoint_that_is_added_for_it(tmp_path):
    with site(tmp_path / "site", 2, LISTINGS["addresses"]) as router:
        assert router.endpoint_at(address_of(0)).found_macs == (packed(mac_of(0)),)
        router.add("laptop", [mac_of(0)])
        endpoints = router.rules.force.endpoints.endpoints
    assert [each.name for each in endpoints if packed(mac_of(0)) in each.macs] == ["laptop"]


def test_other_limits_reach_the_endpoints_that_an_arrival_has_left_alone(tmp_path):
    with site(tmp_path / "site", 2, own_files) as router:
        world = World()
        world.enforce(router.rules.force)
        router.rules.connect(world)
        arrive(router, 1)
        router.rules.set_dns(DnsSettings(limits=QueryLimits(strict=True)))
    assert world.plan.places["default/d0"].view.limits.strict


@pytest.mark.parametrize("seed", range(10))
def test_the_endpoints_after_many_moves_are_those_of_a_start_at_the_same_places(seed):
    random, macs = Random(seed), list(map(mac_of, range(8)))
    links = tuple(Link(f"x{number}", (ip_network(f"10.{number}.0.0/24"),)) for number in range(3))
    # The parts of the first two files compete for the name `tv-a-b`, and the third lacks its own name.
    files = {"tv.yaml": short(*macs[:3]), "tv-a.yaml": short(*macs[3:5]), "fleet.yaml": short(macs[5])}
    files |= {"endpoint.yaml": document("Endpoint", "fleet", macs=macs[6:])}
    files |= {"a-b.yaml": short("10.1.0.0/24"), "b.yaml": short("10.2.0.0/24")}
    table, policy = load(files.items())

    def arranged(whereabouts):
        found = with_all_sources(table.endpoints, policy.statements, whereabouts).endpoints
        return [(each.key, each.clients, each.surroundings, each.choice) for each in found]

    places, walk = {}, []
    for _ in range(30):
        places[packed(random.choice(macs))] = Sighting(random.choice(links), frozenset())
        apart = frozenset([frozenset(macs[:1])] if random.random() < 0.1 else [])
        walk.append(Whereabouts(links, frozenset(places.items()), apart))
    in_turn = list(map(arranged, walk))
    for whereabouts, found in zip(walk, in_turn, strict=True):
        arrangement._arranger.cache_clear()
        assert found == arranged(whereabouts)


@pytest.mark.parametrize("size", [20, 40])
def test_the_machines_that_are_singled_out_share_the_values_of_their_file(size):
    addresses = list(map(address_of, range(size)))
    table, policy = load(one_file(addresses).items())
    granted = frozenset(map(ip_network, addresses))
    endpoints = with_all_sources(table.endpoints, policy.statements, machines=granted).endpoints
    around = [each.surroundings for each in endpoints if each.machine]
    assert len(around) == size
    assert len({id(each.client_values) for each in around}) == 1
    assert {len(each.all_values - each.client_values) for each in around} == {1}


@pytest.mark.parametrize("links", [5, 10])
def test_an_arrival_arranges_only_the_file_of_its_machine(tmp_path, monkeypatch, links):
    with site(tmp_path / "site", links, own_files) as router:
        calls = calls_of(monkeypatch, ClientDirectory, "around_machines")
        arrive(router, 5)
    assert [macs for _, macs, *_ in calls] == [[packed(mac_of(5))]]


@pytest.mark.parametrize("links", [5, 10])
def test_an_arrival_in_a_long_file_changes_only_the_part_that_it_leaves_and_that_of_its_link(
    tmp_path, monkeypatch, links
):
    with site(tmp_path / "site", links, one_file) as router:
        calls = calls_of(monkeypatch, ClientDirectory, "around_machines")
        arrive(router, 5)
    assert sorted(len(sightings) for _, _, sightings, _ in calls) == [0, 1]


@pytest.mark.parametrize("listing", LISTINGS)
def test_arranging_twice_the_machines_takes_twice_the_steps(listing):
    link = Link("lan", (ip_network("10.0.0.0/8"),))

    def steps_for(size):
        macs = list(map(mac_of, range(size)))
        files = EVERYBODY | {"lan.yaml": short("10.0.0.0/8")} | LISTINGS[listing](macs)
        endpoints, policy = load(files.items())
        seen = frozenset((packed(mac), Sighting(link, frozenset())) for mac in macs[::2])
        whereabouts = Whereabouts((link,), seen)
        return steps_of(lambda: with_all_sources(endpoints.endpoints, policy.statements, whereabouts))

    assert steps_for(100) < 2.1 * steps_for(50)


def test_parts_that_want_the_same_name_are_numbered_without_trying_all_numbers_before(monkeypatch):
    tried = []

    def numbers(first):
        for number in range(first, 1000):
            tried.append(number)
            yield number

    monkeypatch.setattr("dnsproxy.sources.clients.arrangement.count", numbers)
    addresses = [f"10.2.0.{host}" for host in range(40)]
    files = {"fleet.yaml": document("Endpoint", "fleet", addresses=["10.1.0.5", *addresses])}
    endpoints, _ = load((files | {"ads.yaml": short("10.2.0.0/24")} | own_files(addresses)).items())
    parts = {each.name for each in endpoints.endpoints if each.name.startswith("fleet-")}
    assert parts == {"fleet-ads", *(f"fleet-ads-{number}" for number in range(2, 41))}
    assert tried == list(range(2, 41))
