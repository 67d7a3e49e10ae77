"""Requests to nf_tables, packed by pyroute2: tables, sets, elements, maps, chains, rules. No socket in here.

pyroute2 takes 100 to 500 us for a request. So it packs one sample for each length of a name, and names, keys
and comments are put into that sample.

Surprises:
- The length of an attribute has 16 bits, so many elements go out as several requests of one batch.
- Sets of address . protocol . port are declared exactly as nft does: key types packed six bits each, *no*
  description of the fields (NFTA_SET_DESC_CONCAT) and no flag NFT_SET_CONCAT, both of which nft writes for
  interval sets only. With them an nft file that declares the same set is refused: for the kernel it is not
  the same set.
- In a set with timeouts an element without one gets the default of the set, and vanishes without an event.
  There we say "timeout 0", which is never; where the set has no timeouts that attribute is an error.
  A timeout counts the time in which the host is awake.
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.firewall.maps import Key, Shape, dynamic_size, shape
from dnsproxy.linux.netlink import CREATE, DUMP, Request, attribute
from dnsproxy.namemanager.elements import comment
from dnsproxy.namemanager.user_sets import successor
from dnsproxy.nftables import declarations, expressions
from dnsproxy.nftables.messages import (
    DELETE_CHAIN,
    DELETE_ELEMENTS,
    DELETE_RULE,
    DELETE_SET,
    DELETE_TABLE,
    DESTROY_ELEMENTS,
    ELEMENT_LIST,
    FAMILIES,
    GET_CHAINS,
    GET_ELEMENTS,
    GET_FLOWTABLES,
    GET_RULES,
    GET_SETS,
    GET_TABLES,
    INTERVAL_END,
    NEW_CHAIN,
    NEW_ELEMENTS,
    NEW_RULE,
    NEW_SET,
    NEW_TABLE,
    RULE_EXPRESSIONS,
    key_shape,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from dnsproxy.firewall.chains import Chain, Hook
    from dnsproxy.firewall.ruleset import Firewall
    from dnsproxy.namemanager.elements import Element, SetSpec, TableId

_LIST_LIMIT = 60_000  # octets of elements in one request; the attribute ends at 65,535
_ORDER = Struct("=I")
_MAP_KEYS = {
    "ether_addr": (9, 6),
    "ipv4_addr": (7, 4),
    "ipv6_addr": (8, 16),
    "inet_proto": (12, 1),
    "inet_service": (13, 2),
    "mark": (19, 4),
    "iface_index": (20, 4),
    "uid": (24, 4),
    "ifname": (41, 16),
    "cgroupsv2": (46, 8),
    "verdict": (0xFFFFFF00, 16),
}
_FLAGS = {
    **dict.fromkeys((NEW_TABLE, NEW_SET, NEW_CHAIN, NEW_ELEMENTS), CREATE),
    **dict.fromkeys((GET_TABLES, GET_CHAINS, GET_RULES, GET_SETS, GET_ELEMENTS, GET_FLOWTABLES), DUMP),
    NEW_RULE: CREATE | 0x800,  # append
}

HOOKS = {"prerouting": 0, "input": 1, "forward": 2, "output": 3, "postrouting": 4}


class Part(NamedTuple):
    """The chain or set of the firewall that a request is about, and the words for it in an error."""

    name: str
    words: str

    def __str__(self) -> str:
        return self.words


# --- Sets and their elements ---


def probe() -> Request:
    """Return a request that always fails: ENOENT if the kernel has DESTROYSETELEM, EINVAL if not."""
    return Request(DESTROY_ELEMENTS, 0, 0, place("-", "-"))


def new_set(spec: SetSpec) -> Request:
    """Return the request that creates a set as nft would."""
    body = declarations.patched(_new_set, spec.name, spec._replace(name=""))
    return Request(NEW_SET, CREATE, FAMILIES[spec.family], body, spec)


def _new_set(name: str, spec: SetSpec) -> bytes:
    key_type, key_length = key_shape(spec)
    order = _ORDER.pack(0 if spec.ports else 2)  # nft's note: 2 is network order, 0 several fields
    attributes = [
        ("NFTA_SET_TABLE", spec.table),
        ("NFTA_SET_NAME", name),
        ("NFTA_SET_FLAGS", ("NFT_SET_TIMEOUT",) if spec.until else ()),
        ("NFTA_SET_KEY_TYPE", key_type),
        ("NFTA_SET_KEY_LEN", key_length),
        ("NFTA_SET_ID", 1),  # needed, though only a set without a name is found by it
        ("NFTA_SET_USERDATA", [("NFTNL_UDATA_SET_KEYBYTEORDER", order)]),
    ]
    return declarations.packed(declarations.Set, attributes)


def delete_set(spec: SetSpec) -> Request:
    """Return the request that deletes a set with its elements."""
    return Request(
        DELETE_SET, 0, FAMILIES[spec.family], declarations.patched(_set, spec.name, spec.table), spec
    )


def get_set(spec: SetSpec) -> Request:
    """Return the request for one set."""
    return Request(
        GET_SETS, 0, FAMILIES[spec.family], declarations.patched(_set, spec.name, spec.table), spec
    )


def _set(name: str, table: str) -> bytes:
    return declarations.packed(declarations.Set, [("NFTA_SET_TABLE", table), ("NFTA_SET_NAME", name)])


def get_sets(spec: SetSpec) -> Request:
    """Return the request that lists the sets of the table of `spec`."""
    body = declarations.packed(declarations.Set, [("NFTA_SET_TABLE", spec.table)])
    return Request(GET_SETS, DUMP, FAMILIES[spec.family], body, spec)


def get_elements(spec: SetSpec) -> Request:
    """Return the request that lists the elements of a set."""
    return Request(GET_ELEMENTS, DUMP, FAMILIES[spec.family], place(spec.table, spec.name), spec)


def get_element(spec: SetSpec, key: bytes) -> Request:
    """Return the request for one element of a set."""
    (request,) = _lists(GET_ELEMENTS, 0, spec, [_stencil(len(key))[0] + key])
    return request


def get_each_element(table: TableId, name: str, keys: Iterable[bytes]) -> list[Request]:
    """Return a request for each key. The kernel would end a request for several at the first missing one."""
    where, family = place(table[1], name), FAMILIES[table[0]]
    elements = (attribute(ELEMENT_LIST, _stencil(len(key))[0] + key) for key in keys)
    return [Request(GET_ELEMENTS, 0, family, where + each) for each in elements]


def add_elements(spec: SetSpec, elements: Iterable[Element], *, timeout: int | None) -> list[Request]:
    """Return the requests that add elements, whether they exist or not.

    `timeout` is in milliseconds. 0: they stay, in a set with timeouts; None: the set has no timeouts.
    """
    packed = []
    former, octets, before, after = None, 0, b"", b""
    for _, key, name in elements:
        if name is not former or len(key) != octets:  # an answer has several addresses for one name
            former, octets = name, len(key)
            text = comment(name).encode("ascii")
            before, between, end = _stencil(octets, len(text), timeout)
            after = between + text + end
        packed.append(before + key + after)
    return _lists(NEW_ELEMENTS, CREATE, spec, packed)


def delete_elements(
    spec: SetSpec, elements: Iterable[Element], *, destroy: bool, timeout: int | None
) -> list[Request]:
    """Return the requests that delete elements, whether they exist or not.

    `destroy`: the kernel has DESTROYSETELEM (Linux 6.3). Where it has not, deleting a missing
    or twice deleted element would undo the whole transaction, so each is added first, and counts once.
    """
    elements = {element.key: element for element in elements}.values()
    packed = [_stencil(len(element.key))[0] + element.key for element in elements]
    if destroy:
        return _lists(DESTROY_ELEMENTS, 0, spec, packed)
    return add_elements(spec, elements, timeout=timeout) + _lists(DELETE_ELEMENTS, 0, spec, packed)


def add_intervals(spec: SetSpec, elements: Iterable[Element], timeout: int | None) -> list[Request]:
    """Return the requests that add single addresses to an interval set that does not have them."""
    packed = []
    for _, address, name in elements:
        text = comment(name).encode("ascii")
        before, between, after = _stencil(len(address), len(text), timeout)
        packed.append(before + address + between + text + after + _end_behind(address))
    return _lists(NEW_ELEMENTS, CREATE, spec, packed)


def delete_intervals(spec: SetSpec, addresses: Iterable[bytes]) -> list[Request]:
    """Return the requests that delete existing intervals of one address each."""
    packed = [_stencil(len(address))[0] + address + _end_behind(address) for address in addresses]
    return _lists(DELETE_ELEMENTS, 0, spec, packed)


def delete_range(spec: SetSpec, first: bytes, last: bytes) -> list[Request]:
    """Return the requests that delete one existing interval."""
    return _lists(DELETE_ELEMENTS, 0, spec, [_stencil(len(first))[0] + first + _end_behind(last)])


def _end_behind(address: bytes) -> bytes:
    end = successor(address)
    if end is None:
        return b""
    key = _stencil(len(end))[0][4:] + end  # without the header of the element
    flags = attribute(3, INTERVAL_END.to_bytes(4))  # NFTA_SET_ELEM_FLAGS
    return attribute(1, key + flags)  # NFTA_LIST_ELEM


@lru_cache(4096)
def _stencil(
    octets: int, length: int | None = None, timeout: int | None = None
) -> tuple[bytes, bytes, bytes]:
    """Return the octets of an element before the key, between key and comment, and after the comment.

    `octets` is the length of the key, `length` that of the comment; None: the element has none.
    """
    key, text = b"\xaa" * octets, b"\xbb" * (length or 0)
    attributes: list[tuple[str, object]] = [("NFTA_SET_ELEM_KEY", {"attrs": [("NFTA_DATA_VALUE", key)]})]
    if timeout is not None:
        attributes.append(("NFTA_SET_ELEM_TIMEOUT", timeout))
    if length is not None:
        note = [("NFTNL_UDATA_SET_ELEM_COMMENT", text + b"\0")]
        attributes.append(("NFTA_SET_ELEM_USERDATA", note))
    before, _, rest = element(attributes).partition(key)
    between, _, after = rest.partition(text) if text else (rest, b"", b"")
    return before, between, after


def element(attributes: declarations.Attributes) -> bytes:
    """Return one element, for a list of them."""
    found = [("NFTA_SET_ELEM_LIST_ELEMENTS", [{"attrs": attributes}])]
    return declarations.packed(declarations.Elements, found)[4:]


def _lists(kind: int, flags: int, spec: SetSpec, packed: Sequence[bytes]) -> list[Request]:
    where, family = place(spec.table, spec.name), FAMILIES[spec.family]
    return [Request(kind, flags, family, where + part, spec) for part in element_lists(packed)]


def element_lists(packed: Sequence[bytes]) -> Iterator[bytes]:
    """Join elements to attributes that can hold them."""
    joined = b"".join(packed)
    if len(joined) <= _LIST_LIMIT or len(packed) == 1:
        if joined:
            yield attribute(ELEMENT_LIST, joined)
    else:
        yield from element_lists(packed[: len(packed) // 2])
        yield from element_lists(packed[len(packed) // 2 :])


def place(table: str, name: str) -> bytes:
    """Return the attributes that say which set a request about elements means."""
    return declarations.patched(_place, name, table)


def _place(name: str, table: str) -> bytes:
    places = [("NFTA_SET_ELEM_LIST_TABLE", table), ("NFTA_SET_ELEM_LIST_SET", name)]
    return declarations.packed(declarations.Elements, places)


# --- The firewall ---


def new_table(table: TableId, flags: int = 0) -> Request:
    """Return the request that creates a table, or claims one that has the same flags and no owner."""
    attributes = [("NFTA_TABLE_NAME", table[1]), ("NFTA_TABLE_FLAGS", flags)]
    return _about("table", table, NEW_TABLE, declarations.packed(declarations.Table, attributes))


def delete_table(table: TableId) -> Request:
    """Return the request that deletes a table with everything in it."""
    return _about(
        "table", table, DELETE_TABLE, declarations.packed(declarations.Table, [("NFTA_TABLE_NAME", table[1])])
    )


def new_map(table: TableId, name: str, size: int = 0) -> Request:
    """Return the request that creates a map or a set of the ruleset, for at most `size` elements if given."""
    types = shape(name)
    body = declarations.patched(_new_map, name, table, types, dynamic_size(name) if types.dynamic else size)
    return _about(f"map {name} of table", table, NEW_SET, body, name)


def _new_map(name: str, table: TableId, types: Shape, size: int) -> bytes:
    flags = ("NFT_SET_MAP",) * bool(types.value) + ("NFT_SET_INTERVAL",) * types.interval
    attributes: list[tuple[str, object]] = [
        ("NFTA_SET_TABLE", table[1]),
        ("NFTA_SET_NAME", name),
        ("NFTA_SET_FLAGS", flags + ("NFT_SET_TIMEOUT", "NFT_SET_EVAL") * types.dynamic),
        *zip(("NFTA_SET_KEY_TYPE", "NFTA_SET_KEY_LEN"), _concatenated(types.key), strict=True),
        ("NFTA_SET_ID", 1),
    ]
    if types.value:
        attributes += zip(
            ("NFTA_SET_DATA_TYPE", "NFTA_SET_DATA_LEN"), _concatenated(types.value), strict=True
        )
    if types.key == ("iface_index",):
        # Without this note, nft prints and saves the number with its octets swapped.
        attributes.append(("NFTA_SET_USERDATA", [("NFTNL_UDATA_SET_KEYBYTEORDER", _ORDER.pack(1))]))
    if types.dynamic:
        attributes.append(("NFTA_SET_TIMEOUT", types.seconds * 1000))
    if size:
        attributes.append(("NFTA_SET_DESC", {"attrs": [("NFTA_SET_DESC_SIZE", size)]}))
    return declarations.packed(declarations.Set, attributes)


def _concatenated(types: Sequence[str]) -> tuple[int, int]:
    """Return nft's number and the length of some types in a row. Of several, each takes whole words."""
    packed = length = 0
    for number, octets in map(_MAP_KEYS.__getitem__, types):
        packed, length = packed << 6 | number, length + (octets if len(types) == 1 else octets + 3 & ~3)
    return packed, length


