from __future__ import annotations

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dnsproxy.linux.netlink import ERROR, Message, attribute, error_number, messages
from dnsproxy.namemanager.elements import Element, SetSpec, comment
from dnsproxy.nftables import messages as netlink
from dnsproxy.nftables import packing

FOUR = SetSpec("inet", "dnsproxy", "github4", 4, ports=False, ours=True)
SIX = SetSpec("ip6", "filter", "g", 6, ports=False, ours=False)
FOUR_PORTS = SetSpec("inet", "dnsproxy", "ep.default.ci.port4", 4, ports=True, ours=True)
SIX_PORTS = SetSpec("inet", "dnsproxy", "ep.default.ci.port6", 6, ports=True, ours=True)
SPECS = (FOUR, SIX, FOUR_PORTS, SIX_PORTS)
KEY = bytes((192, 0, 2, 1))


def key_size(spec: SetSpec) -> int:
    return (4 if spec.version == 4 else 16) + (8 if spec.ports else 0)


name_texts = st.text("abcxyz019.-", min_size=1, max_size=150)


def element_of(spec: SetSpec):
    keys = st.binary(min_size=key_size(spec), max_size=key_size(spec))
    return st.builds(Element, st.just(spec), keys, name_texts)


any_element = st.sampled_from(SPECS).flatmap(element_of)
any_elements = st.sampled_from(SPECS).flatmap(lambda spec: st.lists(element_of(spec), min_size=1, max_size=9))

few = settings(max_examples=200)  # in the deep profile too: there are few shapes


# --- To the kernel ---


@pytest.mark.parametrize("value", [b"", b"a", b"ab", b"abc", b"abcd"])
def test_an_attribute_is_padded_to_four_octets_which_its_length_does_not_count(value):
    padding = bytes(-len(value) % 4)
    assert attribute(5, value) == struct.pack("=HH", 4 + len(value), 5) + value + padding


def test_a_batch_is_framed_numbered_and_acknowledged_at_its_last_request_only():
    requests = [packing.new_table(FOUR[:2]), packing.new_set(FOUR), packing.new_set(FOUR_PORTS)]
    sent = list(messages(netlink.batch(requests, 40)))
    assert [message.kind for message in sent] == [0x10, 0x0A00, 0x0A09, 0x0A09, 0x11]
    assert [message.sequence for message in sent] == [40, 41, 42, 43, 44]
    assert [message.flags for message in sent] == [0x1, 0x401, 0x401, 0x405, 0x1]
    assert sent[0].body == sent[-1].body == bytes((0, 0, 0, 10))  # the subsystem, in network order
    assert [message.body[0] for message in sent[1:-1]] == [1, 1, 1]


def test_sequence_numbers_wrap():
    sent = list(messages(netlink.batch([packing.new_table(FOUR[:2])], 0xFFFFFFFF)))
    assert [message.sequence for message in sent] == [0xFFFFFFFF, 0, 1]


# --- From the kernel ---


@few
@given(any_elements)
def test_elements_are_read_back_with_their_comments(elements):
    (request,) = packing.add_elements(elements[0].spec, elements, timeout=0)
    found = list(netlink.read_elements(bytes(4) + request.body))
    assert found == [(element.key, comment(element.name)) for element in elements]


def listed(*items: bytes) -> bytes:
    """Return the body of a dump's message as the kernel writes it, lists and elements marked as nested."""
    nested = 0x8000
    return bytes(4) + attribute(3 | nested, b"".join(attribute(1 | nested, item) for item in items))


def keyed(key: bytes) -> bytes:
    return attribute(1 | 0x8000, attribute(1, key))


def test_an_element_that_will_time_out_is_not_one_to_count_on():
    timed = keyed(b"\1\1\1\1") + attribute(4, bytes(8)) + attribute(5, bytes(8))
    never = keyed(b"\2\2\2\2") + attribute(4, bytes(8))
    assert list(netlink.read_elements(listed(timed, never))) == [(b"\2\2\2\2", "")]


def test_a_catch_all_element_is_passed_over():
    catch_all = attribute(3, bytes((0, 0, 0, 2)))
    assert list(netlink.read_elements(listed(catch_all, keyed(KEY)))) == [(KEY, "")]


