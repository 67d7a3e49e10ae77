"""Turns a Cilium policy into statements: one for its `spec`, and one for each item of `specs`.

Some parts of a Cilium document are not enforced here; each of them gets a note. If a condition cannot be
checked here (HTTP rules, authentication), the permission under it opens nothing: a port is never
open without the condition that the document sets.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

from dnsproxy.rules.grants import TCP, Grant, OpenPorts, only_tcp, with_web_checks
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.rules.peers import ANYONE, ENTITIES, NOBODY, UNKNOWN, Access, Peers, Rule
from dnsproxy.rules.ports import EVERY_PORT, MAX_RANGE, Check, PortRange, port_set
from dnsproxy.rules.private_addresses import default_cidrs
from dnsproxy.rules.statements import NAMESPACE_LABEL, DnsRules, Statement
from dnsproxy.sources.documents.cilium import CiliumNetworkPolicy, DefaultDeny, PortRule
from dnsproxy.sources.documents.fields import Selector
from dnsproxy.sources.documents.native_reader import PolicyReader, dns_rules
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.sources.documents.cilium import (
        CiliumRule,
        DnsRule,
        EgressDenyRule,
        EgressPeers,
        EgressRule,
        PortProtocol,
        Ports,
    )
    from dnsproxy.sources.documents.fields import Requirement
    from dnsproxy.util.yaml.yamldoc import Path


SERVER_NAMES = "serverNames"


class CiliumReader(PolicyReader):
    """Reads one Cilium document. docs/cilium.md says what each part means.

    This class knows no pods or Services. Its subclass in kubernetes/agent/reader.py adds them.
    """

    __slots__ = ()

    def everything(self, path: Path) -> Rule:
        """Return a rule at `path` that allows every name."""
        title, cnames = self.source.title, self.source.model.metadata.explicit_cnames
        found = self.source.document.problem(path, "")
        return Rule(
            title, found.path, "*", found.file, found.line, bool(cnames), found.column, cnames is False
        )

    def _rule_for_peers(self, path: Path, peers: Peers) -> Rule:
        """Return a rule at `path` whose text shows the user its peers."""
        return replace(self.everything(path), text=str(peers))

    def peers(self, path: Path, rule: EgressPeers) -> Peers:
        """Return the peers of a rule."""
        del path
        return _peers_without_cluster(rule)

    def named_port(self, path: Path, port: PortProtocol, peers: Peers) -> Peers:
        """Return the sockets behind a port name such as `http`. Outside a cluster, there are none."""
        del port, peers
        self.unenforced((*path, "port"), "named ports work only in a Kubernetes cluster; use the port number")
        return NOBODY

    def _named_ports(self, path: Path, entries: Sequence[Ports] | None, peers: Peers) -> Iterator[Access]:
        """Yield an access for each port that has a name in place of a number, as in `port: http`."""
        for place, entry in enumerate(entries or ()):
            for number, port in enumerate(entry.ports or ()):
                if port.number is None and not entry.narrowing():
                    sockets = self.named_port((*path, "toPorts", place, "ports", number), port, peers)
                    if sockets != NOBODY:
                        # Each socket has its own port number, so the access need not limit the ports.
                        yield Access(self._rule_for_peers(path, sockets), EVERY_PORT, sockets)

    def listed(self, path: Path, entries: list[DnsRule]) -> list[tuple[Pattern, Rule]]:
        """Return the pattern and the rule of each entry of a list of names."""
        cnames = self.source.model.metadata.explicit_cnames
        rules = self.rules(path, ((each.names.written, cnames) for each in entries))
        return [(each.names, rule) for each, rule in zip(entries, rules, strict=True)]

    def statements(self, policy: CiliumNetworkPolicy) -> list[Statement]:
        """Return a statement for each rule about egress."""
        found = (self._statement(path, rule, policy) for path, rule in policy.rules())
        return [statement for statement in found if statement is not None]

    def _statement(self, path: Path, rule: CiliumRule, policy: CiliumNetworkPolicy) -> Statement | None:
        """Return the statement of `spec` or of an item of `specs`; None if it says nothing about egress."""
        self._note_ignored_keys(path, rule)
        default_deny = (rule.enable_default_deny or DefaultDeny()).egress  # None if the key is missing
        # `enableDefaultDeny: {egress: true}` restricts the endpoints even if all rules are about ingress.
        if rule.egress is None and not rule.egress_deny and not default_deny:
            return None

        namespace = None if policy.cluster_wide else policy.namespace
        selector = rule.endpoint_selector or rule.node_selector or Selector()
        requirements = self._requirements((*path, "endpointSelector", "matchLabels"), selector, namespace)
        statement = Statement(
            place=self.source.document.problem(path, ""),
            namespace=namespace,
            node=rule.node_selector is not None,
            requirements=requirements,
            default_deny=default_deny is not False,
            audit=policy.metadata.audit,
        )
        statement.query_limits = policy.metadata.query_limits
        statement.title = self.source.title
        statement.sets = policy.metadata.sets

        for place, allow in enumerate(rule.egress or ()):
            self._allow((*path, "egress", place), allow, statement)
        for place, deny in enumerate(rule.egress_deny or ()):
            self._deny((*path, "egressDeny", place), deny, statement)
        if policy.metadata.check_names:
            statement.grants = with_web_checks(statement.grants)
        return statement

    def _requirements(self, path: Path, selector: Selector, namespace: str | None) -> tuple[Requirement, ...]:
        """Return the requirements of a selector. A namespaced policy cannot select another namespace."""
        found = []
        for term in selector.requirements():
            if namespace is None or term.operator != "In" or term.key.rpartition(":")[2] != NAMESPACE_LABEL:
                found.append(term)
            elif term.values != [namespace]:
                self.note(
                    (*path, term.key), f"ignored: this policy applies only to its own namespace, {namespace}"
                )
        return tuple(found)

    # Allowed queries and connections

    def _allow(self, path: Path, rule: EgressRule, statement: Statement) -> None:
        """Add the queries and the connections that one item of `egress` allows."""
        self._note_peers(path, rule)
        self._note_ports(path, rule.to_ports, for_fqdns=bool(rule.to_fqdns))
        if _needs_authentication(rule):
            self.unenforced(
                (*path, "authentication"), "authentication is not supported, so this rule allows nothing"
            )
            return
        peers = self.peers(path, rule)

        # For queries, the peers are the DNS servers that the endpoint may ask.
        for place, entry in enumerate(rule.to_ports or ()):
            dns = self._dns_rules_of_port(
                (*path, "toPorts", place), entry, peers, for_fqdns=rule.to_fqdns is not None
            )
            if dns is not None:
                statement.dns_rules.append(dns)
        if rule.to_fqdns is None and _is_for_every_port(rule):  # That includes port 53.
            reason = "a rule without ports allows everything to this server"
            everything = self.everything(path)
            statement.dns_rules.append(
                DnsRules(peers, EVERY_PORT, names=None, everything=everything, reason=reason)
            )

        # Peers such as `toCIDR: [192.0.2.0/24]` are open without a lookup.
        if rule.to_fqdns is None:
            self._open_peers(path, rule, peers, statement)
        statement.opened += self._named_ports(path, rule.to_ports, peers)

        # `toFQDNs: [{matchName: example.com}]` opens the addresses in the answers, but allows no query. If
        # all its ports stay closed, the name gets no grant, and so fills no set either.
        ports = _ports_of_fqdns(rule)
        if rule.to_fqdns and (ports is None or ports):
            for pattern, source in self.listed((*path, "toFQDNs"), rule.to_fqdns):
                grant = Grant(source, ports, statement.sets, default_cidrs(pattern))
                statement.grants.append((pattern, grant))

        # The steps above have left out the ports with `serverNames: [example.com]`.
        for place, entry in enumerate(rule.to_ports or ()):
            if self._checks_server_names(entry):
                self._open_server_names(path, place, rule, peers, statement)

    def _checks_server_names(self, entry: Ports) -> bool:
        """Tell whether `serverNames` is the only condition on some ports, and is switched on."""
        return self.server_names and entry.narrowing() == [SERVER_NAMES] and not _has_dns_rules(entry)

    def _open_server_names(
        self, path: Path, place: int, rule: EgressRule, peers: Peers, statement: Statement
    ) -> None:
        """Add the connections of one toPorts entry that have to show one of its `serverNames`."""
        entry, where = (rule.to_ports or [])[place], (*path, "toPorts", place)
        patterns = tuple(self._server_names((*where, SERVER_NAMES), entry.server_names or ()))
        ports = entry.ports or []
        if not any(TCP in port.protocols for port in ports):
            self.unenforced((*where, SERVER_NAMES), "only TCP can be checked, so these ports stay closed")
        if not patterns:
            return
        ranges = only_tcp(entry.ranges())

        # With `toFQDNs`, the address has to come from a lookup too, and the limit for ranges applies.
        if rule.to_fqdns is not None:
            opened = port_set(tuple(each for each in ranges if each.last - each.first < MAX_RANGE))
            for pattern, source in self.listed((*path, "toFQDNs"), rule.to_fqdns) if opened else ():
                cidrs = default_cidrs(pattern)
                grant = Grant(source, opened, statement.sets, cidrs, check=Check.TLS, server_names=patterns)
                statement.grants.append((pattern, grant))
            return

        # Other peers need no lookup. A named port stands for sockets, which have their own port numbers.
        targets = [(ranges, peers)]
        for number, port in enumerate(ports):
            if port.number is None and TCP in port.protocols:
                targets.append(
                    (only_tcp(EVERY_PORT), self.named_port((*where, "ports", number), port, peers))
                )
        for ranges, target in targets:
            if ranges and target != NOBODY:
                source = self._rule_for_peers(where, target)
                statement.checked.append(
                    Access(source, ranges, target, check=Check.TLS, server_names=patterns)
                )
        self._note_opaque(path, rule, peers)

    def _server_names(self, path: Path, entries: Iterable[object]) -> Iterator[Pattern]:
        """Yield the patterns. Releases have accepted any value here, so a wrong one is no error."""
        for place, text in enumerate(entries):
            try:
                if isinstance(text, str):
                    yield match_pattern(text)
                else:
                    self.note((*path, place), "ignored: expected a name or a pattern")
            except ValueError as error:
                self.note((*path, place), f"ignored: {error}")

    def _open_peers(self, path: Path, rule: EgressRule, peers: Peers, statement: Statement) -> None:
        """Add the connections that a rule without `toFQDNs` allows."""
        ranges = EVERY_PORT if _is_for_every_port(rule) else rule.icmp_types()
        for entry in rule.to_ports or ():
            # An open port would bypass a condition such as `rules: {http: [...]}` or `rules: {dns: [...]}`.
            if entry.narrowing() or _has_dns_rules(entry):
                continue
            # `port: "53"` needs no connection to the peers, because the queries come to this proxy.
            ranges += tuple(ports for ports in entry.ranges() if not _is_dns_port(ports))
        if ranges and peers != NOBODY:
            statement.opened.append(Access(self._rule_for_peers(path, peers), ranges, peers))
            self._note_opaque(path, rule, peers)

    def _note_opaque(self, path: Path, rule: EgressPeers, peers: Peers) -> None:
        """Add a note if the addresses of some peers are unknown, as those of `toEndpoints` are here."""
        if peers.opaque:
            key = next(key for key, value in rule.peers().items() if value)
            self.unenforced(
                (*path, key), "the addresses of these peers are known only in a Kubernetes cluster"
            )

    def _dns_rules_of_port(
        self, path: Path, entry: PortRule, peers: Peers, *, for_fqdns: bool
    ) -> DnsRules | None:
        """Return the DNS rules of one toPorts entry; None if it allows no query."""
        if entry.narrowing():  # A condition such as `rules: {http: [...]}` cannot be checked for a query.
            return None
        # `rules: {dns: [{matchName: example.com}]}` allows only the listed names.
        if entry.rules is not None and entry.rules.dns is not None:
            return dns_rules(peers, entry.ranges(), self.listed((*path, "rules", "dns"), entry.rules.dns))
        if for_fqdns:  # These are ports of the names' addresses, and not of a DNS server.
            return None
        # `ports: [{port: "53"}]` alone allows every name. Other ports get such a rule too, and
        # `resolvers.rules_at` picks the rules for the port of a query.
        return DnsRules(
            peers, entry.ranges(), None, self.everything(path), "the port is allowed without DNS rules"
        )

    # Denials

    def _deny(self, path: Path, rule: EgressDenyRule, statement: Statement) -> None:
        """Add the connections that one item of `egressDeny` denies."""
        self._note_ports(path, rule.to_ports, for_fqdns=False)
        if rule.icmps and not rule.icmp_types():
            self.note((*path, "icmps"), "no ICMP types are listed, so this denies nothing")
            return
        if not (rule.to_ports or rule.icmps or rule.peers()):
            self.note(path, "this rule has neither peers nor ports, so it denies nothing")
            return

        if rule.to_ports:
            ports = tuple(chain.from_iterable(entry.ranges() for entry in rule.to_ports))
        else:
            ports = rule.icmp_types() or EVERY_PORT
        peers = self.peers(path, rule)
        statement.denials += self._named_ports(path, rule.to_ports, peers)
        statement.denials.append(Access(self._rule_for_peers(path, peers), ports, peers))
        self._note_opaque(path, rule, peers)

    # Notes on parts that are not enforced

    def _note_ignored_keys(self, path: Path, rule: CiliumRule) -> None:
        only_egress = "dnsproxy enforces only egress rules"
        for key, value in ("ingress", rule.ingress), ("ingressDeny", rule.ingress_deny):
            if value:
                self.unenforced((*path, key), only_egress)
        if rule.log:
            self.unenforced((*path, "log"), "the log field is not supported")
        if rule.enable_default_deny and rule.enable_default_deny.ingress is not None:
            self.unenforced((*path, "enableDefaultDeny", "ingress"), only_egress)

    def _note_peers(self, path: Path, rule: EgressRule) -> None:
        """Note the empty lists of a rule, and peers that have no effect on its DNS rules."""
        for key, value in (*rule.peers().items(), ("toPorts", rule.to_ports), ("icmps", rule.icmps)):
            if value == []:
                self.note((*path, key), "the list is empty, so it selects nothing")
        if rule.icmps and not rule.icmp_types():
            self.note((*path, "icmps"), "no ICMP types are listed, so this allows nothing")

        # The proxy applies a rule for port 53 whichever peers it has, such as `toEndpoints` for kube-dns. The
        # peers still have an effect if one is a single address, or if a cluster has resolved them.
        peers_key = next((key for key, value in rule.peers().items() if value), None)
        entries = rule.to_ports or []
        peers = self.peers(path, rule)
        names_a_server = any(network.num_addresses == 1 for network, _ in peers.networks)
        if (
            peers_key
            and any(map(_is_about_dns, entries))
            and peers.covers(None) is None
            and not (names_a_server or peers.groups or peers.cluster)
        ):
            self.unenforced(
                (*path, peers_key),
                "dnsproxy answers DNS itself, so this selector for the DNS server always matches",
            )

    def _note_ports(self, path: Path, entries: Sequence[Ports] | None, *, for_fqdns: bool) -> None:
        """Note the ports that stay closed. `toFQDNs` has more limits, as each port takes a set element."""
        for place, entry in enumerate(entries or ()):
            where = (*path, "toPorts", place)
            unsupported_keys = [] if self._checks_server_names(entry) else entry.narrowing()
            for key in unsupported_keys:
                reason = "this field is not supported, so these ports stay closed"
                if entry.narrowing() == [SERVER_NAMES] and not self.server_names:
                    reason = (
                        "these ports stay closed; to check them, set `policy.server_names: check`, "
                        "or pass --server-names to `exec`"
                    )
                self.unenforced((*where, *key.split(".")), reason)
            for number, port in enumerate(entry.ports or ()):
                self._note_port((*where, "ports", number), port, for_fqdns=for_fqdns)

    def _note_port(self, path: Path, port: PortProtocol, *, for_fqdns: bool) -> None:
        if port.number is None:  # `named_port` makes the note for a port name.
            return
        if not port.ranges() or (for_fqdns and not port.protocols):
            self.unenforced((*path, "protocol"), "this protocol has no ports to open")
        elif for_fqdns and _ranges_for_fqdns(port) == ():
            self.unenforced(
                path,
                f"toFQDNs supports at most {MAX_RANGE} ports in a range, so these ports stay closed; to "
                "allow every port, omit toPorts",
            )


def _is_for_every_port(rule: EgressRule) -> bool:
    """Tell whether a rule has peers, but neither ports nor ICMP types. The empty rule `{}` allows nothing."""
    return rule.to_ports is None and rule.icmps is None and bool(rule.peers())


def _needs_authentication(rule: EgressRule) -> bool:
    mode = rule.authentication.get("mode") if isinstance(rule.authentication, dict) else rule.authentication
    return mode not in (None, "disabled")


def _ports_of_fqdns(rule: EgressRule) -> OpenPorts | None:
    """Return the ports that open to the addresses of names; None for every port."""
    # A rule cannot list both ports and ICMP types. If it has neither key, it allows every port.
    if rule.to_ports is None or rule.icmps:
        return None if rule.icmps is None else port_set(rule.icmp_types())
    found: list[PortRange] = []
    for port in (port for entry in rule.to_ports if not entry.narrowing() for port in entry.ports or ()):
        ports = _ranges_for_fqdns(port)
        if ports is None:
            return None
        found += ports
    return port_set(tuple(found))


def _ranges_for_fqdns(port: PortProtocol) -> tuple[PortRange, ...] | None:
    """Return the ports of one entry: None for all, and none if a range would take too many elements."""
    ranges = port.ranges()
    if set(ranges) == set(EVERY_PORT):  # `{port: "0", protocol: ANY}`
        return None
    return tuple(each for each in ranges if each.last - each.first < MAX_RANGE)


def _peers_without_cluster(rule: EgressPeers) -> Peers:
    """Return the peers of a rule, as far as the document itself tells their addresses."""
    given = rule.peers()
    # The model has checked that at most one kind of peer has entries.
    key, value = next(((key, value) for key, value in given.items() if value), ("", []))
    # A rule without a key for peers, such as one with only `toPorts`, is about every address.
    if not given or (key == "toEntities" and "all" in value):
        return ANYONE
    if not value:  # An empty list, as in `toCIDR: []`, selects nothing.
        return NOBODY
    if key == "toCIDR":
        return Peers(networks=tuple((network, ()) for network in value))
    if key == "toCIDRSet":
        # `{cidr: 10.0.0.0/8, except: [10.1.0.0/16]}` is known, but `{cidrGroupRef: office}` is not.
        known = tuple((each.cidr, tuple(each.except_ or ())) for each in value if each.cidr is not None)
        return Peers(networks=known, opaque=len(known) < len(value))
    if key == "toEntities":
        # `host` and `world` are known, and `none` is empty. `cluster` or `remote-node` needs a cluster.
        entities = tuple(each for each in ENTITIES if each in value)
        return Peers(entities=entities, opaque=not {*ENTITIES, "none"}.issuperset(value))
    return UNKNOWN  # `toEndpoints`, `toServices`, `toNodes`, `toGroups` or `toFQDNs`


def _is_about_dns(entry: PortRule) -> bool:
    return _has_dns_rules(entry) or any(map(_is_dns_port, entry.ranges()))


def _is_dns_port(ports: PortRange) -> bool:
    return ports.first == ports.last == DNS_PORT


def _has_dns_rules(entry: Ports) -> bool:
    return isinstance(entry, PortRule) and entry.rules is not None and entry.rules.dns is not None
