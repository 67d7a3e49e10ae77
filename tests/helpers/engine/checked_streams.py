"""Streams of TLS and HTTP, with the names that our readers and a real server find in them."""

from contextlib import suppress
from itertools import pairwise

import h11

from dnsproxy.firewall.name_checks.reader import UnreadableError
from dnsproxy.wire import names
from helpers.engine.tls_hello import hello

ONE, TWO = hello("one.test"), hello("two.test")
CHANGE_CIPHER, EARLY_DATA = b"\x14\3\3\0\1\1", b"\x17\3\3\0\3\x16\3\3"
GET = b"GET / HTTP/1.1\r\nHost: one.test\r\n"
UPGRADE = GET + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"


def shown(reader, stream, cuts=()):
    """Return the names in a stream as text, and None behind them if it is unreadable."""
    found = []
    try:
        for start, end in pairwise([0, *sorted(cuts), None]):
            for name in reader.feed(stream[start:end]):
                found.append(names.to_text(name).removesuffix("."))  # noqa: PERF401 - an error may follow
    except UnreadableError:
        found.append(None)
    return found


def served(stream):
    """Return the hosts that a server with h11 finds, which also reads the bodies."""
    hosts = []
    with suppress(h11.RemoteProtocolError):
        while stream:
            server = h11.Connection(h11.SERVER)
            server.receive_data(stream)
            while not isinstance(event := server.next_event(), h11.EndOfMessage):
                if event is h11.NEED_DATA:
                    return hosts
                if isinstance(event, h11.Request):
                    host = dict(event.headers).get(b"host", b"").decode("latin-1")
                    hosts.append(host.lower().partition(":")[0].removesuffix("."))
            stream = server.trailing_data[0]
    return hosts
