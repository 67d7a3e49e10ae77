from __future__ import annotations

import errno

import pytest

from dnsproxy.nftables import packing
from dnsproxy.nftables.connection import Connection, Refusal


class SilentSocket:
    """A kernel that takes everything and answers nothing."""

    def getsockopt(self, level, option):
        return 1 << 20

    def send(self, packet):
        pass

    def recv(self, size):
        raise BlockingIOError


def test_no_answer_is_not_taken_for_consent():
    connection = Connection()
    connection.close()
    connection.socket = SilentSocket()
    with pytest.raises(Refusal) as refusal:
        connection.transact([packing.new_table(("inet", "dnsproxy"))])
    assert refusal.value.number == errno.ENOBUFS


def test_a_connection_goes_on_over_a_copy_of_its_socket():
    first = Connection()
    second = Connection(first.socket.dup())
    assert second.port == first.port
    first.close()
    second.close()
