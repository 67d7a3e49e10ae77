"""The record of senders, and the limits on the search for them."""

from dnsproxy.proxy.records import senders
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.proxy.records.senders import UNKNOWN, QuerySenders, Sender
from dnsproxy.rules.policy import Grants, Verdict

HOST, NAME, TARGET = "default/host", b"\x01a\x04test\x00", (bytes((192, 0, 2, 200)), 6, 443)
AUDITED = Verdict(False, None, "no rule allows this name", Grants(), cnames=False, audited=True)
WEB, BACKUP = Sender("web.service", "www"), Sender("backup.service", "root")


def rows_of(seen, now):
    rows = {}
    list(seen.take(rows, now, 1e9, whole=False))
    return rows


def test_senders_are_stored_in_a_row_of_their_own_which_goes_with_the_record():
    seen, plain = Seen(), Seen()
    for record, first, second in (seen, WEB, BACKUP), (plain, None, None):
        record.query(HOST, NAME, AUDITED, 1.1, first)
        record.query(HOST, NAME, AUDITED, 2.2, second)
        record.connection(HOST, TARGET, [], 3.3, audited=True, sender=first)
        record.connection(HOST, TARGET, [], 4.4, audited=True, server_name=NAME, sender=second)
    rows = rows_of(seen, 5.0)
    assert rows_of(plain, 5.0) == {f"seen/{HOST}": rows[f"seen/{HOST}"]}, "earlier releases read this one"

    restored = Seen()
    restored.restore(rows, 1e9 + 0.3, 10.0)
    entries = *restored.names(HOST), *restored.connections(HOST)
    assert [restored.senders(HOST, entry) for entry in entries] == [[BACKUP, WEB], [BACKUP], [WEB]]
    assert rows_of(restored, 40 * 86_400.0) == {f"seen/{HOST}": None, f"senders/{HOST}": None}


def test_an_unreadable_row_of_senders_leaves_the_record_whole():
    seen = Seen()
    seen.query(HOST, NAME, AUDITED, 1.0, WEB)
    restored = Seen()
    restored.restore({**rows_of(seen, 2.0), f"senders/{HOST}": b"[[1]]"}, 1e9, 3.0)
    (entry,) = restored.names(HOST)
    assert restored.senders(HOST, entry) == []


def test_senders_leave_with_their_names():
    seen = Seen(entries=10)
    seen.query(HOST, NAME, AUDITED, 0.0, WEB)
    for number in range(25):
        seen.query(HOST, b"\x04%04d\x00" % number, AUDITED, 1.0, WEB)
    seen.query(HOST, NAME, AUDITED, 2.0, BACKUP)
    assert seen.senders(HOST, seen.names(HOST)[0]) == [BACKUP]
    assert rows_of(seen, 3.0)[f"senders/{HOST}"].count(b".service") <= len(seen.names(HOST)) + 1


def test_logins_do_not_drive_out_a_service():
    seen = Seen()
    seen.query(HOST, NAME, AUDITED, 0.0, BACKUP)
    for number in range(1, 100):
        seen.query(HOST, NAME, AUDITED, float(number), Sender(f"session-{number}.scope", "root"))
    found = seen.senders(HOST, seen.names(HOST)[0])
    assert (len(found), found[0].unit, found[-1]) == (senders.SENDERS, "session-99.scope", BACKUP)


def test_transient_units_and_those_of_single_connections_do_not_drive_out_a_service():
    seen = Seen()
    database = Sender("postgresql@15-main.service", "postgres")
    seen.query(HOST, NAME, AUDITED, 0.0, database)
    for number in range(1, 100):
        for unit in (
            f"echo@{number}-127.0.0.1:8001-127.0.0.1:57942.service",
            f"echo@{number}-4097-::1:8001-::1:57942.service",
            f"echo@{number}-812-1000.service",
            f"run-u{number}.service",
            f"run-r{number:032x}.service",
            f"run-p{number}-i{number}.service",
        ):
            seen.query(HOST, NAME, AUDITED, float(number), Sender(unit, "root"))
    found = seen.senders(HOST, seen.names(HOST)[0])
    lasting = [sender for sender in found if not sender.unit.startswith("run-")]
    assert lasting == [Sender("echo@.service", "root"), database]


def test_a_flood_causes_few_lookups_and_leaves_room_for_other_names_and_endpoints():
    queries = QuerySenders()
    queries.endpoints, queries.find = {HOST, "default/web"}, lambda *_: WEB

    def known(names, now):
        return [queries.of(HOST, name, None, None, now) for name in names].count(WEB)

    assert known([NAME] * 5_000, 1.0) == senders.LOOKUPS_OF_NAME
    assert (
        known([b"%d" % number for number in range(5_000)], 1.5) == senders.LOOKUPS - senders.LOOKUPS_OF_NAME
    )
    assert queries.of(HOST, b"late", None, None, 1.9) == UNKNOWN
    assert queries.of("default/web", NAME, None, None, 1.9) == WEB
    assert queries.of(HOST, NAME, None, None, 2.0) == WEB
    assert queries.of("default/other", NAME, None, None, 2.0) is None


def test_a_user_without_a_unit_does_not_read_like_the_user_of_the_next_unit():
    root = Sender(user="root")
    assert senders.in_words([root]) == "the user root"
    assert senders.in_words([root, BACKUP]) == "an unknown program (root), backup.service (root)"
