"""From packets to verdicts: segments in any order, and the limits of each endpoint."""

import pytest
from helpers.engine.checked_connections import GET, GOOD, PUT, SERVER, Connection, Rules, packet, table
from helpers.engine.tls_hello import RETRY, server_hello
from helpers.router.two_sites import hello as padded_hello
from helpers.router.two_sites import in_records
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.firewall.name_checks import segment
from dnsproxy.firewall.name_checks.flow import LOOK_AHEAD, Action
from dnsproxy.firewall.name_checks.history import History
from dnsproxy.firewall.name_checks.segment import ACK, FIN, SYN, URG
from dnsproxy.firewall.name_checks.table import (
    CLOSED_SECONDS,
    EVICTED,
    EXPIRED,
    FORGOTTEN,
    IDLE_SECONDS,
    UNKNOWN,
    Packet,
)

BAD = GOOD.replace(b"good", b"evil")


def test_tls_passes_only_when_the_server_has_acknowledged_the_last_hello():
    connection, retry = Connection(known := table()), server_hello(RETRY)
    assert connection.send(GOOD) is Action.FORWARD
    assert connection.answer(retry, len(GOOD)) is Action.FORWARD
    assert connection.send(GOOD, len(GOOD)) is Action.FORWARD
    assert connection.answer(retry, len(GOOD)) is Action.FORWARD
    assert connection.answer(server_hello(), 2 * len(GOOD), len(retry)) is Action.PASS_BOTH
    assert not known


@pytest.mark.parametrize("offset", [100, -100_000])
def test_nothing_of_the_server_passes_before_the_beginning_of_its_stream(offset):
    """With SYN cookies, the server may have opened the connection by another SYN-ACK than our last one."""
    connection = Connection(table())
    connection.send(GOOD)
    assert connection.answer(server_hello(), len(GOOD), offset) is Action.DROP
    assert connection.answer(server_hello(), len(GOOD)) is Action.PASS_BOTH


def test_a_repeated_syn_ack_keeps_what_was_read_and_a_new_one_does_not():
    connection = Connection(table())
    connection.send(GOOD)
    connection.answer(b"", 0, offset=-1, flags=SYN | ACK)
    assert connection.send(GOOD[100:], 100) is Action.FORWARD
    connection.answer(b"", 5000, offset=7, flags=SYN | ACK)
    assert connection.send(BAD, 5000) is Action.REFUSE


@pytest.mark.parametrize("how", ["refused", "evicted"])
def test_a_late_syn_ack_does_not_let_a_forgotten_connection_begin_again(how):
    """The server has the first beginning, and would ignore the second one, which we would read."""
    connection = Connection(known := table(flows=1))
    assert connection.send(BAD[:-1]) is Action.FORWARD
    if how == "refused":
        connection.send(b"", flags=ACK | URG)
    else:
        Connection(known, port=1)
    known.expire(1.0)
    connection.answer(b"", 0, offset=-1, flags=SYN | ACK)
    assert connection.send(GOOD) is Action.REFUSE


STREAMS = st.sampled_from([GOOD + GOOD, GET + PUT + GET])
SEGMENTS = st.tuples(st.integers(-200, 30), st.integers(1, 400), st.booleans(), st.booleans())


@given(STREAMS, st.lists(SEGMENTS, max_size=30))
def test_no_other_name_can_be_put_together_from_what_is_forwarded(stream, segments):
    """Any forwarded segment may be lost, so the server may get any of the octets that passed for a place."""
    connection, passed, front = Connection(table()), {}, 0
    for shift, size, is_forged, is_honest_too in segments:
        offset = max(0, front + shift)
        for source in [stream] * is_honest_too + [stream.replace(b"good", b"evil")] * is_forged:
            data = source[offset : offset + size]
            if data and connection.send(data, offset) is Action.FORWARD:
                front = max(front, offset + len(data))
                for place, octet in enumerate(data, offset):
                    passed.setdefault(place, set()).add(octet)
    assert all(len(octets) == 1 for octets in passed.values())
    arrived = bytes(next(iter(passed.get(place, {0}))) for place in range(front))
    heads = (len(GOOD), 2 * len(GOOD)) if stream[0] == GOOD[0] else (len(GET), len(GET) + 58, len(stream))
    finished = max((end for end in heads if end <= front), default=0)
    assert arrived[:finished].replace(b"\0", b"") == stream[:finished].replace(b"\0", b"")


