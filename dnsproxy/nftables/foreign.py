"""What the tables of other programs do with the first packet of a connection, for `why` and `doctor`.

Their rules are run here, as far as they compare interfaces, addresses, ports and the state. A rule with
anything else may or may not match, and both ways are followed. So a chain has a set of possible outcomes.
Rules of iptables-legacy are not in nf_tables, and are not seen.
"""

from __future__ import annotations

import operator
import socket
import sys
from collections import defaultdict
from contextlib import closing
from functools import cache, partial
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dnsproxy.firewall.elements import SetSpec
from dnsproxy.linux.netlink import attributes, nested, text_of
from dnsproxy.nftables import packing, xtables
from dnsproxy.nftables.connection import Connection
from dnsproxy.nftables.messages import ELEMENT_LIST, GET_CHAINS, GET_RULES, GET_TABLES, RULE_EXPRESSIONS
from dnsproxy.util.tuples import new_fields_from

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from dnsproxy.firewall.elements import TableId

# The numbers of attributes and of verdicts are those of linux/netfilter/nf_tables.h.
Data: TypeAlias = dict[int, bytes]
_DROP, _ACCEPT, _CONTINUE, _JUMP, _GOTO, _RETURN = 0, 1, -1, -3, -4, -5
_COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)
_DNAT_PRIORITY = -100
_INTERVAL = 4  # a flag of a set
_STATE_NEW = (0x08).to_bytes(4, sys.byteorder)
_FIB_TARGET, _TYPE_LOCAL = 2, (2).to_bytes(4, sys.byteorder)  # NFTA_FIB_F_DADDR, RTN_LOCAL
_SOURCE_PORT, _SYN = 49152, b"\2"  # of an ordinary client's first packet
_STATUS_DNAT = (0x20).to_bytes(4, sys.byteorder)  # IPS_DST_NAT


@new_fields_from("untranslated")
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
    untranslated: bool = False  # known not to be behind DNAT
    sent_to_port: int = 0  # the port before DNAT, which the chains before it see
    diverted: bool = False  # it comes to this host although its address is another one's


class Dropper(NamedTuple):
    """A base chain, as `FAMILY TABLE CHAIN`, that drops a packet; unless it is `certain`, it only may."""

    chain: str
    certain: bool


def droppers(packet: Packet, ours: TableId) -> Iterator[Dropper]:
    """Yield the chains of other tables that drop a packet, or may. Refusal without CAP_NET_ADMIN."""
    with closing(Connection()) as connection:
        yield from Ruleset(connection, ours).droppers(packet)


class _Outcome(NamedTuple):
    """The verdicts that a base chain may give, and the rules that may accept; the policy is rule -1."""

    verdicts: set[int]
    accepting: set[tuple[str, int]]
    final_drops: set[str]


class Ruleset:
    """All tables but `ours`. Each part is read once, when a packet first needs it."""

    def __init__(self, connection: Connection, ours: TableId | None) -> None:
        self._connection, self._ours = connection, ours
        self._listed = cache(partial(_listed, connection))
        self._rules = cache(self._read_rules)

    def droppers(self, packet: Packet) -> Iterator[Dropper]:
        """Yield the chains that drop a packet, or may."""
        for chain, outcome in self._outcomes(packet).items():
            if _DROP in outcome.verdicts:
                yield Dropper(chain, certain=len(outcome.verdicts) == 1)

    def favours(self, packet: Packet, other: Packet) -> bool:
        """Tell whether a chain that may drop the `other` packet has a rule that accepts only the first."""
        outcomes = self._outcomes(packet)
        return any(
            _DROP in outcome.verdicts and outcomes[chain].accepting - outcome.accepting
            for chain, outcome in self._outcomes(other).items()
        )

    def final_drops(self, packet: Packet, base_chain: str) -> set[str]:
        """Return the chains below a base chain whose last rule drops a packet that gets so far."""
        return self._outcomes(packet)[base_chain].final_drops

    def has_chain(self, table: TableId, name: str) -> bool:
        """Tell whether a table has a chain."""
        chains = self._listed(GET_CHAINS, (table[0], ""))
        return any((text_of(chain[1]), text_of(chain[3])) == (table[1], name) for chain in chains)

    def _outcomes(self, packet: Packet) -> dict[str, _Outcome]:
        outcomes = {}
        for family in ("inet", "ip" if packet.version == 4 else "ip6"):
            tables = self._listed(GET_TABLES, (family, ""))
            dormant = {table[1] for table in tables if int.from_bytes(table[2]) & 1}
            for chain in self._listed(GET_CHAINS, (family, "")):
                if 4 not in chain or chain[1] in dormant:  # 4: the hook
                    continue
                table, name = (family, text_of(chain[1])), text_of(chain[3])
                hook, priority = (int.from_bytes(attributes(chain[4], 0)[key], signed=True) for key in (1, 2))
                # Another instance of dnsproxy has its own clients, and NAT chains do not filter.
                is_filter = not name.startswith("dnsproxy/") and text_of(chain[7]) != "nat"
                if hook != packing.HOOKS[packet.hook] or table == self._ours or not is_filter:
                    continue
                seen = packet
                if packet.sent_to_port and packet.hook != "input" and priority < _DNAT_PRIORITY:
                    seen = packet._replace(port=packet.sent_to_port, target=b"", redirected=False)
                run = _Table(self._connection, table, self._rules(table), seen)
                policy, ends = int.from_bytes(chain[5]), run.run(name)
                if policy == _ACCEPT and _RETURN in ends:
                    run.accepting.add((name, -1))
                verdicts = {policy if end == _RETURN else end for end in ends}
                outcomes[" ".join((*table, name))] = _Outcome(verdicts, run.accepting, run.final_drops)
        return outcomes

    def _read_rules(self, table: TableId) -> Mapping[str, list[bytes]]:
        rules: defaultdict[str, list[bytes]] = defaultdict(list)
        for rule in _listed(self._connection, GET_RULES, table):
            rules[text_of(rule[2])].append(rule.get(RULE_EXPRESSIONS, b""))
        return rules


