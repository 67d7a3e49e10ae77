from __future__ import annotations

import shlex

import pytest
from helpers.engine.keys import key_of
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.namemanager.elements import (
    Element,
    SetSpec,
    add_elements,
    add_set,
    add_table,
    address_of,
    comment,
    comment_of,
    delete_elements,
    endpoint_set,
    key_text,
    name_in,
    named_set,
    ports_text,
)
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text

OURS = ("inet", "dnsproxy")

labels = st.lists(st.binary(min_size=1, max_size=63), min_size=1, max_size=4)


@pytest.mark.parametrize(
    ("address", "text", "octets"),
    [
        ("192.0.2.1", "192.0.2.1 . tcp . 443", "c00002010600000001bb0000"),
        ("2001:db8::1", "2001:db8::1 . tcp . 443", "20010db80000000000000000000000010600000001bb0000"),
    ],
)
def test_a_key_with_ports_has_each_field_padded_to_four_octets(address, text, octets):
    key = key_of(from_text(address), 6, 443)
    assert key == bytes.fromhex(octets)
    assert key_text(key) == text
    assert address_of(key) == from_text(address)


@pytest.mark.parametrize("address", ["192.0.2.1", "2001:db8::1"])
def test_a_plain_key_is_the_address(address):
    assert key_text(from_text(address)) == address
    assert address_of(from_text(address)) == from_text(address)


def test_a_protocol_without_a_name_is_a_number():
    assert key_text(key_of(from_text("192.0.2.1"), 250, 7)) == "192.0.2.1 . 250 . 7"


def test_the_sets_of_an_endpoint_bear_its_name():
    assert endpoint_set(OURS, "default/ci", 6, ports=True) == SetSpec(
        "inet", "dnsproxy", "ep.default.ci.port6", 6, ports=True, ours=True
    )
    assert endpoint_set(OURS, "default/ci", 4, ports=False).name == "ep.default.ci.addr4"


def test_a_set_named_by_a_rule_is_ours_or_the_users():
    assert named_set(OURS, "github", 4) == SetSpec("inet", "dnsproxy", "github4", 4, ports=False, ours=True)
    assert named_set(OURS, "6#inet#fw4#g", 6) == SetSpec("inet", "fw4", "g", 6, ports=False, ours=False)
    assert named_set(OURS, "6#inet#fw4#g", 4) is None
    assert named_set(OURS, "4#inet#dnsproxy#g", 4) == SetSpec(
        "inet", "dnsproxy", "g", 4, ports=False, ours=True
    )


@pytest.mark.parametrize("length", [1, 126, 127])
def test_a_comment_is_the_name_as_long_as_nft_takes_it(length):
    assert comment("x" * length) == "x" * length


def test_a_longer_name_keeps_its_beginning_and_its_end():
    name = ".".join(["begin" + "x" * 50, "y" * 60, "z" * 60, "example", "com"]) + "."
    cut = comment(name)
    assert len(cut) == 127
    head, tail = cut.split("...")
    assert name.startswith(head)
    assert name.endswith(tail)
    assert tail.endswith("zzz.example.com.")


def test_a_quotation_mark_cannot_end_a_comment():
    name = names.to_text(names.from_labels([b'a"; flush ruleset; "', b"example"]))
    assert comment(name) == r"a\034\;\032flush\032ruleset\;\032\034.example."


@given(labels)
def test_any_name_makes_a_comment_that_nft_can_print_and_read(parts):
    text = comment(names.to_text(names.from_labels(parts)))
    assert 0 < len(text) <= 127
    assert text.isascii()
    assert text.isprintable()
    assert '"' not in text
    assert comment(text) == text


def test_ports_are_written_as_ranges_in_their_order():
    ports = {(6, 443), (17, 443), (6, 80), (6, 81), (6, 82), (6, 22), (200, 5), (17, 444)}
    assert ports_text(ports) == ["protocol 200", "22/tcp", "80-82/tcp", "443/tcp", "443-444/udp"]
    assert ports_text(()) == []


@given(st.lists(st.binary(min_size=1, max_size=63), min_size=1, max_size=3))
def test_the_name_in_a_comment_is_the_name_that_it_was_made_of(labels):
    name = names.from_labels([label.lower() for label in labels])
    assert name_in(comment_of(name)) in (name, None)


@pytest.mark.parametrize("text", ["", "by hand", "..", "WWW.example.com.", "www.example.com"])
def test_a_comment_that_we_did_not_write_has_no_name(text):
    assert name_in(text) is None


def test_a_plain_name_is_found_in_its_comment():
    assert comment_of(names.from_text("www.example.com")) == "www.example.com."
    assert name_in("www.example.com.") == names.from_text("www.example.com")


PLAIN = SetSpec("inet", "dnsproxy", "github4", 4, ports=False, ours=True)
PORTS = SetSpec("inet", "dnsproxy", "ep.default.ci.port6", 6, ports=True, ours=True)
ADDRESS = bytes((192, 0, 2, 1))


def test_a_table_and_its_sets_are_declared_as_nft_does():
    assert add_table(PLAIN) == "nft add table inet dnsproxy"
    assert add_set(PLAIN) == "nft add set inet dnsproxy github4 '{ type ipv4_addr; }'"
    assert add_set(PORTS) == (
        "nft add set inet dnsproxy ep.default.ci.port6 '{ type ipv6_addr . inet_proto . inet_service; }'"
    )


def test_elements_are_written_with_their_names_as_comments():
    elements = [
        Element(PLAIN, ADDRESS, "github.com."),
        Element(PLAIN, bytes((192, 0, 2, 2)), "it's.example."),
    ]
    command = add_elements(PLAIN, elements)
    assert shlex.split(command)[:6] == ["nft", "add", "element", "inet", "dnsproxy", "github4"]
    assert shlex.split(command)[6:] == [
        '{ 192.0.2.1 comment "github.com.", 192.0.2.2 comment "it\'s.example." }'
    ]


def test_elements_are_deleted_by_their_keys():
    key = key_of(bytes(15) + b"\1", 6, 443)
    assert delete_elements(PORTS, [Element(PORTS, key, "a.example.")]) == (
        "nft delete element inet dnsproxy ep.default.ci.port6 '{ ::1 . tcp . 443 }'"
    )


def test_icmp_types_in_a_row_are_all_written():
    assert ports_text({(1, 13), (1, 14)}) == ["ICMP type 13", "ICMP type 14"]
