"""Listens to the events of nf_tables, but not through a long commit.

While anybody on the machine is in the netlink group of these events, the kernel keeps 8 KB for each element
of a commit, in any table, until that commit ends. Reloading a blocklist would take gigabytes. So all our
sockets join the group here, and a thread takes them out for as long as such a commit lasts.

A commit raises the generation of the ruleset before it makes its events, and announces that generation after
the last one. It is *long* if the announcement is late. An *absence* is the time in which we therefore do not
listen. docs/design/netlink.md has the reasons and the limits.
"""

from __future__ import annotations

import threading
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import RightsError
from dnsproxy.linux.netlink import attributes, messages
from dnsproxy.nftables.connection import (
    DATAGRAM,
    NO_RIGHTS,
    Connection,
    Refusal,
    drop_events_of,
    keep_only_generations,
    netlink_socket,
)

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterator

PERIOD: Final = 0.1  # seconds between two looks at the generation
SHORT_COMMIT: Final = 0.02  # seconds for which we then wait for its announcement

_SOL_NETLINK, _ADD_MEMBERSHIP, _DROP_MEMBERSHIP = 270, 1, 2  # linux/netlink.h
_NFNLGRP_NFTABLES: Final = 7

# `exec` sets this, because no other program can change its namespace. Then we do not listen at all: that
# would cost the host's commits their memory, and the generation of our namespace would not show them.
IS_ONLY_WRITER: Final = ContextVar("is_only_writer", default=False)


class EventGroup:
    """Our sockets in the group. All our own transactions go through `writer`."""

    def __init__(self, writer: Connection) -> None:
        self.foreign_events = netlink_socket()  # After `start`, it gets the events of other programs.
        drop_events_of(self.foreign_events, writer.port)
        try:  # This changes nothing, but takes the same right as joining.
            self.foreign_events.setsockopt(_SOL_NETLINK, _DROP_MEMBERSHIP, _NFNLGRP_NFTABLES)
        except PermissionError:
            self.foreign_events.close()
            raise RightsError(NO_RIGHTS) from None
        self._writer = writer
        self._members: dict[socket.socket, threading.Event] = {}  # each with the sign of its lost events
        self._is_away = False
        self._membership = threading.Lock()  # It guards the two above.
        self._announced = b""  # the latest generation whose commit is known to have ended
        self._poller: threading.Thread | None = None
        self._closed = threading.Event()

    def start(self, on_loss: Callable[[Connection], object]) -> None:
        """Begin to listen. This waits for a running transaction, so do not call it on the event loop.

        Another thread calls `on_loss` when we listen again after we have missed a commit of another program.
        It lends its connection to that call.
        """
        if self._poller is not None:
            return
        probe, announcements = Connection(), netlink_socket()
        keep_only_generations(announcements)
        self._leave()
        self._add(self.foreign_events)
        self._add(announcements)
        self._join_after_commit(probe)
        arguments = probe, announcements, on_loss
        self._poller = threading.Thread(target=self._poll, args=arguments, name="nft-events", daemon=True)
        self._poller.start()

    def close(self) -> None:
        """End the thread, and close the sockets. This may wait for a running transaction."""
        self._closed.set()
        if self._poller is not None:
            self._poller.join()
        self.foreign_events.close()

    @contextmanager
    def listening(self) -> Iterator[tuple[socket.socket, threading.Event]]:
        """Yield a further socket with all events, and a sign that is set before we take it out."""
        with netlink_socket() as events:
            try:
                yield events, self._add(events)
            finally:
                with self._membership:
                    del self._members[events]

    def _add(self, member: socket.socket) -> threading.Event:
        with self._membership:
            has_gap = self._members[member] = threading.Event()
            if self._is_away:
                has_gap.set()
            else:
                member.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, _NFNLGRP_NFTABLES)
        return has_gap

    def _leave(self) -> None:
        with self._membership:
            self._is_away = True
            for member, has_gap in self._members.items():
                has_gap.set()  # The kernel reports no ENOBUFS for what a socket misses outside the group.
                member.setsockopt(_SOL_NETLINK, _DROP_MEMBERSHIP, _NFNLGRP_NFTABLES)

    def _join_after_commit(self, probe: Connection) -> None:
        # A generation that is read after the wait could belong to the next long commit already.
        self._announced = probe.generation()
        probe.wait_for_transaction()
        with self._membership:
            for member in self._members:
                member.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, _NFNLGRP_NFTABLES)
            self._is_away = False

    def _poll(
        self, probe: Connection, announcements: socket.socket, on_loss: Callable[[Connection], object]
    ) -> None:
        first_missed = b""
        with closing(probe), announcements:
            while not self._closed.wait(PERIOD):
                # Any call can fail while memory is short. The next round then goes on with the same absence.
                with suppress(OSError, Refusal):
                    first_missed = first_missed or self._find_long_commit(probe, announcements)
                    if first_missed:
                        self._stay_away(probe, first_missed, on_loss)
                        first_missed = b""

    def _find_long_commit(self, probe: Connection, announcements: socket.socket) -> bytes:
        """Return the generation of a long commit that is running, or b""."""
        generation = probe.generation()
        if self._is_announced(generation, announcements):
            return b""
        self._closed.wait(SHORT_COMMIT)
        has_ended = self._is_announced(generation, announcements) or probe.generation() != generation
        return b"" if has_ended else generation

    def _is_announced(self, generation: bytes, announcements: socket.socket) -> bool:
        while self._announced != generation:
            try:
                (announcement,) = messages(announcements.recv(DATAGRAM))
            except BlockingIOError:
                return False
            except OSError:  # ENOBUFS. If ours is among the lost ones, we merely leave without a need.
                continue
            self._announced = attributes(announcement.body)[1]
        return True

    def _stay_away(
        self, probe: Connection, first_missed: bytes, on_loss: Callable[[Connection], object]
    ) -> None:
        """Leave the group until the commit has ended. Report that, unless we have missed only our own."""
        self._leave()
        with self._writer.committing:  # Our own generation is known only when its transaction has returned.
            self._join_after_commit(probe)
            are_all_ours = self._writer.has_committed_all(first_missed, probe.generation())
        if not are_all_ours:
            on_loss(probe)
