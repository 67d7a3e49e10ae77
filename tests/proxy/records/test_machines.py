"""Which machine has asked or was refused. tests/e2e/test_machine_records.py has the commands."""

import random

import pytest
from helpers.engine.exchange_world import WWW, World
from helpers.router.home import document, native

from dnsproxy.cache.answers import Answers
from dnsproxy.proxy.records import machines
from dnsproxy.proxy.records.retention import KEPT
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as packed

NAME, DENIED = "www.example.com", "denied.example.net"
LISTED, FIRST, SECOND, IPV6 = map(packed, ("192.0.2.10", "10.0.0.1", "10.0.0.2", "fd00::1"))
RED, BLUE = b"\2\0\0\0\0\1", b"\2\0\0\0\0\2"
NETWORK = document("Endpoint", "ci", addresses=["192.0.2.10", "10.0.0.0/8", "fd00::/64"]) + native(
    "ci", f"{NAME}:443"
)


@pytest.fixture
def world():
    return World(1, NETWORK, answers=Answers(100))


def meet(world, address):
    return world.exchange.seen.machines.meet(address, world.endpoints.find(address))


def numbered(number):
    return names.from_text(f"n{number}.test")


def refused(world, address):
    records = world.exchange.seen.machines.of_machine(address)
    return {
        names.to_text(name)[:-1]: each.times for record in records for name, each in record.refusals.items()
    }


def test_each_machine_has_its_own_times_and_counts_also_from_ready_replies(world):
    world.ask(NAME, source=LISTED)
    world.answer_last(WWW)
    world.ask(NAME, source=FIRST, now=101.0)
    world.ask(NAME, source=LISTED, now=102.0)
    assert world.ready_reply(NAME.upper(), now=103.0)
    for source in LISTED, LISTED, FIRST:
        world.ask(DENIED, source=source, now=104.0)
    assert world.ready_reply(DENIED, now=105.0)
    asked = [meet(world, address).asked for address in (LISTED, FIRST, SECOND)]
    assert asked == [{names.from_text(NAME): 103.0}, {names.from_text(NAME): 101.0}, {}]
    assert [refused(world, address) for address in (LISTED, FIRST, SECOND)] == [{DENIED: 3}, {DENIED: 1}, {}]


def test_an_address_brings_nothing_to_another_mac_address_and_its_former_holder_keeps_all(world):
    macs = world.exchange.seen.machines.macs = {}
    world.ask(DENIED, source=FIRST)
    macs[FIRST] = RED  # The kernel finds it after the first query.
    assert refused(world, FIRST) == {DENIED: 1}
    macs[FIRST] = BLUE
    assert (refused(world, FIRST), refused(world, RED)) == ({}, {DENIED: 1})
    meet(world, FIRST)
    macs[FIRST] = RED
    assert refused(world, FIRST) == {DENIED: 1}


def test_both_versions_are_one_machine_unless_the_mac_address_has_several_ipv4_addresses(world):
    world.exchange.seen.machines.macs = dict.fromkeys((FIRST, SECOND, IPV6), RED)
    world.ask("four.test", source=FIRST)
    world.ask("six.test", source=IPV6)
    assert refused(world, FIRST) == refused(world, IPV6) == {"four.test": 1, "six.test": 1}
    world.ask("behind.test", source=SECOND)
    assert [refused(world, each) for each in (FIRST, SECOND)] == [{"four.test": 1}, {"behind.test": 1}]


def test_forged_senders_neither_fill_the_memory_nor_touch_a_listed_or_a_real_machine(world):
    records = world.exchange.seen.machines
    records.macs = {FIRST: RED}
    world.ask(DENIED, source=FIRST)
    for number in range(3 * machines.UNLISTED):
        if record := meet(world, (0x0A010000 + number).to_bytes(4)):
            for count in range(5_000 if number < 40 else 40):
                record.note_lookup(count.to_bytes(2), 200.0 + number)
        if number == 1_500:
            records.make_room()
    assert len(list(records)) == machines.UNLISTED
    most_names = machines.UNLISTED * machines.FIRST_ROOM + machines.SHARED_ROOM
    assert sum(len(each.asked) for each in records) <= most_names

    listed = meet(world, LISTED)
    for number in range(machines.MOST_ROOM):
        listed.note_lookup(numbered(number), 100.0)
    records.make_room()
    assert len(meet(world, LISTED).asked) == machines.MOST_ROOM
    assert refused(world, FIRST) == {DENIED: 1}