@given(STREAMS, st.lists(SEGMENTS, max_size=30))
def test_an_honest_client_gets_through_whatever_is_lost_or_repeated(stream, segments):
    connection, front = Connection(table()), 0
    for shift, size, _, _ in segments:
        offset = max(0, front + shift)
        action = connection.send(stream[offset : offset + size], offset)
        assert action is Action.FORWARD or (action is Action.DROP and offset > front)
        if offset <= front:
            front = min(max(front, offset + size), len(stream))
    assert connection.send(stream[front:], front) is Action.FORWARD


@given(st.lists(st.tuples(st.integers(-5, 600), st.integers(0, 255), st.binary(max_size=50), st.booleans())))
def test_any_segments_get_a_verdict_and_audit_mode_drops_none(segments):
    for audited in False, True:
        connection = Connection(known := table(), audited=audited)
        for offset, flags, data, from_client in segments:
            action = (
                connection.send(data, offset, flags)
                if from_client
                else connection.answer(data, 0, offset, flags)
            )
            assert not (audited and action is Action.DROP)
            assert from_client or action is not Action.REFUSE
        known.expire(IDLE_SECONDS)
        assert (len(known), known.memory) == (0, 0)


@given(st.binary(max_size=90), st.integers(0, 60))
def test_a_damaged_packet_never_passes_a_connection(noise, place):
    whole = packet((SERVER, 1), (SERVER, 2), 0, 0, ACK, GET)
    octets = whole[:place] + noise + whole[place + len(noise) :]
    assert table().judge(Packet(octets, True), 0).action not in (Action.PASS_SERVER, Action.PASS_BOTH)


def test_the_segments_of_a_body_may_come_in_any_order_but_not_from_far_ahead():
    connection, head = Connection(table()), GET[:-2] + b"Content-Length: 9000000000\r\n\r\n"
    connection.send(head)
    assert [connection.send(bytes(1000), len(head) + place) for place in (5000, 0)] == [Action.FORWARD] * 2
    assert connection.send(bytes(1000), 2 * LOOK_AHEAD) is Action.DROP


def test_the_keep_alive_probe_of_windows_goes_on_without_its_octet():
    connection = Connection(table())
    connection.send(GET)
    assert connection.send(b"\0", len(GET) - 1) is Action.EMPTY
    assert connection.send(GET, len(GET)) is Action.FORWARD


def test_urgent_data_and_unknown_connections_are_refused():
    connection = Connection(table())
    assert connection.send(GOOD, flags=ACK | URG) is Action.REFUSE
    assert connection.send(GOOD) is Action.REFUSE


def test_a_syn_loses_its_data():
    verdict = table().judge(Packet(packet((SERVER, 1), (SERVER, 2), 7, 0, SYN, BAD), True), 0)
    sent = segment.read(verdict.replacement)
    assert (sent.number, sent.flags, sent.data) == (7, SYN, b"")


def test_a_segment_with_too_many_parts_takes_several_turns():
    connection, stream = Connection(table()), in_records(padded_hello("good", 5000), 1)
    actions = [connection.send(stream) for _ in range(10)]
    assert (actions[0], actions[-1]) == (Action.DROP, Action.FORWARD)


@pytest.mark.parametrize("size", [50, 100, 1024])
def test_an_upload_in_small_chunks_loses_no_segment_and_can_repeat_an_old_one(size):
    """The kernel joins segments to 64 KB, and each one that is dropped costs the client a timeout."""
    connection, head = Connection(table()), GET[:-2] + b"Transfer-Encoding: chunked\r\n\r\n"
    stream = head + (b"%x\r\n" % size + bytes(size) + b"\r\n") * 4000
    for offset in *range(0, len(stream), 65_000), 0:
        assert connection.send(stream[offset : offset + 65_000], offset) is Action.FORWARD


