import random

from dnsproxy.wire.clienthello import name_in

NAME = b"\3www\7example\4test\0"


def vector(data, width=2):
    return len(data).to_bytes(width) + data


def naming(*lists):
    """Return a hello with one extension for each list of names."""
    entries = (b"".join(b"\0" + vector(name) for name in names) for names in lists)
    extensions = b"".join(b"\0\0" + vector(vector(entry)) for entry in entries)
    return b"\1" + vector(bytes(38) + vector(extensions), 3)


def test_only_a_single_plain_name_counts():
    assert name_in(naming([b"www.example.test"])) == NAME
    for lists in [[b"a.test", b"b.test"]], [[b"a.test"], [b"b.test"]], [[b"a\0.test"]], [[b""]], [[]]:
        assert name_in(naming(*lists)) is None, lists


def test_damaged_hellos_raise_nothing():
    draw, results = random.Random(1), set()
    for _ in range(5000):
        message = bytearray(naming([b"www.example.test"]))
        message[draw.randrange(len(message))] = draw.choice([0, 1, 2, 255])
        results.add(name_in(bytes(message)))
    assert results == {NAME, None}
