"""The names that an endpoint has only inherited survive a restart, and do not outlive their addresses."""

from dnsproxy.proxy.records.seen import Seen
from dnsproxy.wire import names

TV = "default/tv"
MANY = [names.from_text(f"n{number}.example.com") for number in range(500)]


def store(seen, disk):
    """Write what has changed, and return the number of rows."""
    rows = {}
    list(seen.take(rows, 0.0, 0.0, whole=False))
    disk.update(rows)
    return len(rows)


def restarted(disk):
    seen = Seen()
    seen.restore({key: value for key, value in disk.items() if value is not None}, 0.0, 0.0)
    return set(seen.inherited.of(TV))


def test_a_lookup_makes_a_name_its_own_and_rewrites_one_row():
    seen, disk = Seen(), {}
    seen.inherited.add(TV, [*MANY, b"\x02\xff\x00\x00"])
    store(seen, disk)
    seen.inherited.note_lookup(TV, MANY[0])
    seen.inherited.note_lookup("default/radio", MANY[1])
    assert store(seen, disk) == 1
    assert restarted(disk) == {*MANY[1:], b"\x02\xff\x00\x00"}


def test_names_leave_the_disk_with_their_addresses_and_with_their_endpoint():
    seen, disk = Seen(), {}
    seen.inherited.add(TV, MANY)
    store(seen, disk)
    seen.inherited.keep_only(TV, MANY[:2].__contains__)
    store(seen, disk)
    assert restarted(disk) == set(MANY[:2])
    seen.inherited.forget(TV)
    store(seen, disk)
    assert not any(disk.values())


def test_rows_that_were_not_written_come_again():
    seen, lost, disk = Seen(), {}, {}
    seen.inherited.add(TV, MANY)
    store(seen, lost)
    seen.give_back(lost)
    store(seen, disk)
    assert restarted(disk) == set(MANY)


def test_a_connection_counts_for_an_inherited_name_only_if_its_address_has_no_other():
    seen, (inherited, own, *_) = Seen(), MANY
    seen.inherited.add(TV, [inherited])
    seen.connection(TV, (b"\1\1\1\1", 6, 443), [inherited, own], 1.0, audited=True)
    seen.connection(TV, (b"\2\2\2\2", 6, 443), [inherited], 0.0, audited=True)
    assert [connection.names for connection in seen.connections(TV)] == [(own,), (inherited,)]
