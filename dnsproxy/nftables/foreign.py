"""What the tables of other programs do with the first packet of a connection, for `why` and `doctor`.

Their rules are run here, as far as they compare interfaces, addresses, ports and the state. A rule with
anything else may or may not match, and both ways are followed. So a chain has a set of possible outcomes.
Rules of iptables-legacy are not in nf_tables, and are not seen.
"""

from __future__ import annotations

import operator
import socket
import struct
import sys
from collections import defaultdict
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dnsproxy.firewall.elements import SetSpec
from dnsproxy.linux.netlink import attributes, nested, text_of
from dnsproxy.nftables import packing
from dnsproxy.nftables.connection import Connection
from dnsproxy.nftables.messages import ELEMENT_LIST, GET_CHAINS, GET_RULES, GET_TABLES, RULE_EXPRESSIONS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.firewall.elements import TableId

# The numbers of attributes and of verdicts are those of linux/netfilter/nf_tables.h.
Data: TypeAlias = dict[int, bytes]
_DROP, _ACCEPT, _CONTINUE, _JUMP, _GOTO, _RETURN = 0, 1, -1, -3, -4, -5
_COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)
_INTERVAL = 4  # a flag of a set
_NEW, _NAT_STATES, _STATE_ALIAS = 0x08, 0xC0, 0x2000  # linux/netfilter/xt_conntrack.h
_STATE_NEW = _NEW.to_bytes(4, sys.byteorder)
_STATUS_DNAT = (0x20).to_bytes(4, sys.byteorder)  # IPS_DST_NAT


class Packet(NamedTuple):
    """A packet at a hook. Empty interfaces and addresses, and port 0, are unknown."""

    hook: str
    version: int
    protocol: int
    port: int
    incoming: str = ""
    outgoing: str = ""
    source: bytes = b""
    target: bytes = b""
    redirected: bool = False  # known to be behind DNAT


class Dropper(NamedTuple):
    """A base chain, as `FAMILY TABLE CHAIN`, that drops a packet; unless it is `certain`, it only may."""

    chain: str
    certain: bool


def droppers(packet: Packet, ours: TableId) -> Iterator[Dropper]:
    """Yield the chains of other tables that drop a packet, or may. Refusal without CAP_NET_ADMIN."""
    with closing(Connection()) as connection:
        for family in ("inet", "ip" if packet.version == 4 else "ip6"):
            tables = _listed(connection, GET_TABLES, (family, ""))
            dormant = {table[1] for table in tables if int.from_bytes(table[2]) & 1}
            for chain in _listed(connection, GET_CHAINS, (family, "")):
                table, name = (family, text_of(chain[1])), text_of(chain[3])
                hook = int.from_bytes(attributes(chain[4], 0)[1]) if 4 in chain else None
                if hook != packing.HOOKS[packet.hook] or table == ours or chain[1] in dormant:
                    continue
                policy = int.from_bytes(chain[5])
                ends = {
                    policy if end == _RETURN else end for end in _Table(connection, table, packet).run(name)
                }
                if _DROP in ends:
                    yield Dropper(" ".join((*table, name)), certain=len(ends) == 1)


def _listed(connection: Connection, kind: int, table: TableId) -> list[Data]:
    return [attributes(body) for body in connection.dump(packing.listing(kind, table))]


def _constant(value: bytes) -> bytes:
    return attributes(value, 0)[1]


