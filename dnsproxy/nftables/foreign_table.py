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

from dnsproxy.linux.netlink import Request, attribute, attributes, nested, text_of
from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.nftables import nfta, packing
from dnsproxy.nftables.connection import Refusal
from dnsproxy.nftables.messages import (
    ELEMENT_LIST,
    FAMILIES,
    GET_ELEMENTS,
    GET_RULES,
    GET_SETS,
    RULE_EXPRESSIONS,
    can_admit,
    is_our_chain,
    read_sets,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.namemanager.elements import TableId
    from dnsproxy.nftables.connection import Connection

Data: TypeAlias = dict[int, bytes]

_RULE_CHAIN, _RULE_HANDLE = 2, 3
_ELEMENT_KEY, _ELEMENT_FLAGS, _CATCH_ALL = 1, 3, 2
_LIST_ITEM, _VALUE = 1, 1
_LOG_GROUP, _LOG_PREFIX = 1, 2
_CMP_OPERATOR, _EQUAL = 2, 0


def constant(value: bytes) -> bytes:
    """Return the octets in an attribute of the type NFTA_DATA_VALUE."""
    return attributes(value, 0)[_VALUE]


def has_limit(packed: bytes) -> bool:
    """Tell whether some attributes may include the expression `limit`, `connlimit` or `quota`."""
    return b"limit\0" in packed or b"quota\0" in packed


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


class Block:
    """Neighbouring rules that begin by comparing the same field of a header, or any single rule."""

    def __init__(self, first: Rule, steps: list[Expression]) -> None:
        self.rules: list[Rule] = []
        self.by_value: dict[bytes, list[Rule]] = {}
        self.field: Expression | None = None  # the step that loads the field
        self.head = b""  # the octets of each rule before the compared value
        self._length = 0
        names = [step.name for step in steps[:2]]
        if names == ["payload", "cmp"] and steps[1].number(_CMP_OPERATOR) == _EQUAL:
            self.field, self._length = steps[0], len(steps[1].compared)
            _, comparison, *_ = nested(first.packed)
            # The value ends the comparison, and is padded to a multiple of four octets.
            end = first.packed.index(comparison) + len(comparison) - (-self._length % 4)
            self.head = first.packed[: end - self._length]

    def add(self, rule: Rule) -> None:
        """Append a rule that begins with `head`."""
        start = len(self.head)
        self.rules.append(rule)
        self.by_value.setdefault(rule.packed[start : start + self._length], []).append(rule)

    def matching(self, value: bytes | None) -> list[Rule]:
        """Return the rules that may match if the field has a value, which is None if it is unknown."""
        return self.rules if value is None else self.by_value.get(value[: self._length], [])


class Table:
    """One table at one moment, without the chains of our own firewall."""

    def __init__(self, connection: Connection, table: TableId) -> None:
        self.id = table
        self._connection = connection
        self._decoded: dict[bytes, Expression] = {}  # Most expressions occur in many rules.
        self._elements: dict[tuple[str, bytes], Data | None] = {}
        self._blocks: dict[str, list[Block]] = {}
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

    def blocks(self, chain: str) -> list[Block]:
        """Return the rules of a chain in their order. Of a blocklist, only the first rule is decoded."""
        if chain not in self._blocks:
            blocks = self._blocks[chain] = []
            for rule in self.chains.get(chain, []):
                if not (blocks and blocks[-1].field and rule.packed.startswith(blocks[-1].head)):
                    blocks.append(Block(rule, self.expressions(rule)))
                blocks[-1].add(rule)
        return self._blocks[chain]

    def steps_named(self, name: str, chains: Iterable[str] | None = None) -> Iterator[Expression]:
        """Yield the expressions of one kind in the rules of some chains, or of all."""
        packed_name = f"{name}\0".encode()
        if chains is None:
            chains = self.chains
        for chain in chains:
            for rule in self.chains[chain]:
                if packed_name in rule.packed:  # This spares decoding the other rules.
                    yield from (step for step in self.expressions(rule) if step.name == name)

    @cached_property
    def used_sets(self) -> set[str]:
        """The names of the sets that some rule looks into before it admits a connection."""
        lookups = self.steps_named("lookup", filter(can_admit, self.chains))
        return {text_of(lookup.data[1]) for lookup in lookups}

    @cached_property
    def declared_sets(self) -> dict[str, bytes]:
        """The declaration of each set, by its name. A missing table has none."""
        try:
            declarations = list(self._connection.dump(packing.listing(GET_SETS, self.id)))
        except Refusal as refusal:
            if refusal.number != errno.ENOENT:
                raise
            return {}
        return {text_of(attributes(body)[nfta.SET_NAME]): body for body in declarations}

    def reads(self, spec: SetSpec) -> bool:
        """Tell whether a rule looks into a set. One with the same name and another type does not count."""
        if spec.name not in self.used_sets or spec.name not in self.declared_sets:
            return False
        return all(shape.fits(spec) for _, shape in read_sets(self.declared_sets[spec.name]))

    @cached_property
    def has_sets_with_limits(self) -> bool:
        """Whether the declaration of some set may give each element a limit or a quota."""
        return any(map(has_limit, self.declared_sets.values()))

    @cached_property
    def is_written_by_iptables(self) -> bool:
        """Whether iptables can have written the rules. It gives each a counter, and has its own matches."""
        if any(any(self.steps_named(name)) for name in ("ct", "lookup", "reject", "fib")):
            return False
        return not self.chains or any(self.steps_named("counter"))

    def log_prefixes(self, group: int) -> set[str]:
        """Return the prefixes of the rules that report to a log group, with "" for a rule without one."""
        logs = (step for step in self.steps_named("log") if step.number(_LOG_GROUP) == group)
        return {text_of(step.data.get(_LOG_PREFIX, b"")) for step in logs}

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
