"""What we do while a commit of nf_tables lasts. tests/system/test_small_machine.py has really long ones."""

import asyncio
import errno
import socket
import subprocess
import threading
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from helpers.netns import network_namespace
from helpers.patience import PATIENCE, soon, until, wait_for

from dnsproxy.linux import conntrack, nfqueue
from dnsproxy.namemanager.elements import Element, SetSpec
from dnsproxy.nftables import events, nflog, packing
from dnsproxy.nftables.connection import Connection, current_generation
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets

pytestmark = pytest.mark.kernel

SPEC = SetSpec("inet", "mine", "web", 4, ports=False, ours=False)
FIRST, SECOND = (Element(SPEC, bytes([192, 0, 2, last]), "a.test.") for last in (1, 3))


def nft(text):
    return subprocess.check_output(["nft", text], text=True)


def listeners():
    """Return the number of sockets of this namespace in the group."""
    rows = map(str.split, Path("/proc/thread-self/net/netlink").read_text().splitlines())
    return sum((protocol, groups) == ("12", "00000040") for _, protocol, _, groups, *_ in rows)


class LongCommits:
    """Makes a commit look long: its announcement is withheld, and the wait for its end lasts until `end`."""

    def __init__(self, monkeypatch):
        self._ended = threading.Event()
        self._ended.set()
        self.polls = 0
        wait, is_announced = Connection.wait_for_transaction, events.EventGroup._is_announced

        def wait_longer(connection):
            self._ended.wait(PATIENCE)
            wait(connection)

        def unless_withheld(group, generation, announcements):
            self.polls += 1
            is_withheld = not self._ended.is_set() and generation != self._former_generation
            return not is_withheld and is_announced(group, generation, announcements)

        monkeypatch.setattr(Connection, "wait_for_transaction", wait_longer)
        monkeypatch.setattr(events.EventGroup, "_is_announced", unless_withheld)

    def begin(self, commit):
        self._former_generation = current_generation()
        self._ended.clear()
        commit()
        wait_for(lambda: not listeners(), "all sockets to leave")

    def end(self):
        self._ended.set()
        self.await_whole_poll()
        assert listeners()

    def await_whole_poll(self):
        before = self.polls
        wait_for(lambda: self.polls > before + 2, "the poller")


@pytest.fixture(autouse=True)
def namespace(monkeypatch):
    monkeypatch.setattr(events, "PERIOD", 0.005)
    with network_namespace():
        nft("table inet mine { set web { type ipv4_addr; }; }")
        yield


@pytest.fixture
def long_commits(monkeypatch):
    return LongCommits(monkeypatch)


@pytest.fixture
async def sets():
    made = NftSets()
    await made.ensure([SPEC])
    yield made
    await made.close()


async def is_change_reported(sets):
    waiting = asyncio.ensure_future(sets.foreign_change())
    for _ in range(10):
        await asyncio.sleep(0)
    return not waiting.cancel()


def add_element(sets, element):
    sets.connection.transact(packing.add_elements(SPEC, [element], timeout=None))


async def test_each_reader_learns_of_an_absence_when_it_gets_events_again(sets, long_commits):
    table_changed = sets.watch_table(("inet", "watched"))
    long_commits.begin(lambda: nft("add table inet other"))
    assert not await is_change_reported(sets)  # Cached answers would otherwise wait for the commit too.
    long_commits.end()
    assert await is_change_reported(sets)
    assert table_changed.is_set()

    nft("add element inet mine web { 192.0.2.9 }")
    assert not await soon(sets.foreign_change())


async def test_only_the_first_of_several_absences_is_repaired_without_a_rest(sets, long_commits):
    urgent = []
    for _ in range(3):
        long_commits.begin(lambda: nft("add table inet other; delete table inet other"))
        long_commits.end()
        urgent.append(await soon(sets.foreign_change()))
    assert urgent == [True, False, False]


