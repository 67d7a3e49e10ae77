"""The rules and sets of another program's table, read from the kernel for foreign.py.

A table may have tens of thousands of rules, and sets with a million elements. So a rule is decoded only when
a packet reaches it, and the kernel itself looks a key up in a set.

The numbers of attributes are those of linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import errno
from collections import defaultdict
from functools import cached_property
from typing import TYPE_CHECKING, TypeAlias

from dnsproxy.firewall.elements import SetSpec
from dnsproxy.linux.netlink import Request, attribute, attributes, nested, text_of
from dnsproxy.nftables import packing
from dnsproxy.nftables.connection import Refusal
from dnsproxy.nftables.messages import (
    ELEMENT_LIST,
    FAMILIES,
    GET_ELEMENTS,
    GET_RULES,
    RULE_EXPRESSIONS,
    is_our_chain,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.firewall.elements import TableId
    from dnsproxy.nftables.connection import Connection

Data: TypeAlias = dict[int, bytes]

_RULE_CHAIN, _RULE_HANDLE = 2, 3
_ELEMENT_KEY, _ELEMENT_FLAGS, _CATCH_ALL = 1, 3, 2
_LIST_ITEM, _VALUE = 1, 1


def constant(value: bytes) -> bytes:
    """Return the octets in an attribute of the type NFTA_DATA_VALUE."""
    return attributes(value, 0)[_VALUE]


class Expression:
    """One step of a rule, such as loading an address or comparing it. `data` has its attributes."""

    __slots__ = ("compared", "data", "name")

    def __init__(self, packed: bytes) -> None:
        parts = attributes(packed, 0)
        self.name = text_of(parts[1])
        self.data = attributes(parts.get(2, b""), 0)
        self.compared = constant(self.data[3]) if self.name == "cmp" else b""

    def number(self, key: int) -> int:
        """Return an attribute as a number, or 0 if it is missing."""
        return int.from_bytes(self.data.get(key, b""))


class Rule:
    """A rule, with the handle by which the nft command names it."""

    __slots__ = ("decoded", "handle", "packed")

    def __init__(self, handle: int, packed: bytes) -> None:
        self.handle = handle
        self.packed = packed
        self.decoded: list[Expression] | None = None


class Table:
    """One table at one moment, without the chains of our own firewall."""

    def __init__(self, connection: Connection, table: TableId) -> None:
        self.id = table
        self._connection = connection
        self._decoded: dict[bytes, Expression] = {}  # Most expressions occur in many rules.
        self._elements: dict[tuple[str, bytes], Data | None] = {}
        self.chains: defaultdict[str, list[Rule]] = defaultdict(list)
        for body in connection.dump(packing.listing(GET_RULES, table)):
            parts = attributes(body)
            chain = text_of(parts[_RULE_CHAIN])
            if is_our_chain(chain):
                continue
            rule = Rule(int.from_bytes(parts[_RULE_HANDLE]), parts.get(RULE_EXPRESSIONS, b""))
            self.chains[chain].append(rule)

    def expressions(self, rule: Rule) -> list[Expression]:
        """Return the steps of a rule."""
        if rule.decoded is None:
            rule.decoded = []
            for packed in nested(rule.packed):
                if packed not in self._decoded:
                    self._decoded[packed] = Expression(packed)
                rule.decoded.append(self._decoded[packed])
        return rule.decoded

    def tests_connection(self, chain: str, handle: int) -> bool:
        """Tell whether a rule looks at the packet's connection, such as its state."""
        (rule,) = (rule for rule in self.chains[chain] if rule.handle == handle)
        return any(step.name == "ct" for step in self.expressions(rule))

    @cached_property
    def used_sets(self) -> set[str]:
        """The names of the sets that some rule looks into."""
        names: set[str] = set()
        for rules in self.chains.values():
            for rule in rules:
                if b"lookup\0" in rule.packed:  # This spares decoding the other rules.
                    lookups = (step for step in self.expressions(rule) if step.name == "lookup")
                    names.update(text_of(lookup.data[1]) for lookup in lookups)
        return names

    def element(self, set_name: str, key: bytes) -> Data | None:
        """Return the element of a set that matches a key, {} if none does, or None if that is unknown."""
        if (set_name, key) not in self._elements:
            self._elements[set_name, key] = self._look_up(self._spec(set_name), key)
        return self._elements[set_name, key]

    def keys(self, set_name: str) -> Iterator[bytes]:
        """Return the keys in a set. For an interval, these are its start and the first key behind it."""
        elements = self._ask(packing.get_elements(self._spec(set_name)))
        return (constant(element[_ELEMENT_KEY]) for element in elements if _ELEMENT_KEY in element)

    def _look_up(self, spec: SetSpec, key: bytes) -> Data | None:
        try:
            return self._get(spec, attribute(_ELEMENT_KEY, attribute(_VALUE, key)))
        except Refusal as refusal:
            if refusal.number != errno.ENOENT:
                return None
        try:  # The element `*` matches every key that no other element does.
            return self._get(spec, attribute(_ELEMENT_FLAGS, _CATCH_ALL.to_bytes(4)))
        except Refusal:  # The set has no such element, or the kernel is older than that feature.
            return {}

    def _get(self, spec: SetSpec, description: bytes) -> Data:
        wanted = attribute(ELEMENT_LIST, attribute(_LIST_ITEM, description))
        body = packing.place(spec.table, spec.name) + wanted
        return self._ask(Request(GET_ELEMENTS, 0, FAMILIES[spec.family], body, spec))[0]

    def _ask(self, request: Request) -> list[Data]:
        lists = [attributes(body).get(ELEMENT_LIST, b"") for body in self._connection.dump(request)]
        return [attributes(packed, 0) for elements in lists for packed in nested(elements)]

    def _spec(self, set_name: str) -> SetSpec:
        return SetSpec(*self.id, set_name, 4, ports=False, ours=False)
