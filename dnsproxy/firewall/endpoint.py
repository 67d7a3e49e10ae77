"""The chain of an endpoint: the clauses of its compiled policy (rules/compiled.py) as nftables rules.

Networks and ports are in sets (compaction.py), so most chains are short. One that names hundreds of groups is
cut into *parts*: chains that are loaded first, one by one, and come into force with the jumps to them.

With `allow: [example.com, 192.0.2.0/24:22/TCP]` and `deny: [192.0.2.9]`, the IPv4 endpoint default/ci gets
this chain. The logging is abridged, and the sets in capitals are really named by a hash of their content.

    ip daddr @DENIED limit rate 5/second log prefix "default.ci" group 53    # the denials
    ip daddr @DENIED goto dnsproxy/refuse
    ip daddr @ep.default.ci.addr4 accept                                     # the learned addresses
    ip daddr @ALLOWED tcp dport 22 accept                                    # the peers without names
    ct state related goto dnsproxy/refuse                                    # the default
    limit rate 5/second log prefix "default.ci" group 53
    goto dnsproxy/refuse

Each rule with an address is repeated for the destination before DNAT, as in

    ct status dnat ct direction original ct original ip daddr @ep.default.ci.addr4 accept

Endpoints share their rules, so in this module `{}` stands for the name of the endpoint.
"""

from __future__ import annotations

from functools import lru_cache
from types import MappingProxyType
from typing import TYPE_CHECKING

from dnsproxy.errors import TooLargeError
from dnsproxy.firewall import usage
from dnsproxy.firewall.audit import THEN_RECORD, recording_rules
from dnsproxy.firewall.chains import ACCEPT, TAG, Chain, Limit, Log, Lookup, Match, Verdict
from dnsproxy.firewall.checks import THEN_LIMIT, hand_over, limiting_rules
from dnsproxy.firewall.compaction import Compact, compact
from dnsproxy.firewall.maps import (
    AUDITED_FLOWS,
    HAIRPIN,
    audit_timer,
    digest,
    group_set,
    network_sets,
    port_range_set,
    span_text,
)
from dnsproxy.firewall.settings import EVENTS
from dnsproxy.namemanager.elements import PROTOCOLS, kind_text
from dnsproxy.rules import icmp
from dnsproxy.rules.compiled import Anyone, Clause, Entity, Learned, Networks, Side, clauses
from dnsproxy.rules.groups import Group, Kind
from dnsproxy.rules.ports import WEB_PORTS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.firewall.maps import Key, NamedSets
    from dnsproxy.rules.peers import Connections, SetKind
    from dnsproxy.util.spans import Spans

LOG_GROUP = 53  # the number that a listener of refused packets binds to
AUDITED = 500  # reports a second in audit mode, where `dnsproxy learn` needs to see every connection
MAX_RULES = 50_000  # of one endpoint; a packet that passes them all takes milliseconds
PART_RULES = 200
PART = "dnsproxy/part."

_TCP_AND_UDP = frozenset({6, 17})  # IANA protocol numbers
IP = {4: "ip", 6: "ip6"}
REFUSE = Verdict("goto", "dnsproxy/refuse")
_ALLOW: tuple[Rule, ...] = ((ACCEPT,),)

# If somebody else has opened the connection, its original destination is the client itself.
_FROM_CLIENT: Rule = (Match("ct direction", "original"),)
BEHIND_DNAT: Rule = (Match("ct status", "dnat"), *_FROM_CLIENT)
# A client tells a server by ICMP that an answer came too late. That is no attempt to connect, so it is
# refused without a report.
_REFUSE_ICMP_ERROR: Rule = (Match("ct state", "related"), REFUSE)
# A Service has chosen the pod that called it. No rule is needed for that, since loopback leads there too.
_TO_ITSELF: tuple[Rule, ...] = tuple(
    (Lookup((f"{ip} saddr", f"{ip} daddr"), HAIRPIN[version]), ACCEPT) for version, ip in IP.items()
)


def report(prefix: str, rate: int = EVENTS) -> Rule:
    """Return the rule that logs a refused packet, unless it is a broadcast or multicast, as for mDNS."""
    return Match("meta pkttype", "host"), Limit(rate), Log(prefix, LOG_GROUP)


