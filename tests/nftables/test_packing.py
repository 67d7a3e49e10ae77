from __future__ import annotations

import struct

import pytest
from helpers.engine.keys import key_of
from hypothesis import given, settings
from hypothesis import strategies as st
from pyroute2.netlink.nfnetlink.nftsocket import nft_set_elem_list_msg

from dnsproxy.firewall.maps import CLIENTS, MACS
from dnsproxy.firewall.ruleset import Firewall
from dnsproxy.linux import netlink
from dnsproxy.linux.netlink import message, nested
from dnsproxy.namemanager.elements import Element, SetSpec, comment
from dnsproxy.nftables import expressions, messages, packing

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

few = settings(max_examples=200)  # in the deep profile too: there are few shapes, and pyroute2 is slow


def as_pyroute2(spec: SetSpec, kind: int, flags: int, elements: list[dict]) -> bytes:
    """Return the message that pyroute2 makes of the same elements."""
    made = nft_set_elem_list_msg()
    made["header"].update({"type": kind, "flags": flags, "sequence_number": 7, "pid": 0})
    made["nfgen_family"] = messages.FAMILIES[spec.family]
    made["attrs"] = [
        ["NFTA_SET_ELEM_LIST_TABLE", spec.table],
        ["NFTA_SET_ELEM_LIST_SET", spec.name],
        ["NFTA_SET_ELEM_LIST_ELEMENTS", elements],
    ]
    made.encode()
    return bytes(made.data)


def as_attributes(element: Element, *, named: bool, timeout: int | None = None) -> dict:
    attributes: list = [["NFTA_SET_ELEM_KEY", {"attrs": [("NFTA_DATA_VALUE", element.key)]}]]
    if timeout is not None:
        attributes.append(["NFTA_SET_ELEM_TIMEOUT", timeout])
    if named:
        attributes.append(
            ["NFTA_SET_ELEM_USERDATA", [("NFTNL_UDATA_SET_ELEM_COMMENT", comment(element.name))]]
        )
    return {"attrs": attributes}


# --- To the kernel ---

# One at a time: pyroute2 numbers the elements of a list, nft and we give each the type NFTA_LIST_ELEM.


@few
@given(any_element, st.sampled_from([None, 0, 600_000]))
def test_adding_is_encoded_byte_for_byte_as_by_pyroute2(element, timeout):
    (request,) = packing.add_elements(element.spec, [element], timeout=timeout)
    expected = as_pyroute2(element.spec, 0x0A0C, 0x401, [as_attributes(element, named=True, timeout=timeout)])
    assert message(request, 7).hex(" ", 4) == expected.hex(" ", 4)


@few
@given(any_element)
def test_deleting_is_encoded_byte_for_byte_as_by_pyroute2(element):
    (request,) = packing.delete_elements(element.spec, [element], destroy=True, timeout=None)
    expected = as_pyroute2(element.spec, 0x0A1E, 0x1, [as_attributes(element, named=False)])
    assert message(request, 7).hex(" ", 4) == expected.hex(" ", 4)


def test_without_destroy_elements_are_added_then_deleted():
    elements = [Element(FOUR, KEY, "a.example.")]
    add, delete = packing.delete_elements(FOUR, elements, destroy=False, timeout=0)
    assert [add] == packing.add_elements(FOUR, elements, timeout=0)
    assert message(delete, 7) == as_pyroute2(FOUR, 0x0A0E, 0x1, [as_attributes(elements[0], named=False)])


def test_more_elements_than_an_attribute_holds_go_out_as_several_requests():
    elements = [Element(SIX_PORTS, key_of(n.to_bytes(16, "big"), 6, 443), "x" * 127) for n in range(1000)]
    requests = packing.add_elements(SIX_PORTS, elements, timeout=0)
    assert len(requests) > 1
    bodies = [bytes(4) + request.body for request in requests]
    assert all(len(netlink.attributes(body)[3]) + 4 <= 0xFFFF for body in bodies)
    found = [key for body in bodies for key, _ in messages.read_elements(body)]
    assert found == [element.key for element in elements]


def test_no_elements_make_no_request():
    assert packing.add_elements(FOUR, [], timeout=None) == []
    assert packing.delete_elements(FOUR, [], destroy=False, timeout=None) == []


@pytest.mark.parametrize(
    ("spec", "key_type", "key_length", "order"),
    [(FOUR, 7, 4, 2), (SIX, 8, 16, 2), (FOUR_PORTS, 0x730D, 12, 0), (SIX_PORTS, 0x830D, 24, 0)],
)
def test_a_set_is_declared_with_the_numbers_that_nft_uses(spec, key_type, key_length, order):
    request = packing.new_set(spec)
    assert netlink.attributes(bytes(4) + request.body) == {
        1: spec.table.encode() + b"\0",
        2: spec.name.encode() + b"\0",
        3: bytes(4),
        4: key_type.to_bytes(4, "big"),
        5: key_length.to_bytes(4, "big"),
        10: bytes((0, 0, 0, 1)),
        13: b"\0\4" + struct.pack("=I", order),
    }


# --- The firewall ---


def test_keys_and_names_are_put_into_a_sample_that_was_packed_once():
    firewall = Firewall(("inet", "t"), maps={MACS: {(b"\1\2\3\4\5\6", b""): "ep.default/one"}})
    ((added,), (again,)) = (
        packing.map_elements(messages.NEW_ELEMENTS, firewall, [(MACS, (b"\1\2\3\4\5\6", b""))])
        for _ in range(2)
    )
    assert added == again
    attributes = [
        ("NFTA_SET_ELEM_KEY", {"attrs": [("NFTA_DATA_VALUE", b"\1\2\3\4\5\6")]}),
        ("NFTA_SET_ELEM_DATA", expressions.verdict_of("goto", "ep.default/one")),
    ]
    assert added.body.endswith(packing.element(attributes))


def test_an_interval_has_an_element_at_its_end_unless_nothing_comes_after_it():
    first, last = (bytes(4), b"\1\0\0\0"), (b"\1\0\0\0", b"")
    firewall = Firewall(("inet", "t"), maps={CLIENTS[4]: {first: "a/b", last: "c/d"}})
    (request,) = packing.map_elements(
        messages.NEW_ELEMENTS, firewall, [(CLIENTS[4], first), (CLIENTS[4], last)]
    )
    items = [netlink.attributes(item, 0) for item in nested(netlink.attributes(bytes(4) + request.body)[3])]
    assert [3 in item for item in items] == [False, True, False]
    assert items[1][3] == bytes((0, 0, 0, 1))
