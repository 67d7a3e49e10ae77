"""Rules as the kernel has them: a small program of loads, comparisons and verdicts. No socket in here.

A register holds the value that the next expression looks at. Each field of a packet is one load; some
fields exist only in some packets, so a comparison goes before them (`ip daddr` needs an IPv4 packet). The
attributes stand in the order in which the kernel gives them back. So a rule that was read can be compared
octet by octet with one that is wanted; `same` does that, and finds its way where a kernel has another order
or more attributes.

Endpoints share their rules, but for the name in them: the rules are packed once for each length of a name.
"""

from __future__ import annotations

import struct
import sys
from functools import cache, lru_cache
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.errors import KernelError
from dnsproxy.firewall.chains import (
    IPV6_SENDER,
    TAG,
    Counter,
    InSlice,
    Label,
    Limit,
    Log,
    Lookup,
    Mark,
    Match,
    Meter,
    Queue,
    Redirect,
    Rewrite,
    SourceNat,
    Tproxy,
    Update,
    Verdict,
    Zone,
    tag,
)
from dnsproxy.linux import cgroups, labels
from dnsproxy.linux.netlink import attributes, nested
from dnsproxy.namemanager.elements import comment
from dnsproxy.nftables import declarations, nfta
from dnsproxy.nftables.declarations import expression
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from dnsproxy.firewall.chains import Rule, Statement
    from dnsproxy.nftables.declarations import Tree

_WITH_ADDRESS, _WITH_PORT = "NF_NAT_RANGE_MAP_IPS", "NF_NAT_RANGE_PROTO_SPECIFIED"
# For each header: the offset of its own checksum, and whether the kernel is to find the one of UDP or TCP.
# Only in that second way does it leave a UDP checksum of 0 alone, which means that the sender made none.
_TRANSPORT = ("NFT_PAYLOAD_L4CSUM_PSEUDOHDR",)
_CHECKSUMS = {"ip": (10, _TRANSPORT), "ip6": (0, _TRANSPORT), "udp": (0, _TRANSPORT), "tcp": (16, ())}
_MARK, _CT_LABELS, _CT_ZONE = 3, 13, 0x11  # keys of `ct`; `meta` has the same key for its mark
_EQUAL, _DIFFERENT, _AT_MOST, _AT_LEAST = 0, 1, 3, 5  # operators of `cmp`
_SNAT, _DNAT = 0, 1  # types of `nat`
_TAG_WORD = b"\xaa" * 4
_PACKED: dict[str, bytes] = {}
_VERDICTS = {"drop": 0, "accept": 1, "jump": -3, "goto": -4, "return": -5}
_REJECTS = {
    "reject with tcp reset": {"type": 1},
    "reject with icmpx admin-prohibited": {"type": 2, "icmp_code": 3},
}


class Field(NamedTuple):
    """How a field of a packet is loaded, how long it is, and how its values are written.

    `needs` are comparisons that come before the load. `little`: the number has the order of the machine.
    """

    expression: str
    data: Mapping[str, object]
    octets: int
    needs: tuple[tuple[str, str], ...] = ()
    values: Mapping[str, int] = {}
    little: bool = False


def _header(base: int, offset: int, octets: int, *needs: tuple[str, str], **values: int) -> Field:
    return Field("payload", {"base": base, "offset": offset, "len": octets}, octets, needs, values)


def _meta(key: int, octets: int, *, little: bool = False, **values: int) -> Field:
    return Field("meta", {"key": key}, octets, values=values, little=little)


_IP, _IP6 = ("meta nfproto", "ipv4"), ("meta nfproto", "ipv6")
_UNREACHABLE = {"destination-unreachable": 3, "time-exceeded": 11, "parameter-problem": 12, "echo-request": 8}
_ICMPV6 = {
    "destination-unreachable": 1, "packet-too-big": 2, "time-exceeded": 3, "parameter-problem": 4,
    "echo-request": 128, "mld-listener-report": 131, "mld-listener-done": 132, "mld2-listener-report": 143,
    "nd-router-solicit": 133, "nd-router-advert": 134, "nd-neighbor-solicit": 135, "nd-neighbor-advert": 136,
}  # fmt: skip