def _listed(connection: Connection, kind: int, table: TableId) -> list[Data]:
    return [attributes(body) for body in connection.dump(packing.listing(kind, table))]


def _index_of(interface: str) -> int:
    """Return the number of an interface. One that does not exist yet has a number that no rule names."""
    try:
        return socket.if_nametoindex(interface)
    except OSError:
        return 0


def _constant(value: bytes) -> bytes:
    return attributes(value, 0)[1]


class _Table:
    """The rules of one table, run for one packet. Of the registers, only the last load is followed."""

    def __init__(
        self, connection: Connection, table: TableId, rules: Mapping[str, list[bytes]], packet: Packet
    ) -> None:
        self._connection, self._table, self._rules, self._packet = connection, table, rules, packet
        self._outcomes: dict[str, set[int]] = {}
        self.accepting: set[tuple[str, int]] = set()  # chain and position of each rule that may accept
        self.final_drops: set[str] = set()
        is_local = (packet.hook == "input" or packet.redirected) and not packet.diverted
        # A packet that arrives here is behind DNAT only if the caller says so. For others, nobody knows.
        redirected = packet.redirected if is_local or packet.untranslated else None
        self._facts = xtables.Facts(
            _SOURCE_PORT, packet.port, False if packet.diverted else is_local or None, redirected
        )

    def run(self, chain: str) -> set[int]:
        """Return the ways in which a chain can end: drop, accept, return."""
        if chain not in self._outcomes:
            outcomes = self._outcomes[chain] = set()
            for position, rule in enumerate(self._rules[chain]):
                ends = set(self._rule(rule))
                if _ACCEPT in ends:
                    self.accepting.add((chain, position))
                if ends == {_DROP} and position == len(self._rules[chain]) - 1:
                    self.final_drops.add(chain)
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
        if name == "match":
            return xtables.matches(text_of(data[1]), int.from_bytes(data[2]), data[3], self._facts)
        if name == "range" and value is not None:
            first, last = _constant(data[3]), _constant(data[4])
            return (first <= value[: len(first)] <= last) != any(data[2])  # 2: the operator, 1 for "outside"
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
                (2, 0): _SOURCE_PORT.to_bytes(2) + packet.port.to_bytes(2) if packet.port else b"",
                (2, 13): _SYN if packet.protocol == socket.IPPROTO_TCP else b"",
                (2, 2): packet.port.to_bytes(2) if packet.port else b"",
            }
            field = fields.get((key, offset), b"")
            return field[:length] if len(field) >= length else None
        known = {
            ("ct", 0): _STATE_NEW,
            ("meta", 15): b"\2" if ipv4 else b"\12",
            ("meta", 16): bytes((packet.protocol,)),
        }
        if self._facts.redirected is not None:
            known["ct", 2] = _STATUS_DNAT if packet.redirected else bytes(4)
        if self._facts.local and offset & _FIB_TARGET:  # for this expression, the third attribute has flags
            known["fib", 3] = _TYPE_LOCAL
        for index_key, name_key, interface in ((4, 6, packet.incoming), (5, 7, packet.outgoing)):
            if interface and name == "meta" and key in (index_key, name_key):
                known[name, name_key] = interface.encode().ljust(16, b"\0")
                known[name, index_key] = _index_of(interface).to_bytes(4, sys.byteorder)
        return known.get((name, key))