class Program:
    """The rules for some connections, for all endpoints that have them. Raises TooLargeError.

    A group with a long list of networks has a set that is named after its content. `aliases` has the names
    of such sets, by their usual names.

    With `ipvs`, conntrack does not tell which connections are translated, so all of them are taken for such.
    A packet for a learned address gets its verdict in one of the `noting_chains`.
    With `limits_checks`, a packet for a checked port passes the `limiting_chains` on its way to the check.
    With `hairpin`, the table has the sets HAIRPIN, by which a pod may reach itself through a Service.
    With `notes_flows`, an audit reports through the `audit_chains`, and otherwise only new connections.
    """

    def __init__(
        self,
        connections: Connections,
        log_rate: int = EVENTS,
        aliases: Mapping[str, str] = MappingProxyType({}),
        *,
        ipvs: bool = False,
        hairpin: bool = False,
        limits_checks: bool = False,
        notes_flows: bool = False,
    ) -> None:
        # Making the rules fills these two, so that the caller can load the sets that the rules name.
        self.sets: dict[str, Mapping[Key, str]] = {}  # the elements of each set, apart from those of groups
        self.groups: dict[str, str] = {}  # the name in use for each set of a group, by its usual name
        self._aliases = aliases
        self._protocols = connections.protocols
        self._translated = _FROM_CLIENT if ipvs else BEHIND_DNAT  # matches a connection behind DNAT
        # Audit mode reports a pod's connection to itself, so that `learn` proposes the Service for its
        # other backends.
        self._to_itself = _TO_ITSELF if hairpin and connections.restricted and not connections.audited else ()
        # A packet that the check of server names refuses returns to this chain, and meets the default.
        self._check = THEN_LIMIT if limits_checks else hand_over(audited=connections.audited)
        self._limiting = limiting_rules(audited=connections.audited) if limits_checks else ()

        # `record` is how an audit reports a packet. A flow may be older than the audit, and only the
        # separate chain of `notes_flows` reports such a flow too.
        audit_rate = max(AUDITED, log_rate)
        record: Rule = Match("ct state", "new"), *report("{}", audit_rate)
        self._recording: tuple[Rule, ...] = ()
        would_refuse = connections.restricted or connections.denied
        if notes_flows and would_refuse and (connections.audited or connections.timed_audit):
            record = (THEN_RECORD,)
            self._recording = recording_rules(Log("{}", LOG_GROUP), audit_rate, self._translated)
            self.sets |= {name: {} for name in AUDITED_FLOWS.values()}

        # The report and the verdict are two rules, because a packet above the log's rate ends the first.
        refuse: tuple[Rule, ...] = report("{}", log_rate), (REFUSE,)
        if connections.audited:
            deny = default_deny = record, *_ALLOW
        else:
            deny, default_deny = refuse, (_REFUSE_ICMP_ERROR, *refuse)
        default = default_deny if connections.restricted else _ALLOW
        self._default = *self._timed_audit_rules(connections, record), *default

        # The ways to look up a learned address: its side of DNAT, its IP version, and the exceptions.
        self._learned: list[tuple[Side, int, Rule]] = []
        self._denying, self._allowing, self._checking = self._compile_clauses(connections, deny, refuse)

    def _compile_clauses(
        self, connections: Connections, deny: tuple[Rule, ...], refuse: tuple[Rule, ...]
    ) -> tuple[_Section, _Section, _Section]:
        """Return the rules that deny, those that allow, and those that check. Also fill `_learned`.

        The rules of a denial end with `deny`, or with `refuse` if the denial counts despite an audit.
        """
        entries: list[tuple[Compact, tuple[Rule, ...]]] = []
        if connections.despite_audit:
            # These come first, because the other denials of an audited endpoint accept the packet.
            entries += ((entry, refuse) for entry in compact(clauses(connections.enforced)))
        entries += ((entry, deny) for entry in compact(clauses(connections), _check_size))

        denying: list[Rule] = []
        allowing: list[Rule] = []
        checking: list[Rule] = []
        for entry, denial_ends in entries:
            clause = entry.clause
            # The rules for learned addresses depend on the sets of each endpoint, so `rules` makes them.
            if isinstance(clause.peer, Learned):
                if not clause.checked:  # The checked clause has the same side and exceptions.
                    for version in IP:
                        self._learned.append(
                            (clause.address_side, version, self._exceptions(clause, version))
                        )
                continue

            ends: tuple[Rule, ...]
            if clause.checked:
                section, ends = checking, ((self._check,),)
            elif clause.allows:
                section, ends = allowing, _ALLOW
            else:
                section, ends = denying, denial_ends
            condition = _dnat_condition(clause, self._translated)
            for match in self._matches(entry):
                section += (condition + match + end for end in ends)
            _check_size(len(denying) + len(allowing) + len(checking))
        return _Section(denying), _Section(allowing), _Section(checking)

    def rules(self, kinds: tuple[SetKind, ...], endpoint: str = "") -> tuple[Rule, ...]:
        """Return the rules of the chain of an endpoint that has these kinds of sets."""
        learned, checked = self._learned_rules(kinds)
        # The allowing rules do not mention the endpoint. Their parts get no name of one, and so are shared.
        unchecked = *self._denying.rules(endpoint), *learned, *self._to_itself, *self._allowing.rules("")
        return *unchecked, *checked, *self._checking.rules(endpoint), *self._default

    def parts(self, endpoint: str) -> dict[str, Chain]:
        """Return the parts that the result of `rules` jumps to, by their names."""
        return self._denying.parts(endpoint) | self._allowing.parts("") | self._checking.parts(endpoint)

    def audit_chains(self, endpoint: str) -> dict[str, Chain]:
        """Return the chain that reports the flows of an audited endpoint. Load it before the other parts."""
        if not self._recording:
            return {}
        return {THEN_RECORD.chain.format(endpoint): Chain(self._recording, endpoint)}

    def limiting_chains(self, kinds: tuple[SetKind, ...], endpoint: str) -> dict[str, Chain]:
        """Return the chain that limits an endpoint's checked connections. Load it before the other parts."""
        _, checked = self._learned_rules(kinds)
        if not (self._limiting and (checked or self._checking.rules(endpoint))):
            return {}
        return {THEN_LIMIT.chain.format(endpoint): Chain(self._limiting, endpoint)}

    def noting_chains(
        self, kinds: tuple[SetKind, ...], endpoint: str, *, is_local: bool = False
    ) -> dict[str, Chain]:
        """Return the chains that note the use of the addresses in these kinds of sets."""
        learned, checked = self._learned_rules(kinds)
        versions = frozenset(kind.version for kind in kinds)
        return usage.chains((*learned, *checked), endpoint, versions, self._check, is_local=is_local)

    def _timed_audit_rules(self, connections: Connections, record: Rule) -> Iterator[Rule]:
        """Yield the rules that report and accept what no clause has matched, while an audit's timer runs."""
        audit = connections.timed_audit
        if audit is None:
            return
        # This set gets the endpoint's tag with a timeout, so the audit ends even without the daemon.
        timer = audit_timer(audit.endpoint, audit.until)
        self.sets[timer] = {}
        elsewhere = Match("fib daddr type", "local", differs=True)
        reachable = Clause(allows=True, peer=Networks(audit.peers), without=connections.guards)
        for peer in self._peer_matches(reachable):
            passes = Lookup((TAG,), timer), *peer, elsewhere
            yield *passes, *record
            yield *passes, ACCEPT

    def _learned_rules(self, kinds: tuple[SetKind, ...]) -> tuple[tuple[Rule, ...], tuple[Rule, ...]]:
        accept, check = usage.THEN_ACCEPT, usage.THEN_CHECK
        return _learned_rules(tuple(self._learned), kinds, self._protocols, self._translated, accept, check)

    def _matches(self, entry: Compact) -> Iterator[Rule]:
        """Yield the ways in which a packet can match a clause."""
        clause = entry.clause
        if entry.services is None:
            yield from (peer + self._port_match(clause, entry.ports) for peer in self._peer_matches(clause))
            return
        # Many networks with ports of their own were joined into sets of address and port.
        assert clause.ports is not None
        protocol, port = _port_field(clause.ports.protocol, clause.port_side)
        for name, elements, version, masks in entry.services:
            self.sets[name] = elements
            lookup = Lookup((_address_field(version, clause.address_side), port), name, masks=masks)
            yield *protocol, lookup, *self._exceptions(clause, version)

    def _peer_matches(self, clause: Clause) -> Iterator[Rule]:
        """Yield the ways in which a packet can match the peer of a clause."""
        versions = _versions(clause)
        match clause.peer:
            case Anyone():
                yield ()
            # Its members are sockets, as the client has addressed them.
            case Group(before_dnat=True) as group:
                for version in versions:
                    name = self._group_set(group, version)
                    yield from _port_lookups(name, version, Side.ORIGINAL, frozenset(PROTOCOLS))
            case Group() as group:
                port = ("meta l4proto", "th dport") if group.kind is Kind.SOCKETS else ()
                for version in versions:
                    yield self._in_set(clause, version, self._group_set(group, version), *port)
            # This is `world` in a cluster. Its exceptions have a set, and so a rule, for each IP version.
            case Entity(_, only_version) if clause.without:
                elsewhere = Match("fib daddr type", "local", differs=True)
                yield from (
                    (*self._exceptions(clause, version), elsewhere)
                    for version in versions
                    if only_version in (0, version)
                )
            case Entity(local, only_version) if only_version in (0, *versions):
                # If only one version is possible, the match for ICMP or ICMPv6 already implies the family.
                family = (
                    (Match("meta nfproto", f"ipv{only_version}"),)
                    if only_version and len(versions) > 1
                    else ()
                )
                yield *family, Match("fib daddr type", "local", differs=not local)
            case Networks(peers):
                yield from self._in_sets(clause, network_sets(peers))

    def _in_sets(self, clause: Clause, sets: NamedSets) -> Iterator[Rule]:
        for name, elements in sets.items():
            if (version := int(name[-1])) in _versions(clause):  # A set's name ends with its IP version.
                self.sets[name] = elements
                yield self._in_set(clause, version, name)

    def _in_set(self, clause: Clause, version: int, name: str, *port: str) -> Rule:
        lookup = Lookup((_address_field(version, clause.address_side), *port), name)
        return lookup, *self._exceptions(clause, version)

    def _exceptions(self, clause: Clause, version: int) -> Rule:
        """Return the statements that match only addresses outside the groups in `clause.without`."""
        field = (_address_field(version, Side.ORIGINAL if clause.to_host else Side.FINAL),)
        return tuple(Lookup(field, self._group_set(group, version), differs=True) for group in clause.without)

    def _group_set(self, group: Group, version: int) -> str:
        """Return the name of a group's set, and note that the rules use it."""
        name = group_set(group, version)
        return self.groups.setdefault(name, self._aliases.get(name, name))

    def _port_match(self, clause: Clause, ports: Spans) -> Rule:
        """Return the statements that match the protocol of a clause, and these ports if there are any."""
        if clause.ports is None:
            return ()
        number, first, last = clause.ports
        if clause.ports.is_whole:
            return (Match("meta l4proto", PROTOCOLS.get(number, str(number))),)
        if number in icmp.TYPES:
            return (Match("icmp type" if number == icmp.ICMP else "icmpv6 type", span_text(first, last)),)
        protocol, port = _port_field(number, clause.port_side)
        if len(ports) == 1:
            return *protocol, Match(port, span_text(*ports[0]))
        name, elements = port_range_set(ports)
        self.sets[name] = elements
        return *protocol, Lookup((port,), name)


