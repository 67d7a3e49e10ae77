"""What an endpoint inherits with its clients. tests/e2e/test_moves.py has the packets."""

from dataclasses import replace
from itertools import pairwise

import pytest
from helpers.engine.resolver_world import DOCUMENTS, FIRST, HOUR, SECOND, WWW, Idle
from helpers.router.home import document, native

from dnsproxy.daemon.moves import STEP, keeping_addresses
from dnsproxy.daemon.record_owners import settle_records
from dnsproxy.proxy.records.audit import record_keys
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import addresses, names

NAME, SERVER = "www.example.com", "198.51.100.99"
RENAMED = DOCUMENTS.replace("{name: ci, labels", "{name: heir, labels")
WITH_SERVER = WWW.replace("]", f", '{SERVER}:53']")
WILDCARD = '  allow: ["*.example.com:443"]'
MANY_NAMES = [names.from_text(f"n{number}.example.com") for number in range(3 * STEP)]


def reload(world, text=RENAMED + WWW):
    with keeping_addresses(world.exchange, world.plan, world.now):
        world.swap(text)
    list(world.plan.moves.copy())


def has(world, address=FIRST, who="heir"):
    return world.caches.has(f"default/{who}", names.from_text(NAME), addresses.from_text(address))


def test_a_lease_keeps_its_expiry_and_gets_the_ports_of_the_heir():
    world = Idle()
    world.look_up(NAME)
    leases = world.caches.of("default/ci").records_of(names.from_text(NAME))
    world.now += 30
    reload(world, RENAMED + WWW.replace("443", "80"))
    assert world.caches.of("default/heir").records_of(names.from_text(NAME)) == leases
    assert (world.ports(FIRST, "heir"), world.ports(FIRST, "other")) == ({80}, set())


@pytest.mark.parametrize("is_cleaned", [False, True])
def test_a_zombie_moves_and_is_renewed_at_its_server_unless_it_was_forced_out(is_cleaned):
    world = Idle(WITH_SERVER)
    world.look_up(NAME, server=addresses.from_text(SERVER))
    world.connected = {FIRST}
    world.wait(3 * HOUR)
    if is_cleaned:
        world.clean(NAME)
    reload(world, RENAMED + WITH_SERVER)
    assert has(world)
    world.connected = set()
    world.wait(6 * HOUR)
    assert has(world) != is_cleaned
    assert {channel.server.address for channel, _ in world.log} == {SERVER}


def test_the_client_can_still_ask_for_the_target_of_its_alias():
    world = Idle()
    world.zone = {NAME: "CNAME edge.cdn.test.", "edge.cdn.test": f"A {SECOND}"}
    world.look_up(NAME)
    reload(world)
    assert world.look_up("edge.cdn.test") == ("NOERROR", [SECOND])


@pytest.mark.parametrize(
    ("before", "after", "address"),
    [
        pytest.param(WWW, "  allow: [else.example.com]", FIRST, id="another name"),
        pytest.param(WWW, WWW + "\n  deny: [edge.cdn.test]", FIRST, id="a denied target"),
        pytest.param(f"  allow: [{{name: {NAME}, cidrs: [10.0.0.0/8]}}]", WWW, "10.0.0.7", id="private"),
        pytest.param(WITH_SERVER, WWW, FIRST, id="another server"),
        pytest.param(WITH_SERVER, f"  allow: [{{name: {NAME}, set: web}}, '{SERVER}:53']", FIRST, id="a set"),
    ],
)
def test_what_its_own_lookup_would_not_get_stays_behind(before, after, address):
    world = Idle(before)
    world.zone = {NAME: "CNAME edge.cdn.test.", "edge.cdn.test": f"A {address}"}
    world.look_up(NAME, server=addresses.from_text(SERVER))
    assert has(world, address, "ci")
    reload(world, RENAMED + after)
    assert not has(world, address)


@pytest.mark.parametrize("is_permitted", [False, True])
def test_an_expired_private_address_moves_only_if_the_heir_permits_it(is_permitted):
    private = f"  allow: [{{name: {NAME}, cidrs: [10.0.0.0/8]}}]"
    world = Idle(private)
    world.zone = {NAME: "A 10.0.0.7"}
    world.look_up(NAME)
    world.wait(2 * HOUR)
    assert len(world.caches.zombies["default/ci"]) == 1
    reload(world, RENAMED + (private if is_permitted else WWW))
    assert has(world, "10.0.0.7") == is_permitted


@pytest.mark.parametrize("source", ["api", "docker", "kubernetes"])
def test_an_endpoint_of_another_source_inherits_nothing(source):
    world = Idle()
    world.look_up(NAME)
    rules = world.rules(RENAMED + WWW)
    table = EndpointTable([replace(rules.endpoints.named("heir"), source=source)], rules.endpoints.host)
    with keeping_addresses(world.exchange, world.plan, world.now):
        world.enforce(replace(rules, endpoints=table))
    list(world.plan.moves.copy())
    assert not has(world)