class _Table:
    """The rules of one table, run for one packet. Of the registers, only the last load is followed."""

    def __init__(self, connection: Connection, table: TableId, packet: Packet) -> None:
        self._connection, self._table, self._packet = connection, table, packet
        self._outcomes: dict[str, set[int]] = {}
        self._rules: defaultdict[str, list[bytes]] = defaultdict(list)
        for rule in _listed(connection, GET_RULES, table):
            self._rules[text_of(rule[2])].append(rule.get(RULE_EXPRESSIONS, b""))

    def run(self, chain: str) -> set[int]:
        """Return the ways in which a chain can end: drop, accept, return."""
        if chain not in self._outcomes:
            outcomes = self._outcomes[chain] = set()
            for rule in self._rules[chain]:
                ends = set(self._rule(rule))
                outcomes |= ends - {_CONTINUE}
                if _CONTINUE not in ends:
                    break
            else:
                outcomes.add(_RETURN)
        return self._outcomes[chain]

    def _rule(self, rule: bytes) -> Iterator[int]:
        value: bytes | None = None
        for part in (attributes(packed, 0) for packed in nested(rule)):
            name, data = text_of(part[1]), attributes(part.get(2, b""), 0)
            if (ends := self._ending(name, data, value)) is not None:
                yield from ends
                return
            if name in ("cmp", "lookup", "range", "match", "limit", "quota", "dynset", "connlimit", "objref"):
                matches = self._matches(name, data, value)
                if not matches:
                    yield _CONTINUE
                if matches is False:
                    return
            else:
                value = self._loaded(name, data, value)
        yield _CONTINUE

    def _ending(self, name: str, data: Data, value: bytes | None) -> set[int] | None:
        """Return the outcomes of an expression that ends its rule; None for any other."""
        if name == "reject" or (name == "target" and text_of(data[1]) == "REJECT"):
            return {_DROP}
        if name == "immediate" and not any(data[1]):  # register 0 takes verdicts
            return self._verdict(data[2])
        is_verdict_map = name == "lookup" and data.get(3) == bytes(4)
        if is_verdict_map and value is not None:
            element = self._element(data[1], value)
            return self._verdict(element[2]) if element else {_CONTINUE}
        return {_ACCEPT, _CONTINUE} if is_verdict_map or name == "queue" else None

    def _verdict(self, value: bytes) -> set[int]:
        verdict = attributes(attributes(value, 0)[2], 0)
        code = int.from_bytes(verdict[1], signed=True)
        if code not in (_JUMP, _GOTO):
            return {code}
        return {
            _CONTINUE if (code, end) == (_JUMP, _RETURN) else end for end in self.run(text_of(verdict[2]))
        }

    def _matches(self, name: str, data: Data, value: bytes | None) -> bool | None:
        """Tell whether a condition holds; None if that is unknown."""
        if name == "match" and text_of(data[1]) == "comment":
            return True
        if name == "match" and text_of(data[1]) == "conntrack" and int.from_bytes(data[2]) == 3:
            flags, inverted, states = struct.unpack_from("=3H", data[3], 146)  # struct xt_conntrack_mtinfo3
            only_state = flags & ~_STATE_ALIAS == 1 and not states & _NAT_STATES
            return bool(states & _NEW) != bool(inverted & 1) if only_state else None
        if name == "cmp" and value is not None:
            constant = _constant(data[3])
            return bool(_COMPARISONS[int.from_bytes(data[2])](value[: len(constant)], constant))
        if name == "lookup" and value is not None:
            return bool(self._element(data[1], value)) != any(data.get(5, b""))  # 5: inverted
        return None

    def _element(self, name: bytes, key: bytes) -> Data:
        """Return the element of a set that has a key, or nothing."""
        spec = SetSpec(*self._table, text_of(name), 4, ports=False, ours=False)
        (header,) = map(attributes, self._connection.dump(packing.get_set(spec)))
        lists = [
            attributes(body).get(ELEMENT_LIST, b"")
            for body in self._connection.dump(packing.get_elements(spec))
        ]
        parsed = (attributes(packed, 0) for elements in lists for packed in nested(elements))
        # By key, and by whether it is no end of an interval: two intervals may meet at one key.
        elements = {(_constant(part[1]), not any(part.get(3, b""))): part for part in parsed if 1 in part}
        place = key, True
        if int.from_bytes(header.get(3, b"")) & _INTERVAL:
            place = max((edge for edge in elements if edge[0] <= key), default=place)
        return elements.get(place, {}) if place[1] else {}

    def _loaded(self, name: str, data: Data, value: bytes | None) -> bytes | None:
        """Return the first register after an expression; None if it is unknown, or part of a longer key."""
        if name == "bitwise" and value is not None and 4 in data:
            masks = zip(value, _constant(data[4]), _constant(data[5]), strict=False)
            return bytes(octet & mask ^ xor for octet, mask, xor in masks)
        register, key, offset, length = (int.from_bytes(data.get(number, b"")) for number in (1, 2, 3, 4))
        if register != 1:
            return None
        packet, ipv4 = self._packet, self._packet.version == 4
        if name == "payload":
            fields = {
                (1, 12 if ipv4 else 8): packet.source,
                (1, 16 if ipv4 else 24): packet.target,
                (1, 9 if ipv4 else 6): bytes((packet.protocol,)),
                (2, 2): packet.port.to_bytes(2) if packet.port else b"",
            }
            field = fields.get((key, offset), b"")
            return field[:length] if len(field) >= length else None
        known = {
            ("ct", 0): _STATE_NEW,
            ("meta", 15): b"\2" if ipv4 else b"\12",
            ("meta", 16): bytes((packet.protocol,)),
        }
        if packet.redirected:
            known["ct", 2] = _STATUS_DNAT
        for index_key, name_key, interface in ((4, 6, packet.incoming), (5, 7, packet.outgoing)):
            if interface and name == "meta" and key in (index_key, name_key):
                known[name, index_key] = socket.if_nametoindex(interface).to_bytes(4, sys.byteorder)
                known[name, name_key] = interface.encode().ljust(16, b"\0")
        return known.get((name, key))