class _Section:
    """Rules that stand in the endpoint's chain if they are few, and else in parts."""

    def __init__(self, rules: list[Rule]) -> None:
        is_long = len(rules) > PART_RULES
        starts = range(0, len(rules), PART_RULES) if is_long else ()
        parts = (tuple(rules[start : start + PART_RULES]) for start in starts)
        self._parts = {digest(part): part for part in parts}
        self._inline = [] if is_long else rules

    def parts(self, endpoint: str) -> dict[str, Chain]:
        return {
            PART + digest((content, endpoint)): Chain(rules, endpoint)
            for content, rules in self._parts.items()
        }

    def rules(self, endpoint: str) -> list[Rule]:
        return self._inline or [(Verdict("jump", name),) for name in self.parts(endpoint)]


def _check_size(rules: int) -> None:
    if rules > MAX_RULES:
        raise TooLargeError(
            f"its policies need more than {MAX_RULES:,} firewall rules; "
            "use fewer peers, or the same ports for more of them"
        )


def _dnat_condition(clause: Clause, translated: Rule) -> Rule:
    """Return the statements that limit a clause about the original destination to where it counts."""
    if clause.to_host:
        return *BEHIND_DNAT, Match("fib daddr type", "local")
    if isinstance(clause.peer, Group) and clause.peer.before_dnat:
        return _FROM_CLIENT  # Another machine may translate the connection, so we may see no DNAT.
    return translated if Side.ORIGINAL in (clause.address_side, clause.port_side) else ()