_PROTOCOLS = {"icmp": 1, "igmp": 2, "tcp": 6, "udp": 17, "ipv6-icmp": 58, "sctp": 132}

FIELDS = {
    "iifname": _meta(6, 16),
    "oifname": _meta(7, 16),
    "meta iiftype": _meta(8, 2, little=True, ether=1),
    "meta nfproto": _meta(15, 1, ipv4=2, ipv6=10),
    "meta l4proto": Field("meta", {"key": 16}, 1, values=_PROTOCOLS),
    "meta pkttype": _meta(19, 1, host=0, other=3),
    "meta mark": _meta(3, 4, little=True),
    "meta skuid": _meta(10, 4, little=True),
    "iif": _meta(4, 4, little=True),
    "meta protocol": _meta(1, 2, ip=0x0800, ip6=0x86DD),
    "meta iifkind": _meta(26, 16),
    "meta oifkind": _meta(27, 16),
    "ether saddr": _header(0, 6, 6, ("meta iiftype", "ether")),
    "ip saddr": _header(1, 12, 4, _IP),
    "ip daddr": _header(1, 16, 4, _IP),
    "ip hdrlength": _header(1, 0, 1, _IP),
    "ip length": _header(1, 2, 2, _IP),
    "ip6 length": _header(1, 4, 2, _IP6),
    "ip6 saddr": _header(1, 8, 16, _IP6),
    "ip6 daddr": _header(1, 24, 16, _IP6),
    "th sport": _header(2, 0, 2),
    "th dport": _header(2, 2, 2),
    "tcp dport": _header(2, 2, 2, ("meta l4proto", "tcp")),
    "tcp flags": _header(2, 13, 1, ("meta l4proto", "tcp"), fin=1, syn=2, rst=4, ack=16, urg=32),
    "tcp doff": _header(2, 12, 1, ("meta l4proto", "tcp")),
    "udp dport": _header(2, 2, 2, ("meta l4proto", "udp")),
    "sctp dport": _header(2, 2, 2, ("meta l4proto", "sctp")),
    "udp sport": _header(2, 0, 2, ("meta l4proto", "udp")),
    "tcp sport": _header(2, 0, 2, ("meta l4proto", "tcp")),
    "icmp type": _header(2, 0, 1, _IP, ("meta l4proto", "icmp"), **_UNREACHABLE),
    "icmp code": _header(2, 1, 1, _IP, ("meta l4proto", "icmp")),
    "icmpv6 type": _header(2, 0, 1, _IP6, ("meta l4proto", "ipv6-icmp"), **_ICMPV6),
    "ct state": Field(
        "ct",
        {"key": 0},
        4,
        values={"invalid": 1, "established": 2, "related": 4, "new": 8, "untracked": 64},
        little=True,
    ),
    "ct status": Field("ct", {"key": 2}, 4, values={"confirmed": 0x08, "dnat": 0x20}, little=True),
    "ct direction": Field("ct", {"key": 1}, 1, values={"original": 0, "reply": 1}),
    "ct original zone": Field("ct", {"key": _CT_ZONE, "direction": 0}, 2, little=True),
    "ct original ip daddr": Field("ct", {"key": 0x14, "direction": 0}, 4),
    "ct original ip6 daddr": Field("ct", {"key": 0x16, "direction": 0}, 16),
    "ct original ip saddr": Field("ct", {"key": 0x13, "direction": 0}, 4),
    "ct original ip6 saddr": Field("ct", {"key": 0x15, "direction": 0}, 16),
    "ct original proto-src": Field("ct", {"key": 0x0B, "direction": 0}, 2),
    "ct original proto-dst": Field("ct", {"key": 0x0C, "direction": 0}, 2),
    "ct reply ip saddr": Field("ct", {"key": 0x13, "direction": 1}, 4),
    "ct reply ip6 saddr": Field("ct", {"key": 0x15, "direction": 1}, 16),
    "ct reply proto-src": Field("ct", {"key": 0x0B, "direction": 1}, 2),
    "fib daddr type": Field("fib", {"result": 3, "flags": 0x02}, 4, values={"local": 2}, little=True),
    "fib daddr . iif type": Field("fib", {"result": 3, "flags": 0x0A}, 4, values={"local": 2}, little=True),
    "fib saddr oifname": Field("fib", {"result": 2, "flags": 0x01}, 16),
    "fib saddr . iif oif": Field("fib", {"result": 1, "flags": 0x29}, 4, values={"missing": 0}, little=True),
}


