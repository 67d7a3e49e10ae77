"""The readers of TLS and HTTP, with streams that are cut anywhere."""

import h11
import pytest
from helpers.engine.checked_streams import CHANGE_CIPHER, EARLY_DATA, GET, ONE, TWO, UPGRADE, served, shown
from helpers.engine.tls_hello import RETRY, hello, server_hello
from helpers.router.two_sites import in_records
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.firewall.name_checks.http import LARGEST_HEAD, HttpReader
from dnsproxy.firewall.name_checks.reader import Release
from dnsproxy.firewall.name_checks.tls import TlsReader

CUTS = st.lists(st.integers(0, 1200), max_size=12)
CHUNKED = GET + b"Transfer-Encoding: chunked\r\n\r\n"
SWITCHING = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"


@pytest.mark.parametrize(
    ("target", "host", "expected"),
    [
        ("/bücher?autor=müller", "one.test", ["one.test"]),
        ("http://two.test/?à", "one.test", ["one.test", "two.test"]),
        ("http://twö.test/", "one.test", [None]),
        ("ä/", "one.test", [None]),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
def test_the_path_and_the_query_may_have_an_umlaut(target, host, expected, encoding):
    request = f"GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode(encoding)
    assert shown(HttpReader(), request) == expected


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("Bücher.test:8080".encode("latin-1"), "xn--bcher-kva.test"),
        ("www.öne.test".encode("latin-1"), "www.xn--ne-eka.test"),
        ("\N{FULLWIDTH LATIN SMALL LETTER O}ne.test".encode(), None),
        ("o\N{SOFT HYPHEN}ne.test".encode("latin-1"), None),
    ],
)
def test_a_host_with_an_umlaut_is_its_international_name_and_never_a_plain_one(host, expected):
    assert shown(HttpReader(), b"GET / HTTP/1.1\r\nHost: %s\r\n\r\n" % host) == [expected]


@st.composite
def damaged(draw, streams):
    stream = bytearray(draw(streams))
    pieces = st.binary(max_size=3) | st.sampled_from(
        [b"\n", b"\r", b" ", b"\r\n", b"Host: two.test\r\n", b"0"]
    )
    for _ in range(draw(st.integers(0, 3))):
        start = draw(st.integers(0, len(stream)))
        stream[start : start + draw(st.integers(0, 3))] = draw(pieces)
    return bytes(stream)


# --- TLS ---


@given(st.integers(1, 600), CUTS)
def test_both_hellos_are_found_in_any_records_and_pieces(size, cuts):
    stream = in_records(ONE, size) + CHANGE_CIPHER + EARLY_DATA + in_records(TWO, size)
    assert shown(TlsReader(), stream, cuts) == ["one.test", "two.test"]


@given(damaged(st.just(ONE + CHANGE_CIPHER + TWO)), CUTS)
def test_the_pieces_of_a_damaged_handshake_do_not_matter(stream, cuts):
    found = shown(TlsReader(), stream)
    assert shown(TlsReader(), stream, cuts) == found


@pytest.mark.parametrize(
    ("stream", "expected"),
    [
        (b"SSH-2.0", [None]),
        (hello(None), [None]),
        (EARLY_DATA + ONE, [None]),
        (b"\x16\3\1\0\0", [None]),
        (in_records(ONE + TWO[5:], 5000), [None]),
        (in_records(ONE[:50], 100) + EARLY_DATA, [None]),
        (in_records(b"\x16\3\1..\1\xff\xff\xff" + bytes(40_000), 10_000), [None]),
        (ONE + b"GET", ["one.test", None]),
        (ONE + TWO + ONE, ["one.test", "two.test", None]),
    ],
    ids=range(9),
)
def test_what_a_server_might_read_otherwise_is_no_handshake(stream, expected):
    assert shown(TlsReader(), stream) == expected


@pytest.mark.parametrize(
    ("answer", "hellos"),
    [
        (server_hello(), 1),
        (b"\x15\3\3\0\2\1\x70", 1),
        (server_hello(RETRY), 2),
        (in_records(server_hello(RETRY), 9), 2),
    ],
    ids=["hello", "alert", "retry", "retry in small records"],
)
def test_tls_is_released_when_the_server_wants_no_further_hello(answer, hellos):
    reader = TlsReader()
    shown(reader, ONE)
    assert reader.release is Release.NONE
    for octet in answer:
        reader.hear(bytes([octet]))
        assert hellos == 1 or reader.release is Release.NONE
    shown(reader, TWO * (hellos - 1))
    assert reader.release is Release.BOTH


def test_a_server_that_speaks_first_releases_nothing():
    reader = TlsReader()
    reader.hear(b"220 mail.test\r\n")
    shown(reader, ONE)
    assert reader.release is Release.NONE


# --- HTTP ---


@st.composite
def requests(draw):
    """Return some hosts, and their requests as h11 writes them. The bodies look like requests."""
    hosts, stream = draw(st.lists(st.sampled_from(["one.test", "two.test"]), min_size=1, max_size=4)), b""
    for host in hosts:
        parts = draw(
            st.lists(st.sampled_from([b"GET / HTTP/1.1\r\nHost: body\r\n\r\n", b"0\r\n\r\n", b"\n"]))
        )
        length = ("Content-Length", str(sum(map(len, parts))))
        headers = [("Host", host), draw(st.sampled_from([length, ("Transfer-Encoding", "chunked")]))]
        events = (
            h11.Request(method="PUT", target="/", headers=headers),
            *map(h11.Data, parts),
            h11.EndOfMessage(),
        )
        stream += b"".join(map(h11.Connection(h11.CLIENT).send, events))
    return hosts, stream