def new_chain(table: TableId, name: str, hook: Hook | None) -> Request:
    """Return the request that creates a chain, whether it exists or not."""
    return _about(
        f"chain {name} of table", table, NEW_CHAIN, declarations.patched(_chain, name, table[1], hook), name
    )


def delete_chain(table: TableId, name: str) -> Request:
    """Return the request that deletes a chain with its rules."""
    return _about(
        f"chain {name} of table", table, DELETE_CHAIN, declarations.patched(_chain, name, table[1], None)
    )


def _chain(name: str, table: str, hook: Hook | None) -> bytes:
    found: list[tuple[str, object]] = [("NFTA_CHAIN_TABLE", table), ("NFTA_CHAIN_NAME", name)]
    if hook:
        where = [("NFTA_HOOK_HOOKNUM", HOOKS[hook.place]), ("NFTA_HOOK_PRIORITY", hook.priority)]
        found += [("NFTA_CHAIN_HOOK", {"attrs": where}), ("NFTA_CHAIN_TYPE", hook.kind)]
    return declarations.packed(declarations.Chain, found)


def new_rules(table: TableId, name: str, chain: Chain) -> Iterator[Request]:
    """Yield the requests that append its rules to a chain."""
    return packed_rules(table, name, expressions.packed(chain.rules, chain.endpoint))


