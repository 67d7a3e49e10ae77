"""The kernel's list of connections, from bytes."""

from __future__ import annotations

import asyncio
import errno
import struct
import threading

import pytest
from helpers.router.connections import CLOSE, ESTABLISHED, FIN_WAIT, SYN_SENT, TIME_WAIT, entry

from dnsproxy.errors import KernelError, RightsError
from dnsproxy.linux import conntrack
from dnsproxy.wire.addresses import from_text as address

CLIENT, SERVER, OTHER = map(address, ("10.1.0.5", "198.51.100.1", "198.51.100.2"))
CLIENT6, SERVER6 = map(address, ("fd00:1::5", "2001:db8:1::1"))
DONE = conntrack._HEADER.pack(20, 3, 2, 0, 0, 0, 0, 0)


def refused(number):
    """An ERROR message, as for a request that the kernel refuses."""
    return struct.pack("=IHHIIi", 20, 2, 0, 0, 0, -number)


def interrupted(message):
    """The same message, of a dump during which something was skipped."""
    return message[:6] + struct.pack("=H", 0x12) + message[8:]


class Kernel:
    """A socket that answers each dump with the next of `dumps`, each a list of datagrams or errors."""

    def __init__(self, *dumps):
        self.dumps = list(dumps)
        self.requests = []
        self.datagrams = []

    def __enter__(self):
        return self

    def __exit__(self, *failure):
        pass

    def send(self, request):
        self.requests.append(request)
        self.datagrams = list(self.dumps.pop(0))

    def recv(self, size):
        if not self.datagrams:
            raise BlockingIOError(errno.EAGAIN, "nothing there")
        datagram = self.datagrams.pop(0)
        if isinstance(datagram, Exception):
            raise datagram
        return datagram


def owner(source):
    return {CLIENT: "default/ci", CLIENT6: "default/ci"}.get(source)


def read(*dumps, who=owner):
    """Read what a made-up kernel answers; both families are there."""
    return read_from(Kernel(*dumps), who)


def read_from(made, who=owner):
    return conntrack.read_here(who, threading.Event(), lambda: made, frozenset({4, 16}))


# --- Live connections ---


def test_connections_of_endpoints_are_live_by_where_they_go():
    reading = read(
        [
            entry(CLIENT, SERVER) + entry(OTHER, SERVER, port=2),
            entry(CLIENT6, SERVER6) + entry(SERVER, CLIENT, port=3) + DONE,
        ]
    )
    assert reading == conntrack.Reading({"default/ci": {SERVER, SERVER6}}, 4, True, frozenset())


def test_the_address_to_which_nat_sent_a_connection_is_live_too():
    reading = read([entry(CLIENT, address("10.96.0.1"), reply=(SERVER, address("203.0.113.7"))), DONE])
    assert reading.live == {"default/ci": {address("10.96.0.1"), SERVER}}


@pytest.mark.parametrize(
    ("state", "live"),
    [(SYN_SENT, True), (ESTABLISHED, True), (FIN_WAIT, True), (TIME_WAIT, False), (CLOSE, False)],
)
def test_a_connection_that_tcp_has_closed_is_not_live(state, live):
    assert bool(read([entry(CLIENT, SERVER, state=state), DONE]).live) is live


@pytest.mark.parametrize("state", [SYN_SENT, ESTABLISHED, FIN_WAIT, TIME_WAIT, CLOSE])
def test_time_wait_and_close_show_a_finished_connection(state):
    finished = read([entry(CLIENT, SERVER, state=state), DONE]).finished
    assert finished == ({"default/ci": {SERVER}} if state in (TIME_WAIT, CLOSE) else {})


@pytest.mark.parametrize("protocol", [1, 17, 132])
def test_other_protocols_are_live_while_they_have_an_entry(protocol):
    assert read([entry(CLIENT, SERVER, protocol=protocol), DONE]).live == {"default/ci": {SERVER}}


def test_mapped_addresses_are_the_addresses_in_them():
    mapped, server = (bytes(10) + b"\xff\xff" + each for each in (CLIENT, SERVER))
    assert read([entry(mapped, server), DONE]).live == {"default/ci": {SERVER}}


def test_the_owner_is_asked_once_per_address():
    asked = []
    pairs = [entry(CLIENT, SERVER, port=port) + entry(OTHER, SERVER, port=port) for port in range(1, 9)]
    read([*pairs, DONE], who=asked.append)
    assert asked == [CLIENT, OTHER]


# --- Incomplete lists ---


def test_a_family_without_any_entry_in_the_table_is_not_tracked():
    assert read([entry(CLIENT, SERVER), DONE]).untracked == {16}
    assert read([DONE]).untracked == {4, 16}


def test_an_interrupted_dump_is_repeated_and_what_both_saw_is_live():
    made = Kernel([interrupted(entry(CLIENT, SERVER)), DONE], [entry(CLIENT, OTHER) + DONE])
    reading = read_from(made)
    assert len(made.requests) == 2
    assert reading.whole
    assert reading.entries == 1
    assert reading.live == {"default/ci": {SERVER, OTHER}}


@pytest.mark.parametrize(
    "where", [[interrupted(entry(CLIENT, SERVER)), DONE], [entry(CLIENT, SERVER), interrupted(DONE)]]
)
def test_a_dump_that_is_always_interrupted_is_not_whole(where):
    made = Kernel(*[where] * 10)
    reading = read_from(made)
    assert len(made.requests) == conntrack.DUMPS
    assert not reading.whole
    assert reading.live == {"default/ci": {SERVER}}


@pytest.mark.parametrize(
    "rest", [[], [OSError(errno.ENOBUFS, "No buffer space available")], [refused(errno.ENOMEM)]]
)
def test_a_list_that_breaks_off_is_an_error(rest):
    with pytest.raises(KernelError, match="incomplete list of connections"):
        read([entry(CLIENT, SERVER), *rest])


def test_missing_rights_are_named():
    with pytest.raises(RightsError, match="CAP_NET_ADMIN"):
        read([refused(errno.EPERM)])


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EOPNOTSUPP])
def test_a_missing_module_is_named(number):
    with pytest.raises(KernelError, match="modprobe nf_conntrack_netlink"):
        read([refused(number)])


def test_a_kernel_without_this_kind_of_socket_is_named():
    with pytest.raises(KernelError, match=r"modprobe nf_conntrack_netlink.*rotocol not supported"):
        conntrack.open_socket(protocol=31)  # no kernel has this one


async def test_a_pass_that_nobody_waits_for_ends_early():
    """The thread notices at its next datagram, with 10,000 still to come."""
    reached, go_on = threading.Event(), threading.Event()
    made = Kernel([entry(CLIENT, SERVER, port=port) for port in range(1, 10_000)])

    def stop_at_first(source):
        reached.set()
        go_on.wait()

    task = asyncio.ensure_future(conntrack.read(stop_at_first, lambda: made))
    await asyncio.to_thread(reached.wait)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    go_on.set()
    await asyncio.get_running_loop().shutdown_default_executor()
    assert len(made.datagrams) > 9_990
