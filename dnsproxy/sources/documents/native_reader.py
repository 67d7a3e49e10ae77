"""Turns an EgressPolicy into one statement. Cilium's reader uses `PolicyReader` and `dns_rules` too.

The names of a list file stay in its table, and rules/listed.py makes their entries on demand.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING

from dnsproxy.rules.clients import Clients
from dnsproxy.rules.grants import Grant
from dnsproxy.rules.listed import entries_of, has_list
from dnsproxy.rules.peers import ANYONE, Access, Peers, Rule
from dnsproxy.rules.ports import EVERY_PORT, Check, PortRange, port_set
from dnsproxy.rules.private_addresses import default_cidrs
from dnsproxy.rules.statements import DnsRules, Statement
from dnsproxy.sources.documents import unmatched
from dnsproxy.sources.documents.documents import Allow, Deny, EgressPolicy, ShortSpec
from dnsproxy.sources.documents.fields import CheckedPorts
from dnsproxy.sources.documents.lists import Lists, path_of
from dnsproxy.util.yaml.yamldoc import path_text

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.errors import Problem
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.sources.documents.documents import Object
    from dnsproxy.util.yaml.yamldoc import Path


@dataclass(frozen=True, slots=True)
class PolicyReader:
    """Makes rules and notes with their place in one document."""

    source: Object
    notes: list[Problem]
    server_names: bool = field(default=False, kw_only=True)

    def rules(self, path: Path, entries: Iterable[tuple[str, bool | None]]) -> list[Rule]:
        """Return a rule for each entry of the YAML list at `path`.

        An entry is given as its text and its value of `cnames`, which is None if it lacks that key.
        """
        title, listed = self.source.title, self.source.document.part(*path)
        start, file = path_text(listed.at), listed.file
        found = []
        for place, (text, cnames) in enumerate(entries):
            line, column = listed.where((place,))
            found.append(
                Rule(title, f"{start}[{place}]", text, file, line, bool(cnames), column, cnames is False)
            )
        return found

    def note(self, path: Path, message: str) -> None:
        """Add a note on the part of the document at `path`."""
        self.notes.append(self.source.document.problem(path, message))

    def unenforced(self, path: Path, message: str) -> None:
        """Note that the part at `path` is accepted, but not enforced."""
        self.note(path, f"not enforced here: {message}")


def native_statement(source: Object, policy: EgressPolicy, lists: Lists | None = None) -> Statement:
    """Return the statement of an EgressPolicy, without the checks that its annotation adds."""
    spec, reader = policy.spec, PolicyReader(source, [])
    document, at = source.document, source.spec_path
    place, (line, _) = document.problem(at, ""), document.where((*at, "allow"), key=True)
    requirements = tuple(spec.endpoint_selector.requirements())
    audit = spec.mode == "audit" or policy.metadata.audit
    statement = Statement(
        place, policy.namespace, node=False, requirements=requirements, audit=audit, allow_line=line
    )
    if isinstance(spec, ShortSpec):  # Its clients can be in any namespace, as containers are.
        machines = tuple(client for client in spec.clients if client != "host")
        statement.clients, statement.namespace = Clients("host" in spec.clients, machines), None
    statement.query_limits = policy.metadata.query_limits
    statement.title = source.title
    statement.lists = tuple(path_of(document.file, name) for name in spec.list_files)
    lists, checks_names = lists or Lists(), policy.metadata.check_names
    statement.unmatched = tuple(unmatched.of_policy(source, spec, lists.files_beside(document.file)))

    if spec.deny:
        rules = reader.rules((*at, "deny"), ((denied.text, None) for denied in spec.deny))
        for denied, rule in lists.expand(spec.deny, rules, statement.named_lists):
            _add_deny_entry(statement, denied, rule)
        statement.denied_names = entries_of(statement.denied_names)
    if spec.only_denies:
        # A block list must not cut off endpoints that have no other policy, so it has no default deny.
        # New names must not be added to it either, because the key `allow` would switch default deny on.
        return replace(
            statement, default_deny=False, allow_line=0, only_denies=True, unfilled_sets=policy.sets
        )

    # The names under both `allow` and `resolve` may be queried, but only `allow` opens connections.
    statement.sets = policy.sets
    # A name that is saved for a block list must neither restrict its free machines, nor start their audit.
    statement.default_deny = not statement.is_addition
    names: list[tuple[Pattern, Rule]] = []
    for key, entries in (("allow", spec.allow), ("resolve", spec.resolve)):
        if not entries:
            continue
        rules = reader.rules((*at, key), ((each.text, each.explicit_cnames) for each in entries))
        for entry, rule in lists.expand(entries, rules, statement.named_lists, checks_names=checks_names):
            if isinstance(entry, Allow):
                _add_allow_entry(statement, entry, rule)
            if entry.names is not None:
                names.append((entry.names, rule))
    if spec.mode == "sets":
        return _only_filling_sets(statement)
    statement.grants = entries_of(statement.grants)
    under_resolve = {entry.names.text for entry in spec.resolve or () if entry.names}
    rules_for_queries = dns_rules(ANYONE, ports=None, names=names)
    statement.dns_rules.append(replace(rules_for_queries, under_resolve=under_resolve or ()))
    return statement


def _only_filling_sets(statement: Statement) -> Statement:
    """Return a statement for `mode: sets`, whose names fill their sets but neither restrict nor allow."""
    no_ports = port_set(())
    grants = [(names, replace(grant, ports=no_ports, only_sets=True)) for names, grant in statement.grants]
    return replace(statement, grants=entries_of(grants), default_deny=False, allow_line=0, only_sets=True)


def _add_allow_entry(statement: Statement, allow: Allow, rule: Rule) -> None:
    """Add the connections that an entry allows."""
    # A grant has one kind of check, so `ports: [22, 443/TLS]` needs two grants.
    by_check: dict[Check | None, tuple[PortRange, ...]] = {}
    for listed in allow.ports or ():
        check = listed.check if isinstance(listed, CheckedPorts) else None
        by_check[check] = (*by_check.get(check, ()), *listed)
    if allow.ports is None:  # An entry without `ports` allows every port.
        _allow_ports(statement, allow, rule, ranges=None, check=None)
    elif not allow.ports and allow.cidrs and allow.names is not None:
        # `ports: []` opens nothing. The grant only lets answers keep the addresses in `cidrs`.
        statement.grants.append((allow.names, Grant(rule, port_set(()), (), tuple(allow.cidrs))))
    for check, ranges in by_check.items():
        _allow_ports(statement, allow, rule, ranges, check)


def _allow_ports(
    statement: Statement, allow: Allow, rule: Rule, ranges: tuple[PortRange, ...] | None, check: Check | None
) -> None:
    """Allow some ports of the address or the names of an entry. `ranges` None means every port."""
    if allow.address is not None:
        peers = Peers(networks=((allow.address, ()),))
        statement.opened.append(Access(rule, EVERY_PORT if ranges is None else ranges, peers))
    elif allow.names is not None:
        ports = None if ranges is None else port_set(ranges)
        sets = tuple(dict.fromkeys(statement.sets + allow.sets)) if allow.sets else statement.sets
        cidrs = default_cidrs(allow.names) if allow.cidrs is None else tuple(allow.cidrs)
        grant = Grant(rule, ports, sets, cidrs, check=check, follow=allow.follow)
        statement.grants.append((allow.names, grant))


def _add_deny_entry(statement: Statement, deny: Deny, rule: Rule) -> None:
    """Add the name or the connections that an entry denies."""
    if deny.names is not None:
        statement.denied_names.append((deny.names, rule))
    elif deny.address is not None:
        ports = EVERY_PORT if deny.ports is None else tuple(chain.from_iterable(deny.ports))
        statement.denials.append(Access(rule, ports, Peers(networks=((deny.address, ()),))))


def dns_rules(
    peers: Peers, ports: tuple[PortRange, ...] | None, names: list[tuple[Pattern, Rule]]
) -> DnsRules:
    """Return the rules that let some names be queried at the servers `peers`."""
    everything = next((rule for pattern, rule in names if pattern.everything), None)
    return DnsRules(peers, ports, entries_of(names) if has_list(names) else tuple(names), everything)