# --- To the kernel ---


def packed(rules: tuple[Rule, ...], endpoint: str) -> list[bytes]:
    """Return the expressions of each rule; `endpoint` is the name that `{}` stands for."""
    # The samples have stand-ins for the endpoint's name and for its tag, which is a hash of that name.
    letters = declarations.stand_in(endpoint)
    any_tag = _packed_tag()
    before, between, after = any_tag.split(_TAG_WORD)
    first, second = tag(endpoint)
    own_tag = before + first + between + second + after
    return [
        sample.replace(letters.encode(), endpoint.encode())
        .replace(comment(letters).encode(), comment(endpoint).encode())
        .replace(any_tag, own_tag)
        for sample in _samples(rules, letters)
    ]


@cache
def _packed_tag() -> bytes:
    return b"".join(map(_packed_expression, _load_tag()))


def _load_tag() -> Iterator[Tree]:
    """Yield the expressions that fill the first two words of a key with a stand-in for the endpoint's tag."""
    for register in (_register(0), _register(1)):
        # nft cannot load a lookup that begins with a constant, so the packet's mark is turned into one.
        yield expression("meta", {"key": _MARK, "dreg": register})
        yield _bits(bytes(4), _TAG_WORD, register)


@lru_cache(64)  # An entry keeps a whole chain alive, and each grant makes another chain.
def _samples(rules: tuple[Rule, ...], endpoint: str) -> tuple[bytes, ...]:
    return tuple(_sample(rule, endpoint) for rule in rules)


@lru_cache(16_384)
def _sample(rule: Rule, endpoint: str) -> bytes:
    """Pack each rule once: a grant adds a few to a chain that may have thousands."""
    return b"".join(map(_packed_expression, _program(rule, endpoint)))


def _packed_expression(tree: Tree) -> bytes:
    """Pack each distinct expression once: most rules share most of theirs, and pyroute2 is slow."""
    if (found := _PACKED.get(key := repr(tree))) is None:
        if len(_PACKED) >= 1024:
            _PACKED.clear()
        found = _PACKED[key] = declarations.packed(declarations.Rule, [("NFTA_RULE_EXPRESSIONS", [tree])])[4:]
    return found


def _program(rule: Rule, endpoint: str) -> Iterator[Tree]:
    """Yield the expressions of a rule. A comparison that several of its fields need comes only once."""
    known: set[tuple[str, str]] = set()
    for statement in rule:
        fields = (statement.field,) if isinstance(statement, Match | Rewrite) else ()
        if fields == ("meta protocol",):  # in a table of the family "bridge", this tells the family
            known |= {_IP, _IP6}
        for name in statement.fields if isinstance(statement, Lookup) else fields:
            for needed in () if name == TAG else field(name).needs:
                if needed not in known:
                    known.add(needed)
                    yield from _compared(Match(*needed))
        yield from _statement(statement, endpoint)