def test_a_later_websocket_passes_when_the_server_has_taken_its_first_frame():
    connection, found = Connection(known := table()), b"HTTP/1.1 200 OK\r\n\r\n"
    upgrade, frame = GET[:-2] + b"Upgrade: websocket\r\n\r\n", b"\x81\x80\0\0\0\0"
    asked = len(GET + upgrade)
    connection.send(GET)
    assert connection.answer(found, len(GET)) is Action.PASS_SERVER
    assert connection.send(upgrade, len(GET), received=5000) is Action.RECALL
    assert connection.answer(found, len(GET)) is Action.FORWARD
    assert connection.answer(b"HTTP/1.1 101 \r\n\r\n", asked, 5000) is Action.PASS_SERVER
    assert connection.send(frame, asked) is Action.RECALL
    assert connection.answer(b"\x81\0", asked, 5017) is Action.FORWARD
    assert connection.send(GET, asked) is Action.REFUSE

    connection = Connection(known, port=1)
    connection.send(GET)
    connection.answer(found, len(GET))
    connection.send(upgrade, len(GET), received=5000)
    connection.answer(b"HTTP/1.1 101 \r\n\r\n", asked, 5000)
    connection.send(frame, asked)
    assert connection.answer(b"\x81\0", asked + len(frame), 5017) is Action.PASS_BOTH


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 5), st.integers(0, 40)), max_size=20), st.data())
def test_the_history_compares_every_octet_that_it_has_kept(steps, data):
    history, seen, size = History(), [], 0
    for gap, length, kept in steps:
        history.add(size + gap, b"x" * length)
        seen += range(size + gap, size := size + gap + length)
        history.keep_last(kept)
        history.forget_before(size - 20)
    place = data.draw(st.integers(history.floor, size))
    stream = bytes(b"x"[0] if each in seen else 0 for each in range(place, size + 5))
    assert history.agrees(place, stream)
    for changed in range(len(stream)):
        other = stream[:changed] + b"y" + stream[changed + 1 :]
        assert history.agrees(place, other) == (place + changed not in seen)


# --- Limits ---


def test_a_lost_request_can_be_repeated_after_other_connections_have_filled_the_memory():
    lost, large = (
        Connection(known := table(memory=1_000_000)),
        GET[:-2] + b"A: " + b"a" * 50_000 + b"\r\n\r\n",
    )
    lost.send(GET)
    for port in range(40):
        Connection(known, port=port).send(large)
    assert lost.send(GET) is Action.FORWARD
    assert not known.ended["evicted"]


def test_a_segment_can_be_repeated_while_many_chunks_are_under_way():
    connection, head = Connection(table()), GET[:-2] + b"Transfer-Encoding: chunked\r\n\r\n"
    stream = head + (b"64\r\n" + bytes(100) + b"\r\n") * 30_000
    for offset in *range(0, len(stream), 65_000), 0:
        assert connection.send(stream[offset : offset + 65_000], offset) is Action.FORWARD


def test_a_connection_is_reset_if_it_keeps_repeating_what_was_forgotten():
    connection = Connection(table(rules := Rules(), memory=2000))
    connection.send(GET * 70)
    # The server has these, and its acknowledgements end the repetitions.
    assert {connection.send(GET, number * len(GET)) for number in (0, 0, 1, 1, 2)} == {Action.EMPTY}
    assert [connection.send(GET, 3 * len(GET)) for _ in range(3)][1:] == [Action.EMPTY, Action.REFUSE]
    assert rules.reasons == [FORGOTTEN]