def test_large_records_give_room_back_to_newcomers(world):
    def fill(address):
        record = meet(world, address)
        for number in range(machines.MOST_ROOM):
            record.note_lookup(number.to_bytes(2), float(number))
        return len(record.asked)

    sizes = [fill(packed(f"10.1.0.{number}")) for number in range(40)]
    assert sizes[0] == machines.MOST_ROOM
    assert sizes[-1] <= machines.FIRST_ROOM
    world.exchange.seen.machines.make_room()
    assert fill(FIRST) == machines.MOST_ROOM


def test_changing_mac_addresses_do_not_push_out_the_first_holder(world):
    records = world.exchange.seen.machines
    records.macs = {LISTED: RED}
    world.ask(DENIED, source=LISTED)
    for number in range(100):
        records.macs[LISTED] = number.to_bytes(6)
        meet(world, LISTED).note_lookup(numbered(number), 200.0)
    assert (len(list(records)), refused(world, RED)) == (machines.HOLDERS, {DENIED: 1})


def test_changing_mac_addresses_do_not_push_out_a_machine_that_is_listed_by_its_own():
    world = World(1, document("Endpoint", "tv", macs=[BLUE.hex(":")]) + NETWORK)
    records = world.exchange.seen.machines
    for number, mac in enumerate([RED, BLUE, *(each.to_bytes(6) for each in range(10))]):
        records.macs = {FIRST: mac}
        endpoint = world.endpoints.named("tv" if mac == BLUE else "ci")
        records.meet(FIRST, endpoint).note_lookup(numbered(number), float(number))
    assert [list(each.asked) for each in records.of_machine(BLUE)] == [[numbered(1)]]


def test_a_refusal_that_has_ended_while_no_daemon_ran_is_not_read_and_leaves_the_disk(world):
    disk, restarted = {}, Seen()
    world.ask(DENIED, source=FIRST, now=100.0)
    list(world.exchange.seen.take(disk, 100.0, 0.0, whole=True))
    restarted.restore({key: row for key, row in disk.items() if row}, 0.0, 101.0 + KEPT)
    assert not any(each.refusals for each in restarted.machines)
    list(restarted.take(disk, 101.0 + KEPT, 0.0, whole=False))
    assert not any(b"denied" in row for row in disk.values() if row)


def test_a_record_lasts_as_long_as_its_names_and_refusals(world):
    world.ask(NAME, source=FIRST)
    world.answer_last(WWW)
    world.ask(DENIED, source=SECOND)
    for number in range(100):
        meet(world, FIRST).note_lookup(numbered(number), 101.0 + number)
    list(world.exchange.prune(300.0))
    assert meet(world, FIRST).asked.keys() == {names.from_text(NAME), *map(numbered, range(36, 100))}
    list(world.exchange.prune(300.0 + KEPT))
    assert [(each.address, list(each.asked)) for each in world.exchange.seen.machines] == [
        (FIRST, [names.from_text(NAME)])
    ]
    world.ask(DENIED, source=SECOND)  # Its client must not fill the dropped record.
    assert refused(world, SECOND) == {DENIED: 1}


@pytest.mark.parametrize("seed", range(10))
def test_a_restart_finds_all_records_whatever_was_written_or_has_failed(world, seed):
    rolls, seen, disk = random.Random(seed), world.exchange.seen, {}
    macs = seen.machines.macs = {}

    def content(records):
        return {(each.address, each.mac): (each.asked, sorted(each.refusals.items())) for each in records}

    for now in map(float, range(300)):
        address = rolls.choice([LISTED, FIRST, IPV6])
        if rolls.random() < 0.05:
            macs[address] = rolls.choice([RED, BLUE])
        record = meet(world, address)
        record.note_lookup(numbered(rolls.randrange(60)), now)
        if rolls.random() < 0.3:
            target = SECOND, 6, rolls.randrange(5)
            seen.connection("default/ci", target, [numbered(0)], now, audited=False, machine=record)
        if rolls.random() < 0.3:
            rows = {}
            list(seen.take(rows, now, 0.0, whole=False))
            if rolls.random() < 0.2:
                seen.give_back(rows)
                continue
            disk = {key: row for key, row in (disk | rows).items() if row is not None}
            restarted = Seen()
            restarted.restore(disk, 0.0, now)
            assert content(restarted.machines) == content(seen.machines)
            if rolls.random() < 0.1:
                seen.restore(disk, 0.0, now)
    assert len(disk) < 100


def test_one_lookup_does_not_rewrite_a_record_and_silence_writes_nothing(world):
    seen, record = world.exchange.seen, meet(world, FIRST)
    sizes = []
    for new_names in range(1_000), [1_000], []:
        for number in new_names:
            record.note_lookup(numbered(number), float(number))
        rows = {}
        list(seen.take(rows, 0.0, 0.0, whole=False))
        sizes.append(sum(map(len, rows.values())))
    assert sizes[0] > 100 * sizes[1] > sizes[2] == 0