@given(requests(), CUTS)
def test_the_host_of_each_request_is_found_and_none_in_a_body(sent, cuts):
    assert shown(HttpReader(), sent[1], cuts) == sent[0]


@given(damaged(requests().map(lambda sent: sent[1])), CUTS)
def test_a_server_finds_no_host_in_damaged_requests_that_we_have_missed(stream, cuts):
    found, theirs = shown(HttpReader(), stream), served(stream)
    assert shown(HttpReader(), stream, cuts) == found
    if None in found:
        theirs = theirs[: len(found) - 1]
    assert found[: len(theirs)] == theirs


@pytest.mark.parametrize(
    ("stream", "expected"),
    [
        (b"GET / HTTP/1.1\r\nhOsT:  ONE.test.:8080 \r\n\r\n", ["one.test"]),
        (b"OPTIONS * HTTP/1.0\r\nHost: one.test\r\n\r\n", ["one.test"]),
        (b"GET http://two.test/ HTTP/1.1\r\nHost: one.test\r\n\r\n", ["one.test", "two.test"]),
        (CHUNKED + b"1;a=b\r\nx\r\n0\r\n\r\n" + GET + b"\r\n", ["one.test", "one.test"]),
        (b"GET http://one.test@two.test/ HTTP/1.1\r\nHost: one.test\r\n\r\n", [None]),
        (b"GET https://two.test/ HTTP/1.1\r\nHost: one.test\r\n\r\n", [None]),
        (b"CONNECT two.test:443 HTTP/1.1\r\nHost: one.test\r\n\r\n", [None]),
        (b"GET http://two.test/\r\n", [None]),
        (b"PRI * HTTP/2.0\r\n", [None]),
        (b"GET / HTTP/1.0\r\n\r\n", [None]),
        (b"GET / HTTP/1.1\r\nHost: [::1]\r\n\r\n", [None]),
        (GET + b"Host: two.test\r\n\r\n", [None]),
        (GET + b"Host : two.test\r\n\r\n", [None]),
        (GET + b"A: b\r\n Host: two.test\r\n", [None]),
        (GET + b"A: b\rHost: two.test\r\n", [None]),
        (GET + b"\n", [None]),
        (GET + b"A: b\r\n" * 300, [None]),
        (GET + b"A" * LARGEST_HEAD, [None]),
        (GET + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", [None]),
        (GET + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n", [None]),
        (GET + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", [None]),
        (GET + b"Transfer-Encoding: gzip, chunked\r\n\r\n", [None]),
        (CHUNKED.replace(b"1.1", b"1.0"), [None]),
        (CHUNKED + b"1\r\nxy\r\n", ["one.test", None]),
        (CHUNKED + b'1;a="\r\n', ["one.test", None]),
        (CHUNKED + b"0\r\nHost: two.test\r\n", ["one.test", None]),
    ],
    ids=range(26),
)
def test_only_a_request_that_all_servers_read_alike_has_a_host(stream, expected):
    assert shown(HttpReader(), stream) == expected


@given(st.lists(st.sampled_from([b"\r\n", b"\n"]), max_size=8), CUTS)
def test_a_few_empty_lines_before_each_request_are_skipped(lines, cuts):
    stream = b"".join(lines) + GET + b"Content-Length: 1\r\n\r\nx"
    assert shown(HttpReader(), stream + stream.replace(b"one", b"two"), cuts) == ["one.test", "two.test"]


@pytest.mark.parametrize("start", [b"\r\n" * 9, b"\r", b"\r\r\n", b"\r\n "])
def test_other_white_space_before_a_request_is_refused(start):
    assert shown(HttpReader(), start + GET + b"\r\n") == [None]


FRAME = b"\x81\x85\0\0\0\0frame"


@pytest.mark.parametrize(
    ("answer", "following", "expected", "release"),
    [
        (SWITCHING, b"", [], Release.SERVER),
        (SWITCHING, FRAME + FRAME, [], Release.BOTH),
        (SWITCHING, GET + b"\r\n", [None], Release.SERVER),
        (SWITCHING, b"\n\x80", [None], Release.SERVER),
        (b"HTTP/1.1 400 Bad Request\r\n", FRAME, [None], Release.SERVER),
        (b"HTTP/1.1 400 Bad Request\r\n", GET + b"\r\n", ["one.test"], Release.SERVER),
        (b"", FRAME, [None], Release.NONE),
    ],
    ids=["silent", "frames", "request", "empty line", "declined", "request after that", "unanswered"],
)
def test_a_later_upgrade_needs_both_the_answer_and_a_frame(answer, following, expected, release):
    reader = HttpReader()
    shown(reader, GET + b"\r\n")
    reader.hear(b"HTTP/1.1 200 OK\r\n\r\n")
    shown(reader, UPGRADE)
    reader.hear(answer)
    assert (shown(reader, following, [1]), reader.release) == (expected, release)


@pytest.mark.parametrize(
    ("stream", "answer", "release"),
    [
        (UPGRADE, SWITCHING, Release.BOTH),
        (UPGRADE, SWITCHING[:10], Release.NONE),
        (UPGRADE, b"HTTP/1.1 200 OK\r\n\r\n" + SWITCHING, Release.SERVER),
        (UPGRADE.replace(b"websocket", b"h2c"), SWITCHING, Release.SERVER),
        (GET + b"\r\n" + UPGRADE, SWITCHING, Release.SERVER),
    ],
    ids=["accepted", "unfinished", "in a body", "HTTP/2", "second request"],
)
def test_only_a_websocket_that_the_server_accepts_releases_the_client(stream, answer, release):
    reader = HttpReader()
    shown(reader, stream)
    reader.hear(answer)
    assert reader.release is release