def _statement(statement: Statement, endpoint: str) -> Iterator[Tree]:  # noqa: C901 - a flat list
    match statement:
        case Match():
            yield from _compared(statement)
        case Lookup() | Update():
            yield from _with_set(statement, endpoint)
        case Rewrite():
            yield from _rewritten(statement)
        case Counter():
            yield expression("counter", {})  # without numbers, so that any count is the same rule
        case Limit():
            yield _limited(statement)
        case Log(prefix, group, octets):
            text = prefix.replace("{}", comment(endpoint))
            yield expression("log", {"prefix": text, "group": group, "snaplen": octets})
        case Meter():
            yield from _metered(statement)
        case Queue():
            yield _queued(statement)
        case Redirect():
            yield from _redirected(statement)
        case SourceNat(address):
            yield expression("immediate", {"dreg": 1, "data": value_of(addresses.from_text(address))})
            family, registers = 2 if "." in address else 10, {"reg_addr_min": 1, "reg_addr_max": 1}
            yield expression("nat", {"type": _SNAT, "family": family, **registers, "flags": (_WITH_ADDRESS,)})
        case InSlice():
            yield _load(field(statement.field), 1)
            yield _cmp(statement.number.to_bytes(8, sys.byteorder))
        case Label():
            yield from _labelled(statement)
        case Tproxy(port):
            yield expression("immediate", {"dreg": 1, "data": value_of(port.to_bytes(2, "big"))})
            yield expression("tproxy", {"family": 0, "reg_port": 1})
        case Zone(number):
            yield expression("immediate", {"dreg": 1, "data": value_of(number.to_bytes(2, sys.byteorder))})
            yield expression("ct", {"sreg": 1, "key": _CT_ZONE, "direction": 0})
        case Mark():
            yield from _marked(statement)
        case Verdict(word, chain):
            yield _ending(word, chain.replace("{}", endpoint))


def _ending(word: str, chain: str) -> Tree:
    if word in _REJECTS:
        return expression("reject", _REJECTS[word])
    return expression("immediate", {"dreg": 0, "data": verdict_of(word, chain)})


