import random
from contextlib import suppress

import pytest
from tls_hello import hello

from dnsproxy.wire.clienthello import LARGEST, IncompleteError, server_name

NAME = b"\3www\7example\4test\0"


def vector(data, width=2):
    return len(data).to_bytes(width) + data


def record(data):
    return b"\x16\3\1" + vector(data)


def naming(*lists):
    """Return a hello with one extension for each list of names."""
    entries = (b"".join(b"\0" + vector(name) for name in names) for names in lists)
    extensions = b"".join(b"\0\0" + vector(vector(entry)) for entry in entries)
    return record(b"\1" + vector(bytes(38) + vector(extensions), 3))


@pytest.mark.parametrize("size", [3, 100, 16384])
def test_a_hello_in_any_records_is_judged_only_when_it_is_whole(size):
    message = hello("WWW.example.test")[5:]
    stream = b"".join(record(message[at : at + size]) for at in range(0, len(message), size))
    assert server_name(stream) == server_name(stream + b"\x17early data") == NAME
    for cut in range(len(stream)):
        with pytest.raises(IncompleteError):
            server_name(stream[:cut])


def test_only_a_single_plain_name_counts():
    assert server_name(naming([b"www.example.test"])) == NAME
    for lists in [[b"a.test", b"b.test"]], [[b"a.test"], [b"b.test"]], [[b"a\0.test"]], [[b""]], [[]]:
        assert server_name(naming(*lists)) is None, lists
    for stream in hello(None), b"SSH-2.0-", record(b"") * LARGEST, b"\x16\3\1\xff\xff":
        assert server_name(stream) is None


def test_damaged_hellos_raise_nothing_else():
    draw, results = random.Random(1), set()
    for _ in range(5000):
        stream = bytearray(naming([b"www.example.test"]))
        stream[draw.randrange(len(stream))] = draw.choice([0, 1, 2, 255])
        with suppress(IncompleteError):
            results.add(server_name(bytes(stream)))
    assert results == {NAME, None}