def packed_rules(table: TableId, name: str, rules: Iterable[bytes]) -> Iterator[Request]:
    """Yield the requests that append rules to a chain, each given as its packed expressions."""
    where = declarations.patched(_rules_of, name, table[1])
    for packed in rules:
        yield _about(
            f"a rule in chain {name} of table",
            table,
            NEW_RULE,
            where + attribute(RULE_EXPRESSIONS, packed),
            name,
        )


def delete_rules(table: TableId, name: str) -> Request:
    """Return the request that empties a chain."""
    return _about(
        f"the rules in chain {name} of table",
        table,
        DELETE_RULE,
        declarations.patched(_rules_of, name, table[1]),
    )


def _rules_of(chain: str, table: str) -> bytes:
    return declarations.packed(declarations.Rule, [("NFTA_RULE_TABLE", table), ("NFTA_RULE_CHAIN", chain)])


def listing(kind: int, table: TableId, name: str = "") -> Request:
    """Return the request that lists tables, chains, rules or sets of a table, or the elements of a map."""
    body = b""
    if kind == GET_RULES and name:  # of one chain
        body = declarations.patched(_rules_of, name, table[1])
    elif kind == GET_RULES:
        body = declarations.packed(declarations.Rule, [("NFTA_RULE_TABLE", table[1])])
    elif kind == GET_SETS:
        body = declarations.packed(declarations.Set, [("NFTA_SET_TABLE", table[1])])
    elif kind == GET_ELEMENTS:
        body = place(table[1], name)
    return _about("the content of table", table, kind, body)