def test_an_heir_does_not_pass_on_what_it_inherits_in_the_same_reload():
    world = Idle()
    world.look_up(NAME)
    moved = {"other": "192.0.2.10", "heir": "192.0.2.20"}
    reload(
        world, "".join(document("Endpoint", who, addresses=[moved[who]]) + native(who, NAME) for who in moved)
    )
    assert (has(world, who="other"), has(world)) == (True, False)


def test_names_are_copied_in_steps_but_a_connection_is_judged_as_if_all_were_there():
    policy = '  allow: ["*.example.com:443"]'
    world = Idle(policy)
    world.zone = {f"n{number}.example.com": f"A 20.0.0.{number}" for number in range(3 * STEP)}
    for name in world.zone:
        world.look_up(name)
    with keeping_addresses(world.exchange, world.plan, world.now):
        world.swap(RENAMED + policy)
    assert any(world.plan.grants_of("default/heir", addresses.from_text("20.0.0.7")))
    world.wait(600)  # A collection must leave the former endpoint's names alone.
    cache = world.caches.of("default/heir")
    sizes = [0, *(len(cache) for _ in world.plan.moves.copy()), len(cache)]
    assert max(after - before for before, after in pairwise(sizes)) <= STEP
    assert len(cache) == 3 * STEP


def test_the_target_of_an_alias_is_answered_before_the_copy_has_reached_it():
    world = Idle()
    world.zone = {NAME: "CNAME edge.cdn.test.", "edge.cdn.test": f"A {SECOND}"}
    world.look_up(NAME)
    with keeping_addresses(world.exchange, world.plan, world.now):
        world.swap(RENAMED + WWW)
    assert world.look_up("edge.cdn.test") == ("NOERROR", [SECOND])


def world_with_many_names():
    """Return a world in which the copy has done its first step, the former cache, and the other steps."""
    world = Idle(WILDCARD)
    former = world.caches.of("default/ci")
    for name in MANY_NAMES:
        former.learn(name, (addresses.from_text(FIRST),), 60, world.now)
    with keeping_addresses(world.exchange, world.plan, world.now):
        world.swap(RENAMED + WILDCARD)
    steps = world.plan.moves.copy()
    next(steps)
    return world, former, steps


def test_names_that_are_evicted_during_the_copy_move_without_a_search_for_each():
    comparisons = []

    class CountedName(bytes):
        __hash__ = bytes.__hash__

        def __eq__(self, other):
            comparisons.append(other)
            return super().__eq__(other)

    world, former, steps = world_with_many_names()
    address = addresses.from_text(SECOND)
    former.departures.add([(CountedName(name), address) for name in MANY_NAMES])
    remaining = set(MANY_NAMES) - set(world.caches.of("default/heir").walk())
    list(steps)
    assert len(comparisons) < 10 * len(MANY_NAMES)
    assert all(world.caches.has("default/heir", name, address) for name in remaining)


def test_a_second_move_during_the_copy_passes_all_names_on():
    world, _, steps = world_with_many_names()
    reload(world, DOCUMENTS + WILDCARD)
    list(steps)
    assert set(world.caches.of("default/ci").walk()) == set(MANY_NAMES)


@pytest.mark.parametrize(
    ("clients", "asker", "is_own"),
    [
        ("192.0.2.10", "192.0.2.10", True),
        ("192.0.2.0/28", "192.0.2.10", True),
        ("192.0.2.0/28", "192.0.2.11", False),
        ("192.0.2.10, 192.0.2.11", "192.0.2.11", False),
    ],
)
def test_a_name_counts_as_the_own_one_of_an_heir_only_if_its_machine_has_asked(clients, asker, is_own):
    world, name = Idle(), names.from_text(NAME)
    reload(world, DOCUMENTS.replace("192.0.2.10", clients) + WWW)
    world.look_up(NAME, source=addresses.from_text(asker))
    reload(world)
    assert has(world)
    seen = world.exchange.seen
    records = seen.machines.by_endpoint(world.endpoints).get("default/heir", ())
    assert seen.is_inherited("default/heir", records, name) != is_own


@pytest.mark.parametrize(
    ("clients", "stays"), [("192.0.2.10, 192.0.2.11", True), ("192.0.2.0/28", True), ("192.0.2.11", False)]
)
def test_all_records_of_an_endpoint_leave_with_its_last_client(clients, stays):
    world = Idle()
    seen = world.exchange.seen
    keys = record_keys(seen, "default/ci")
    for key in *keys, "default/other":
        seen.connection(key, (addresses.from_text(FIRST), 6, 443), (), world.now, audited=True)
    reload(world, DOCUMENTS.replace("192.0.2.10", clients) + WWW)
    assert {bool(seen.connections(key)) for key in keys} == {stays}
    assert seen.connections("default/other")


TV = "clients: [192.0.2.10]\nmode: audit\nallow: [www.example.com]\n"


def edit(world, files, change_endpoint=lambda endpoint: endpoint):
    endpoints, policy = load(files.items())
    table = EndpointTable(list(map(change_endpoint, endpoints.endpoints[1:])), endpoints.host)
    with keeping_addresses(world.exchange, world.plan, world.now):
        world.enforce(replace(world.force, policy=policy, endpoints=table))