def _versions(clause: Clause) -> list[int]:
    """Return the IP versions for which a clause needs rules."""
    # ICMP of the other family never matches, and nft would save such a rule without its family.
    impossible = {icmp.ICMP: 6, icmp.ICMPV6: 4}.get(clause.ports.protocol) if clause.ports else None
    return [version for version in IP if version != impossible]


def _address_field(version: int, side: Side) -> str:
    return f"{'ct original ' if side is Side.ORIGINAL else ''}{IP[version]} daddr"


def _port_field(number: int, side: Side) -> tuple[Rule, str]:
    """Return the field with the port of a protocol, after the test of the protocol if the field has none."""
    protocol = PROTOCOLS[number]
    if side is Side.ORIGINAL:
        return (Match("meta l4proto", protocol),), "ct original proto-dst"
    return (), f"{protocol} dport"


@lru_cache(256)
def _learned_rules(
    learned: tuple[tuple[Side, int, Rule], ...],
    kinds: tuple[SetKind, ...],
    protocols: frozenset[int],
    translated: Rule,
    accept: Verdict,
    check: Verdict,
) -> tuple[tuple[Rule, ...], tuple[Rule, ...]]:
    """Return the rules that `accept` what is in the endpoint's own sets, and those that `check` it first."""
    accepting: list[Rule] = []
    checking: list[Rule] = []
    for side, version, exceptions in learned:
        condition = translated if side is Side.ORIGINAL else ()
        for kind in (kind for kind in kinds if kind.version == version):
            name = f"ep.{{}}.{kind_text(kind.ports, kind.version, kind.until, kind.checked)}"
            if kind.ports and kind.checked:
                # Only TCP can be checked, and the first lookup is the one that covers TCP.
                lookup = next(_port_lookups(name, version, side, frozenset()))
                checking.append((*condition, *lookup, *exceptions, check))
                continue
            if kind.ports:
                lookups = list(_port_lookups(name, version, side, protocols))
            else:
                # A checked set without ports leaves the web ports to the checked set that has ports.
                in_set = Lookup((_address_field(version, side),), name)
                lookups = [(*port, in_set) for port in (_not_web(side) if kind.checked else [()])]
            accepting += ((*condition, *lookup, *exceptions, accept) for lookup in lookups)
    return tuple(accepting), tuple(checking)