def _with_set(statement: Lookup | Update, endpoint: str) -> Iterator[Tree]:
    """Yield the loads that build a key in adjacent registers, and then the lookup or the update."""
    registers, words = [], 0
    masks = iter(statement.masks if isinstance(statement, Lookup) else ())
    for name in (
        statement.fields if isinstance(statement, Lookup) else filter(None, (*statement.key, statement.value))
    ):
        registers.append(_register(words))
        if name == TAG:
            yield from _load_tag()
            words += 2
            continue
        if constant := _constant(name):
            yield expression("immediate", {"dreg": registers[-1], "data": value_of(constant)})
            words += -(-len(constant) // 4)
            continue
        yield _load(field(name), registers[-1])
        if mask := next(masks, ""):
            yield _bits(_octets(field(name), mask), bytes(field(name).octets), registers[-1])
        words += -(-field(name).octets // 4)
    if isinstance(statement, Update):
        value = {"sreg_data": registers[-1]} if statement.value else {}
        yield expression("dynset", {"sreg_key": 1, **value, "op": 1, "set_name": statement.name})
        return
    verdict = {"dreg": 0} if statement.verdicts else {}
    flags = ("NFT_LOOKUP_F_INV",) * statement.differs
    yield expression(
        "lookup", {"set": statement.name.replace("{}", endpoint), "sreg": 1, **verdict, "flags": flags}
    )


def _limited(limit: Limit) -> Tree:
    burst = limit.burst or limit.rate
    return expression(
        "limit", {"rate": limit.rate, "unit": 1, "burst": burst, "type": 0, "flags": int(limit.over)}
    )


def _metered(meter: Meter) -> Iterator[Tree]:
    limit = _limited(Limit(meter.rate, meter.burst, over=True))
    yield _load(field(meter.field), 1)
    yield expression("dynset", {"sreg_key": 1, "op": 1, "set_name": meter.name, "expr": limit})


def _queued(queue: Queue) -> Tree:
    if queue.by_xtables:
        options = struct.pack("=3H2x", queue.number, 1, queue.bypass)  # struct xt_NFQ_info_v3
        return expression("target", {"name": "NFQUEUE", "rev": 3, "info": options})
    return expression("queue", {"num": queue.number, "total": 1, "flags": int(queue.bypass)})


def _constant(part: str) -> bytes:
    """Return a part of a key that is a port or the name of an interface; b"" for a field."""
    if part.startswith('"'):
        return _octets(field("iifname"), part)
    return int(part).to_bytes(2) if part.isdigit() else b""


def _rewritten(rewrite: Rewrite) -> Iterator[Tree]:
    """Yield the expressions that write to a header, and keep the checksums right."""
    target = field(rewrite.field)
    if rewrite.value in FIELDS:
        yield _load(field(rewrite.value), 1)
    else:
        yield expression("immediate", {"dreg": 1, "data": value_of(_octets(target, rewrite.value))})
    offset, flags = _CHECKSUMS[rewrite.field.partition(" ")[0]]
    checksums = {"csum_type": int(offset > 0), "csum_offset": offset, "csum_flags": flags}
    yield expression("payload", {"sreg": 1, **target.data, **checksums})


def _redirected(to: Redirect) -> Iterator[Tree]:
    port = {"data": value_of(to.port.to_bytes(2, "big"))}
    if not to.address:
        yield expression("immediate", {"dreg": 1, **port})
        yield expression("redir", {"reg_proto_min": 1, "reg_proto_max": 1, "flags": (_WITH_PORT,)})
        return
    if to.address == IPV6_SENDER:
        yield _load(field(IPV6_SENDER), 1)
    else:
        yield expression("immediate", {"dreg": 1, "data": value_of(addresses.from_text(to.address))})
    yield expression("immediate", {"dreg": 2, **port})
    registers = {"reg_addr_min": 1, "reg_addr_max": 1, "reg_proto_min": 2, "reg_proto_max": 2}
    family = 2 if "." in to.address else 10
    yield expression(
        "nat", {"type": _DNAT, "family": family, **registers, "flags": (_WITH_ADDRESS, _WITH_PORT)}
    )


def _marked(mark: Mark) -> Iterator[Tree]:
    """Yield the expressions that set a bit of the mark, or compare it."""
    bit = mark.bit.to_bytes(4, sys.byteorder)
    others = (0xFFFFFFFF - mark.bit).to_bytes(4, sys.byteorder)
    value = bit if mark.on else bytes(4)
    yield expression(mark.of, {"key": _MARK, "dreg": 1})
    if mark.sets:
        yield _bits(others, value)
        yield expression(mark.of, {"key": _MARK, "sreg": 1})
    else:
        yield _bits(bit, bytes(4))
        yield _cmp(value)


def _labelled(label: Label) -> Iterator[Tree]:
    """Yield the expressions that add bits to a connection's label, or compare it."""
    bits = label.bits.to_bytes(labels.OCTETS, sys.byteorder)
    if not label.mask:
        yield expression("immediate", {"dreg": 1, "data": value_of(bits)})
        yield expression("ct", {"sreg": 1, "key": _CT_LABELS})
        return
    yield expression("ct", {"dreg": 1, "key": _CT_LABELS})
    yield _bits(label.mask.to_bytes(labels.OCTETS, sys.byteorder), bytes(labels.OCTETS))
    yield _cmp(bits, int(label.differs))


def _bits(mask: bytes, xor: bytes, register: int = 1) -> Tree:
    data = {
        "sreg": register,
        "dreg": register,
        "len": len(mask),
        "op": 0,
        "mask": value_of(mask),
        "xor": value_of(xor),
    }
    return expression("bitwise", data)


def _cmp(value: bytes, operator: int = _EQUAL) -> Tree:
    """Return a comparison of the first register with a value."""
    return expression("cmp", {"sreg": 1, "op": operator, "data": value_of(value)})


def _compared(match: Match) -> Iterator[Tree]:
    """Yield the load of a field, and its comparison with a value or a range."""
    each = field(match.field)
    yield _load(each, 1)
    if match.field.endswith((" sport", " dport", " proto-dst", " saddr", " skuid")) and "-" in match.value:
        if each.little:  # The kernel compares octet by octet, so the highest one has to come first.
            yield expression(
                "byteorder", {"sreg": 1, "dreg": 1, "op": 1, "len": each.octets, "size": each.octets}
            )
            each = each._replace(little=False)
        first, last = match.value.split("-")
        yield _cmp(_octets(each, first), _AT_LEAST)
        yield _cmp(_octets(each, last), _AT_MOST)
        return
    value = _octets(each, match.value)
    # These fields are sets of bits. One of the given bits has to be set, or with `differs` to be clear.
    if match.field in ("ct state", "ct status", "tcp flags"):
        yield _bits(value, bytes(len(value)))
        yield _cmp(value if match.differs else bytes(len(value)), _DIFFERENT)
        return
    if mask := match.field.partition(" & ")[2]:
        yield _bits(_octets(each, mask), bytes(each.octets))
    if match.field == "ip hdrlength":  # the other half of the octet is the version
        yield _bits(b"\x0f", b"\0")
    if match.field == "tcp doff":  # it is the upper half of its octet
        yield _bits(b"\xf0", b"\0")
        value = bytes((value[0] << 4,))
    yield _cmp(value, int(match.differs))


def field(name: str) -> Field:
    """Return how a field is loaded. Its name may end in a mask, as in `ct original zone & 255`."""
    if name.startswith("socket cgroupv2 level "):
        return Field("socket", {"key": 3, "level": int(name.rpartition(" ")[2])}, 8)
    return FIELDS[name.partition(" & ")[0]]


def _load(each: Field, register: int) -> Tree:
    """Return the load of a field, with its attributes in the order in which the kernel lists them."""
    first = {"dreg": register}
    data = {**each.data, **first} if each.expression == "meta" else {**first, **each.data}
    if each.expression == "socket":
        data = {"key": 3, **first, "level": each.data["level"]}
    return expression(each.expression, data)


def _register(words: int) -> int:
    """Return the register that begins after so many words of 4 octets.

    Registers 1 to 4 have four words each, and those from 8 on name the same words singly. The kernel lists
    the first kind wherever one fits.
    """
    return 8 + words if words % 4 else 1 + words // 4


def _octets(each: Field, value: str) -> bytes:
    """Return a value as it stands in the register."""
    if each.expression == "socket":
        return cgroup_number(value.strip('"')).to_bytes(8, sys.byteorder)
    if value.startswith('"'):  # the name of an interface; with a star, its beginning
        name = value.strip('"').encode()
        return name[:-1] if name.endswith(b"*") else name.ljust(each.octets, b"\0")
    if each is FIELDS["ether saddr"]:
        return bytes.fromhex(value.replace(":", ""))
    if "." in value or ":" in value:
        return addresses.from_text(value)
    number = int(value) if value.isdigit() else sum(each.values[word] for word in value.split(","))
    return number.to_bytes(each.octets, sys.byteorder if each.little else "big")


def cgroup_number(path: str) -> int:
    """Return the number by which the kernel knows a control group. It changes when a service starts again."""
    if (root := cgroups.root()) is not None:
        return (root / path).stat().st_ino
    raise KernelError("firewall.host needs cgroup v2, which is not mounted: mount it, or remove the setting")


def value_of(octets: bytes) -> Tree:
    """Return a constant as expressions and elements have it."""
    return {"attrs": [("NFTA_DATA_VALUE", octets)]}


def verdict_of(word: str, chain: str = "") -> Tree:
    """Return a verdict as rules and maps have it."""
    found: list[tuple[str, object]] = [("NFTA_VERDICT_CODE", _VERDICTS[word])]
    if chain:
        found.append(("NFTA_VERDICT_CHAIN", chain))
    return {"attrs": [("NFTA_DATA_VERDICT", {"attrs": found})]}


# --- From the kernel ---


def same(found: Sequence[bytes], wanted: Sequence[bytes]) -> bool:
    """Tell whether the expressions of a chain's rules are the wanted ones."""
    pairs = zip(found, wanted, strict=False)
    return len(found) == len(wanted) and all(one == other or _covers(one, other) for one, other in pairs)


def _covers(found: bytes, wanted: bytes) -> bool:
    """Tell whether a rule has the wanted expressions, each with at least the wanted attributes."""
    ours, theirs = list(nested(wanted)), list(nested(found))
    return len(ours) == len(theirs) and all(map(_has, theirs, ours))


def _has(found: bytes, wanted: bytes) -> bool:
    one, other = attributes(found, 0), attributes(wanted, 0)
    data = attributes(one.get(nfta.EXPR_DATA, b""), 0).items()
    return (
        one[nfta.EXPR_NAME] == other[nfta.EXPR_NAME]
        and data >= attributes(other.get(nfta.EXPR_DATA, b""), 0).items()
    )