def test_a_comment_is_found_behind_other_notes():
    notes = b"\1\4\0\0\0\0" + b"\0\3hi\0"
    assert list(netlink.read_elements(listed(keyed(KEY) + attribute(6, notes)))) == [(KEY, "hi")]


def test_an_empty_set_has_no_elements():
    assert list(netlink.read_elements(bytes(4) + attribute(1, b"t\0"))) == []


def described(spec: SetSpec, flags: int = 0, size: int = 0) -> netlink.Shape:
    body = bytes(4) + packing.new_set(spec).body
    body = body.replace(attribute(3, bytes(4)), attribute(3, flags.to_bytes(4, "big")))
    if size:
        body += attribute(9 | 0x8000, attribute(1, size.to_bytes(4, "big")))
    ((name, shape),) = netlink.read_sets(body)
    assert name == spec.name
    return shape


@pytest.mark.parametrize("spec", SPECS)
def test_a_set_fits_what_it_was_made_for_and_nothing_else(spec):
    shape = described(spec)
    assert [other for other in SPECS if shape.fits(other)] == [spec]


@pytest.mark.parametrize("flags", [0x10, 0x20, 0x30, 0x80, 0x100])
def test_timeouts_updates_by_rules_field_descriptions_and_counters_do_no_harm(flags):
    assert described(FOUR, flags).fits(FOUR)


@pytest.mark.parametrize("flags", [0x1, 0x2, 0x4, 0x8, 0x40, 0x14, 0x84])
def test_anonymous_constant_interval_and_map_sets_do_not_fit(flags):
    assert not described(FOUR, flags).fits(FOUR)


def test_a_shape_is_told_in_nfts_words():
    assert str(described(FOUR)) == "type ipv4_addr"
    assert (
        str(described(SIX_PORTS, 0x14))
        == "type ipv6_addr . inet_proto . inet_service, flags interval, timeout"
    )
    assert str(netlink.Shape(41, 16, 0, 0)) == "type ifname"
    assert str(netlink.Shape(63, 4, 0, 0)) == "type number 63"


def test_the_limit_and_the_timeouts_of_a_set_are_read():
    assert described(FOUR, 0x10, size=100).size == 100
    assert described(FOUR, 0x10).timed
    assert not described(FOUR, 0x20).timed


@pytest.mark.parametrize(
    ("kind", "place"),
    [
        (0x0A09, (1, "dnsproxy", "github4")),  # new set
        (0x0A0B, (1, "dnsproxy", "github4")),  # set deleted
        (0x0A1D, (1, "dnsproxy", "github4")),  # set destroyed
        (0x0A0C, (1, "dnsproxy", "github4")),  # new element
        (0x0A0E, (1, "dnsproxy", "github4")),  # element deleted
        (0x0A1E, (1, "dnsproxy", "github4")),  # element destroyed
        (0x0A00, None),  # new table
        (0x0A02, None),  # table deleted, its sets have events of their own
        (0x0A06, (1, "dnsproxy", "")),  # new rule
        (0x0A05, (1, "dnsproxy", "")),  # chain deleted
        (0x0A0F, None),  # new generation
    ],
)
def test_an_event_tells_which_set_or_table_it_is_about(kind, place):
    body = b"\1\0\0\0" + attribute(1, b"dnsproxy\0") + attribute(2, b"github4\0")
    assert netlink.changed(Message(kind, 0, 0, body)) == place


def test_a_datagram_is_taken_apart_at_the_padded_lengths():
    one = struct.pack("=IHHII", 18, 2, 0, 5, 9) + b"ab" + bytes(2)
    two = struct.pack("=IHHII", 20, 3, 2, 6, 9) + b"wxyz"
    assert list(messages(one + two)) == [
        Message(2, 0, 5, b"ab"),
        Message(3, 2, 6, b"wxyz"),
    ]


@pytest.mark.parametrize(("raw", "number"), [(0, 0), (-2, 2), (-23, 23)])
def test_an_error_is_the_negative_errno_at_the_head_of_the_body(raw, number):
    message = Message(ERROR, 0, 1, struct.pack("=i", raw) + bytes(16))
    assert error_number(message) == number