def record_connection(world, key):
    world.exchange.seen.connection(key, (addresses.from_text(FIRST), 6, 443), (), world.now, audited=True)


def endpoints_with_records(world):
    return [each.name for each in world.endpoints.endpoints if world.exchange.seen.connections(each.key)]


@pytest.mark.parametrize(
    ("files", "heirs"),
    [
        pytest.param({"screen.yaml": TV}, ["screen"], id="renamed"),
        pytest.param({"screen.yaml": TV, "tv.yaml": TV.replace(".10", ".11")}, ["screen"], id="name reused"),
        pytest.param({"tv.yaml": TV, "a.yaml": TV}, ["a"], id="a second file"),
        pytest.param({"tv.yaml": TV, "all.yaml": DOCUMENTS + WWW}, ["ci"], id="an Endpoint"),
        pytest.param({"lan.yaml": TV.replace(".10", ".0/24")}, [], id="back to its network"),
    ],
)
def test_a_record_follows_its_clients_to_an_endpoint_that_has_no_others(files, heirs):
    world = Idle()
    edit(world, {"tv.yaml": TV})
    record_connection(world, "default/tv")
    edit(world, files)
    assert endpoints_with_records(world) == heirs


def test_a_record_stays_if_only_the_mac_address_that_was_found_changes():
    def with_mac(mac):
        return lambda endpoint: replace(endpoint, macs=(mac,), found_macs=(mac,))

    world = Idle()
    edit(world, {"tv.yaml": TV}, with_mac(b"\2\0\0\0\0\1"))
    record_connection(world, "default/tv")
    edit(world, {"tv.yaml": TV}, with_mac(b"\2\0\0\0\0\2"))
    assert endpoints_with_records(world) == ["tv"]


def test_a_record_waits_while_its_file_is_away():
    world = Idle()
    edit(world, {"tv.yaml": TV})
    record_connection(world, "default/tv")
    edit(world, {})
    edit(world, {"tv.yaml": TV.replace(".10", ".10, 192.0.2.11")})
    assert endpoints_with_records(world) == ["tv"]
    edit(world, {})
    edit(world, {"tv.yaml": TV.replace(".10", ".12")})
    assert endpoints_with_records(world) == []


def test_a_record_is_back_when_a_mistyped_client_is_corrected():
    world = Idle()
    edit(world, {"tv.yaml": TV})
    record_connection(world, "default/tv")
    edit(world, {"tv.yaml": TV.replace(".10", ".100")})
    assert endpoints_with_records(world) == []
    edit(world, {"tv.yaml": TV})
    assert endpoints_with_records(world) == ["tv"]


@pytest.mark.parametrize(
    ("files", "owners"),
    [
        pytest.param({"tv.yaml": TV}, ["tv"], id="unchanged"),
        pytest.param({"tv.yaml": TV.replace(".10", ".0/24")}, ["tv"], id="more clients"),
        pytest.param({"tv.yaml": TV.replace(".10", ".11")}, [], id="another device"),
        pytest.param({"screen.yaml": TV, "tv.yaml": TV.replace(".10", ".11")}, ["screen"], id="name reused"),
    ],
)
def test_a_record_stays_with_its_clients_after_an_edit_while_no_daemon_ran(files, owners):
    world, rows = Idle(), {}
    edit(world, {"tv.yaml": TV})
    record_connection(world, "default/tv")
    list(world.exchange.seen.take(rows, world.now, 0.0, whole=True))

    world = Idle()
    edit(world, files)
    world.exchange.seen.restore({key: row for key, row in rows.items() if row}, 0.0, world.now)
    settle_records(world.exchange.seen, world.endpoints)
    assert endpoints_with_records(world) == owners


def test_the_host_inherits_only_the_names_of_a_unit_that_returns_to_it():
    world, disk = Idle(), {}
    world.zone = dict.fromkeys(("old.test", "again.test", "new.test"), f"A {FIRST}")
    host = {"host.yaml": "clients: [host]\nallow: ['*.test']\n"}
    web = document("Endpoint", "web", units=["nginx.service"]) + native("web", "*.test")
    edit(world, host | {"web.yaml": web})
    for name in "old.test", "again.test":
        world.look_up(name, source=world.endpoints.named("web").single_addresses[0])
    edit(world, host)
    list(world.plan.moves.copy())

    def inherited_after_lookup_and_restart(asked):
        world.look_up(asked, source=addresses.from_text("127.0.0.1"))
        list(world.exchange.seen.take(disk, world.now, 0.0, whole=False))
        seen = Seen()
        seen.restore({key: row for key, row in disk.items() if row}, 0.0, world.now)
        return [name for name in world.zone if seen.is_inherited("default/host", (), names.from_text(name))]

    assert inherited_after_lookup_and_restart("new.test") == ["old.test", "again.test"]
    assert inherited_after_lookup_and_restart("again.test") == ["old.test"]


def test_an_endpoint_that_was_removed_while_no_daemon_ran_is_no_heir():
    world = Idle()
    world.exchange.seen.owners.heirs["default/removed"] = None
    list(world.exchange.prune(world.now))
    assert not world.exchange.seen.owners.heirs
