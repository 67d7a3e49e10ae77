"""Devices that send more than their query, and servers from before EDNS."""

import socket
import threading
from contextlib import closing

import dns.message
import dns.rcode
import dns.rrset
import pytest
from helpers.patience import PATIENCE
from helpers.router.home import BY_UPSTREAM, PROXY, RED, SPARE, ask, connects, native, outcome
from helpers.router.home import home as make_home

from dnsproxy.proxy.transport.tcp import framed

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

TRAILER = b"left over in the buffer\0\0\0\0"


class OldServer(threading.Thread):
    """Answers a plain query, and FORMERR without the question to anything longer."""

    def __init__(self, sock):
        super().__init__(daemon=True)
        self.sock, self.received = sock, []
        self.start()

    def run(self):
        while (received := self.sock.recvfrom(4096))[0]:
            wire, peer = received
            self.received.append(wire)
            if len(wire) > wire.index(0, 12) + 5:
                self.sock.sendto(wire[:2] + b"\x81\x01" + bytes(8), peer)
                continue
            reply = dns.message.make_response(dns.message.from_wire(wire))
            reply.answer = [dns.rrset.from_text(reply.question[0].name, 60, "IN", "A", BY_UPSTREAM)]
            self.sock.sendto(reply.to_wire(), peer)


@pytest.fixture(scope="module")
def home():
    with make_home() as made, closing(made.world.call(lambda: socket.socket(type=socket.SOCK_DGRAM))) as sock:
        sock.bind((SPARE, 53))
        made.old = OldServer(sock)
        policy = native("app", "*.good.test:443") + native("guest", "*.good.test:443")
        policy = policy.replace(
            "  name: guest", "  name: guest\n  annotations: {dnsproxy/dns-strict: 'true'}"
        )
        made.apply(policy, upstream={"servers": [SPARE]})
        yield made
        sock.sendto(b"", (SPARE, 53))
        made.old.join(PATIENCE)


def with_trailer(machine, name, server, kind):
    wire = dns.message.make_query(name, "A").to_wire() + TRAILER
    with machine.call(lambda: socket.socket(type=kind)) as sock:
        sock.settimeout(PATIENCE)
        sock.connect((server, 53))
        if kind == socket.SOCK_DGRAM:
            sock.send(wire)
            return outcome(dns.message.from_wire(sock.recv(512)))
        sock.sendall(framed(wire))
        return outcome(dns.message.from_wire(sock.recv(512)[2:]))


@pytest.mark.parametrize("server", [PROXY, RED])
def test_bytes_behind_a_query_are_ignored_and_do_not_leave(home, server):
    for kind in (socket.SOCK_DGRAM, socket.SOCK_DGRAM, socket.SOCK_STREAM):  # The first fills the cache.
        assert with_trailer(home.app, f"{server.replace('.', '-')}.good.test", server, kind) == BY_UPSTREAM
        assert with_trailer(home.app, "denied.test", server, kind) == "NXDOMAIN"
    assert connects(home.app, BY_UPSTREAM)
    with home.serve(80):
        assert not connects(home.app, BY_UPSTREAM, 80)
    assert not any(b"left over" in wire for wire in home.old.received)


def test_a_server_that_does_not_know_our_opt_record_is_asked_without_it(home):
    assert not connects(home.guest, BY_UPSTREAM)
    assert ask(home.guest, "strict.good.test", PROXY) == BY_UPSTREAM
    assert [dns.message.from_wire(wire).edns for wire in home.old.received[-2:]] == [0, -1]
    assert connects(home.guest, BY_UPSTREAM)
    assert ask(home.guest, "denied.test", PROXY) == "NXDOMAIN"