async def test_an_absence_in_which_the_firewall_went_is_always_repaired_at_once(sets, long_commits):
    await NftFirewall(sets, ("inet", "dnsproxy"), owned=False).claim()
    urgent = []
    for command in "add table inet first", "add table inet second", "flush ruleset":
        long_commits.begin(partial(nft, command))
        long_commits.end()
        urgent.append(await soon(sets.foreign_change()))
    assert urgent == [True, False, True]


@pytest.mark.parametrize("has_neighbour", [False, True])
async def test_our_own_long_commit_needs_no_repair_unless_another_follows(sets, long_commits, has_neighbour):
    long_commits.begin(lambda: add_element(sets, FIRST))
    if has_neighbour:
        nft("flush set inet mine web")
    long_commits.end()
    assert await is_change_reported(sets) == has_neighbour


async def test_a_foreign_commit_among_ours_is_never_taken_for_ours(sets):
    add_element(sets, FIRST)
    first = current_generation()
    add_element(sets, SECOND)
    assert sets.connection.has_committed_all(first, current_generation())
    nft("delete element inet mine web { 192.0.2.3 }")
    for element in (FIRST, SECOND):  # The first one is in the set, so its transaction changes nothing.
        add_element(sets, element)
        assert not sets.connection.has_committed_all(first, current_generation())


async def test_many_small_commits_cause_no_repair(sets, long_commits, monkeypatch):
    monkeypatch.setattr(events, "SHORT_COMMIT", 1.0)  # A busy machine may interrupt a commit.
    with closing(Connection()) as other:
        for number in range(300):
            other.transact([packing.new_table(("inet", f"other{number}"))])
            if number % 30 == 29:
                long_commits.await_whole_poll()
    assert not await is_change_reported(sets)


async def test_a_set_that_gets_intervals_in_our_absence_opens_nothing_else(sets, long_commits, monkeypatch):
    transact, attempts = sets.connection.transact, count()

    def change_first(*arguments):
        attempt = next(attempts)
        if attempt == 1:  # The writer follows the events by now.
            long_commits.begin(lambda: nft("add table inet long"))
            nft("delete table inet mine; table inet mine { set web { type ipv4_addr; flags interval; }; }")
            long_commits.end()
        if attempt <= 1:
            nft(f"add table inet harmless{attempt}")
        transact(*arguments)

    monkeypatch.setattr(sets.connection, "transact", change_first)
    await sets.commit([], [FIRST])
    assert "elements = { 192.0.2.1 comment" in nft("list set inet mine web")


async def test_we_come_back_although_memory_was_short(sets, long_commits, monkeypatch):
    wait, calls = Connection.wait_for_transaction, count()

    def fail_once(connection):
        if next(calls) == 0:
            raise OSError(errno.ENOMEM, "no memory")
        wait(connection)

    monkeypatch.setattr(Connection, "wait_for_transaction", fail_once)
    long_commits.begin(lambda: nft("add table inet other"))
    long_commits.end()
    assert await is_change_reported(sets)


async def test_a_command_that_only_writes_does_not_listen():
    sets = NftSets()
    await sets.transact([packing.new_table(("inet", "other"))])
    assert not listeners()
    await sets.close()


def open_queue():
    queues = nfqueue.Queues()
    queues.bind(7)
    return queues


@pytest.mark.loops
@pytest.mark.parametrize(
    "connect", [Connection, conntrack.open_socket, nflog.listen_to_our_group, open_queue]
)
async def test_the_loop_does_not_wait_for_a_close_and_can_bind_again_at_once(connect, monkeypatch):
    close, commit_ended, closed = socket.socket.close, threading.Event(), []

    def close_after_the_commit(sock):
        assert threading.current_thread() is not threading.main_thread()
        commit_ended.wait(PATIENCE)
        close(sock)
        closed.append(sock)

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "close", close_after_the_commit)
        try:
            connect().close()
            connect().close()
        finally:
            commit_ended.set()
    await until(lambda: len(closed) == 2)