@pytest.mark.parametrize("audited", [False, True])
def test_each_reset_of_an_unknown_connection_is_reported_once_with_its_reason(audited):
    known = table(rules := Rules(), flows=1)
    passed = Connection(known, port=1, audited=audited)
    passed.send(GOOD)
    passed.answer(server_hello(), len(GOOD))
    refused = Connection(known, port=2, audited=audited)
    refused.send(BAD)
    evicted, idle = (Connection(known, port=port, audited=audited) for port in (3, 4))
    known.expire(IDLE_SECONDS)
    older = Connection(table(), port=5, audited=audited)
    older.known = known
    for connection in (passed, refused, evicted, idle, older) * 2:
        assert connection.send(GOOD) is Action.REFUSE
    assert rules.reasons == ([] if audited else [EVICTED, EXPIRED, UNKNOWN])


def test_a_long_upload_keeps_only_the_chunks_that_can_still_be_under_way():
    connection, head = Connection(known := table()), GET[:-2] + b"Transfer-Encoding: chunked\r\n\r\n"
    chunk = b"f000\r\n" + bytes(0xF000) + b"\r\n"
    connection.send(head)
    assert {connection.send(chunk, len(head) + each * len(chunk)) for each in range(1000)} == {Action.FORWARD}
    assert known.memory < 50_000


@pytest.mark.parametrize("limits", [{"flows": 10}, {"total_flows": 11}])
def test_many_connections_of_one_endpoint_push_out_only_its_own(limits):
    bystander = Connection(known := table(**limits), client=2)
    flood = [Connection(known, port=port) for port in range(100)]
    assert (len(known), known.ended["evicted"]) == (11, 90)
    actions = [connection.send(GOOD) for connection in (bystander, flood[0], flood[-1])]
    assert actions == [Action.FORWARD, Action.REFUSE, Action.FORWARD]


def test_closed_connections_make_room_before_idle_ones():
    idle = Connection(known := table(flows=10))
    for port in range(100):
        Connection(known, port=port).send(GET, flags=ACK | FIN)
    assert idle.send(GET) is Action.FORWARD
    assert not known.ended["evicted"]


@pytest.mark.parametrize("limits", [{"memory": 100_000}, {"total_memory": 100_000}])
def test_unfinished_requests_of_one_endpoint_take_bounded_memory(limits):
    bystander = Connection(known := table(**limits), client=2)
    bystander.send(GET[:20])
    for port in range(100):
        Connection(known, port=port).send(GET[:-2] + b"A" * 10_000)
        assert known.memory <= 101_000
    assert bystander.send(GET) is Action.FORWARD


def test_what_a_connection_has_sent_is_forgotten_before_the_connection_is():
    connection = Connection(table(memory=2000))
    assert {connection.send(GET, number * len(GET)) for number in range(1000)} == {Action.FORWARD}
    assert connection.send(GET.replace(b"good", b"evil")) is Action.EMPTY


def test_an_endpoint_that_has_used_its_cpu_time_waits_alone():
    known = table(cpu_burst=1.0, cpu_share=0.25)
    bystander, greedy = Connection(known, client=2), Connection(known)
    known.charge(1.5)
    assert (greedy.send(GOOD), Connection(known, port=1).opened) == (Action.DROP, Action.DROP)
    assert bystander.send(GOOD) is Action.FORWARD
    greedy.now = 2.1
    assert greedy.send(GOOD) is Action.FORWARD


def test_packets_of_unknown_connections_and_of_servers_take_cpu_time_too():
    known = table(cpu_burst=1.0)
    talkative, unknown = Connection(known), Connection(table(), port=1)
    unknown.known = known
    assert unknown.send(GET) is Action.REFUSE
    known.charge(1.5)
    assert (unknown.send(GET), talkative.answer(b"220", 0)) == (Action.DROP, Action.FORWARD)
    known.charge(1.0)
    assert talkative.answer(b"220", 0) is Action.DROP


def test_connections_expire_and_closed_ones_sooner():
    known = table()
    Connection(known, port=1).send(GET)
    Connection(known, port=2).send(GET, flags=ACK | FIN)
    sizes = []
    for now in CLOSED_SECONDS - 1, CLOSED_SECONDS, IDLE_SECONDS:
        known.expire(now)
        sizes.append(len(known))
    assert sizes == [2, 1, 0]