def _not_web(side: Side) -> Iterator[Rule]:
    """Yield the ways in which a packet can be for none of the WEB_PORTS."""
    protocols = sorted({protocol for protocol, _ in WEB_PORTS})
    for number in protocols:
        protocol, field = _port_field(number, side)
        ports = sorted(port for each, port in WEB_PORTS if each == number)
        yield *protocol, *(Match(field, str(port), differs=True) for port in ports)
    yield tuple(Match("meta l4proto", PROTOCOLS[number], differs=True) for number in protocols)


def _port_lookups(name: str, version: int, side: Side, protocols: frozenset[int]) -> Iterator[Rule]:
    """Yield the lookups in a set of address . protocol . port, which has TCP, UDP and these protocols."""

    def lookup(port: str) -> Lookup:
        return Lookup((_address_field(version, side), "meta l4proto", port), name)

    icmps = [str(protocol) for protocol in icmp.TYPES if protocol in protocols]
    if side is Side.ORIGINAL:  # nft loads a saved `ct original proto-dst` only behind a single protocol
        for protocol in sorted(_TCP_AND_UDP | protocols):
            yield (
                Match("meta l4proto", PROTOCOLS.get(protocol, str(protocol))),
                lookup("ct original proto-dst"),
            )
        return
    # ICMP has type and code in the place of the source port, and its checksum in that of the other port.
    # The protocol is compared last: before the lookup, nft would leave it out of a saved ruleset.
    yield lookup("th dport"), *(Match("meta l4proto", number, differs=True) for number in icmps)
    yield from ((lookup("th sport"), Match("meta l4proto", number)) for number in icmps)
