import pytest

from dnsproxy.proxy.overload.fair_queue import OVERHEAD, FairQueue

SIZE = 40 + OVERHEAD


def datagrams(address, count):
    return [(number.to_bytes(40), address, "peer") for number in range(count)]


def senders(taken):
    return b"".join(address for _, address, _ in taken)


def test_endpoints_take_turns_and_so_do_their_addresses():
    queue = FairQueue()
    for endpoint, address in (("wide", b"a"), ("wide", b"b"), ("single", b"c")):
        assert queue.add(endpoint, address, datagrams(address, 3)) == []
    assert senders(queue.take(4)) == b"acbc"
    assert senders(queue.take(100)) == b"acbab"
    assert not queue


def test_a_senders_queries_keep_their_order():
    queue, sent = FairQueue(), datagrams(b"a", 100)
    queue.add("one", b"a", sent[:60])
    first = queue.take(30)
    queue.add("one", b"a", sent[60:])
    assert first + queue.take(100) == sent


def test_a_flooder_leaves_room_for_its_neighbours_and_many_flooders_for_other_endpoints():
    queue, sent = FairQueue(300 * SIZE), datagrams(b"a", 1000)
    assert queue.add("wide", b"a", sent) == sent[100:]
    assert queue.add("wide", b"a", sent[:1]) == sent[:1]
    assert queue.add("wide", b"b", datagrams(b"b", 20)) == []
    for number in range(200):
        queue.add("wide", number.to_bytes(2), sent)
    assert queue.add("single", b"c", datagrams(b"c", 40)) == []
    assert len(queue.take(1000)) <= 300


def test_room_comes_back():
    queue, sent = FairQueue(300 * SIZE), datagrams(b"a", 100)
    for _ in range(3):
        assert queue.add("one", b"a", sent) == []
        assert queue.take(100) == sent


def overload(seconds, *, rate, capacity=100):
    """Let one sender ask at a rate for some seconds, and then once a second. Return (sent, wait) of each."""
    queue, waits = FairQueue(), []
    for tick in range(10 * (seconds + 300)):
        now = tick / 10
        count = rate // 10 if now < seconds else int(tick % 10 == 0)
        queue.add("one", b"a", [(b"query", b"a", now)] * count, now)
        waits += [(sent, now - sent) for _, _, sent in queue.take(capacity // 10, now)]
    return waits


@pytest.mark.parametrize("seconds", [10, 60])
def test_in_an_overload_the_work_goes_to_queries_whose_clients_still_wait(seconds):
    waits = overload(seconds, rate=300)
    assert sum(sent < seconds and wait < 5 for sent, wait in waits) >= 100 * seconds
    assert max(wait for sent, wait in waits if sent >= seconds) < 1
    assert sum(sent < seconds for sent, _ in waits) == 300 * seconds


@pytest.mark.parametrize(("seconds", "rate"), [(1, 500), (4, 200), (20, 120)])
def test_a_burst_that_can_be_answered_in_time_keeps_its_order(seconds, rate):
    waits = overload(seconds, rate=rate)
    assert 3 < max(wait for _, wait in waits) < 5
    assert waits == sorted(waits, key=lambda each: each[0])


def test_a_paused_address_loses_its_turns_but_no_query():
    queue, sent = FairQueue(), datagrams(b"a", 3)
    queue.add("wide", b"a", sent)
    queue.add("wide", b"b", datagrams(b"b", 3))
    assert senders(queue.take(100, paused={b"a"})) == b"bbb"
    assert queue.take(100) == sent