def _about(words: str, table: TableId, kind: int, body: bytes, part: str = "") -> Request:
    words = f"{words} {' '.join(table)}"
    return Request(kind, _FLAGS.get(kind, 0), FAMILIES[table[0]], body, Part(part, words) if part else words)


def map_elements(kind: int, wall: Firewall, keys: Iterable[tuple[str, Key]]) -> Iterator[Request]:
    """Yield the requests that add elements of maps, or delete them."""
    packed: dict[str, list[bytes]] = {}
    for name, (first, after) in keys:
        # The start and the end of an interval stay in one request, as the kernel expects them.
        end = _with_key(_end, after) if after else b""
        packed.setdefault(name, []).append(_with_key(_start, first, wall.maps[name][first, after]) + end)
    for name, elements in packed.items():
        where = place(wall.table[1], name)
        for part in element_lists(elements):
            yield _about(f"an element in map {name} of table", wall.table, kind, where + part, name)


def add_keys(table: TableId, name: str, keys: Iterable[bytes]) -> Iterator[Request]:
    """Yield the requests that add elements without a comment to a set of the ruleset."""
    where = place(table[1], name)
    for part in element_lists([_stencil(len(key))[0] + key for key in keys]):
        yield _about(f"an element in set {name} of table", table, NEW_ELEMENTS, where + part, name)


def flush_set(table: TableId, name: str) -> Request:
    """Return the request that deletes all elements of a set."""
    return _about(f"set {name} of table", table, DELETE_ELEMENTS, place(table[1], name), name)


def _with_key(make: Callable[..., bytes], key: bytes, chain: str = "") -> bytes:
    """Return an element of a map: packed once for each length of its chain's name, with the key put in."""
    gap = b"\xaa" * len(key)
    return declarations.patched(make, chain, gap).replace(gap, key)


def _start(chain: str, key: bytes) -> bytes:
    """Return the element that leads from a key on to a chain; in a set of networks, to none."""
    found: list[tuple[str, object]] = [("NFTA_SET_ELEM_KEY", expressions.value_of(key))]
    if chain:
        found.append(("NFTA_SET_ELEM_DATA", expressions.verdict_of("goto", chain)))
    return element(found)


def _end(_: str, key: bytes) -> bytes:
    """Return the element that ends an interval: its key is the first that is outside."""
    flags = ("NFT_SET_ELEM_INTERVAL_END",)
    return element([("NFTA_SET_ELEM_KEY", expressions.value_of(key)), ("NFTA_SET_ELEM_FLAGS", flags)])