def test_a_machine_that_gets_another_ipv4_address_is_still_one_in_both_versions(world):
    macs = world.exchange.seen.machines.macs = dict.fromkeys((FIRST, SECOND, IPV6), RED)
    world.ask("before.test", source=FIRST)
    del macs[FIRST]
    world.ask("four.test", source=SECOND, now=101.0)
    world.ask("six.test", source=IPV6, now=101.0)
    assert refused(world, SECOND) == refused(world, IPV6) == {"four.test": 1, "six.test": 1}


def test_a_machine_that_has_left_a_repeater_lends_its_neighbour_nothing(world):
    macs = world.exchange.seen.machines.macs = dict.fromkeys((FIRST, SECOND, IPV6), RED)
    world.ask("six.test", source=IPV6)
    world.ask("four.test", source=FIRST)
    del macs[FIRST]
    world.ask("awake.test", source=SECOND, now=4_000.0)
    assert [refused(world, each) for each in (FIRST, SECOND)] == [{"four.test": 1}, {"awake.test": 1}]


def test_a_new_neighbour_gets_a_record_at_once_after_a_flood_of_senders(world):
    world.exchange.seen.machines.macs = {FIRST: RED}
    for number in range(machines.UNLISTED):
        meet(world, (0x0A010000 + number).to_bytes(4))
    world.ask(DENIED, source=FIRST)
    assert refused(world, FIRST) == {DENIED: 1}
    assert len(list(world.exchange.seen.machines)) == machines.UNLISTED


def test_the_first_holder_stays_although_it_has_returned_between_forged_mac_addresses(world):
    records = world.exchange.seen.machines
    records.macs = {LISTED: RED}
    world.ask(DENIED, source=LISTED)
    for number, mac in enumerate([BLUE, RED, *(each.to_bytes(6) for each in range(10))]):
        records.macs[LISTED] = mac
        meet(world, LISTED).note_lookup(numbered(number), 200.0 + number)
    assert refused(world, RED) == {DENIED: 1}


@pytest.mark.parametrize(
    ("macs", "sender", "expected"),
    [
        pytest.param({FIRST: RED, IPV6: RED}, IPV6, [NAME], id="the same machine"),
        pytest.param({}, IPV6, [NAME], id="perhaps the same machine, behind a tunnel"),
        pytest.param({FIRST: RED, IPV6: BLUE}, IPV6, [], id="a neighbour"),
        pytest.param({}, SECOND, [], id="a neighbour behind a tunnel"),
    ],
)
def test_a_connection_has_no_name_that_only_another_machine_has_asked_for(world, macs, sender, expected):
    seen, name = world.exchange.seen, names.from_text(NAME)
    seen.machines.macs = macs
    endpoint = world.endpoints.find(FIRST)
    seen.owners.add_heir(endpoint, ())
    meet(world, FIRST).note_lookup(name, 100.0)
    target, machine = (packed("2001:db8::1"), 6, 22), meet(world, sender)
    seen.connection(endpoint.key, target, [name], 101.0, audited=True, machine=machine)
    del seen.owners.heirs[endpoint.key]
    wanted = tuple(map(names.from_text, expected))
    assert seen.connections(endpoint.key)[0].names == wanted

    seen.connection(endpoint.key, target, [name], 102.0, audited=True, machine=machine)
    assert machine.refusals[target].names == wanted


def after_restart(seen, disk, now):
    list(seen.take(disk, now, 0.0, whole=False))
    restarted = Seen()
    restarted.restore({key: row for key, row in disk.items() if row}, 0.0, now)
    return restarted.machines


@pytest.mark.parametrize("lookups_after_return", [1, 20])  # Many of them have the whole record written anew.
def test_a_restart_keeps_the_first_and_the_latest_holder_of_an_address(world, lookups_after_return):
    seen, disk, now = world.exchange.seen, {}, 100.0
    for mac, lookups in (RED, 10), (BLUE, 1), *[(RED, 1)] * lookups_after_return:
        seen.machines.macs, now = {LISTED: mac}, now + 1
        for number in range(lookups):
            meet(world, LISTED).note_lookup(numbered(number), now)
        records = after_restart(seen, disk, now)
    assert records.at(LISTED).mac == RED  # The neighbour table is empty, as after a boot.

    for number in range(10):
        records.macs = {LISTED: number.to_bytes(6)}
        records.meet(LISTED, world.endpoints.find(LISTED)).note_lookup(numbered(number), 200.0 + number)
    assert [len(each.asked) for each in records.of_machine(RED)] == [10]
