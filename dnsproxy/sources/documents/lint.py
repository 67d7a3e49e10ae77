"""Notes on statements that are valid, but have no effect or a surprising one."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain, filterfalse
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary, ref

from dnsproxy.errors import Problem
from dnsproxy.rules import containers
from dnsproxy.rules.grants import Grant, has_user_set
from dnsproxy.rules.listed import EntryMatcher, chosen, expanded, has_list, irregular_rows, parts
from dnsproxy.rules.pattern import example_name
from dnsproxy.rules.ports import PROTOCOLS, Check
from dnsproxy.rules.resolvers import rules_at
from dnsproxy.rules.statements import Statement, labels_of
from dnsproxy.util.words import counted
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy


class _Findings:
    """What is known about one statement. It is worked out once, since most statements outlive a reload."""

    def __init__(self, statement: Statement) -> None:
        self.stray_stars = _stray_stars([statement])
        self.without_dns_rule = _without_dns_rule(statement)
        # Sets cannot enforce peers without names, or checks of server names.
        self.beyond_sets = [access.rule for access in statement.opened + statement.checked]
        self.beyond_sets += (grant.rule for _, grant in parts(statement.grants) if grant.set_kind(4).checked)
        self.lost_checks = _lost_checks(statement)
        # The entries of `without_dns_rule` for which no other statement has a DNS rule either. That depends
        # on the other statements of an endpoint, so `_unaskable` keeps a result for each combination.
        self.unaskable: dict[Hashable, list[tuple[Rule, bytes]]] = {}


_known: WeakKeyDictionary[Statement, _Findings] = WeakKeyDictionary()


def _findings(statement: Statement) -> _Findings:
    return _known.get(statement) or _known.setdefault(statement, _Findings(statement))


def beyond_sets(policy: Policy, table: EndpointTable, *, inside: bool, host: bool) -> list[Problem]:
    """Return notes on rules that sets alone cannot enforce, for the endpoints outside our firewall.

    `host` says that our firewall filters this host's traffic, and `inside` that it filters clients.
    """
    endpoints = _unfiltered(table, inside=inside, host=host)
    limit = "not enforced here: without a firewall, dnsproxy only adds resolved addresses to sets"
    messages = {}
    # A denial keeps addresses out of the sets, which stops nothing for an endpoint that may reach all others.
    of_unrestricted = _selecting_any(policy, filterfalse(policy.restricts, endpoints))
    for statement in _selecting_any(policy, endpoints):
        remedy = "set `firewall.inside` for clients, or `firewall.host` for this host"
        if has_user_set(statement.sets):
            remedy = "write it in your own firewall rules"
        denials = statement.denials if statement in of_unrestricted else ()
        for rule in (*_findings(statement).beyond_sets, *(denial.rule for denial in denials)):
            messages[rule] = f"{limit}. To enforce this, {remedy}"
    return _as_notes(messages.items())


def _unfiltered(table: EndpointTable, *, inside: bool, host: bool) -> list[Endpoint]:
    unfiltered = []
    for endpoint in table.endpoints:
        # A local endpoint consists of units or users of this host. `firewall.units` is enough to filter
        # it, so neither of the two arguments decides, and it gets no note.
        if endpoint.is_local and endpoint is not table.host:
            continue
        is_filtered = host if endpoint is table.host else inside
        if not is_filtered:
            unfiltered.append(endpoint)
    return unfiltered


def _as_notes(remarks: Iterable[tuple[Rule, str]]) -> list[Problem]:
    """Return a note for each remark on a rule, but only one for all lines of a list that get the same."""
    alike: dict[tuple[Rule | str, str], list[Rule]] = {}
    for rule, remark in remarks:
        alike.setdefault((rule.file if rule.is_listed else rule, remark), []).append(rule)
    notes = []
    for (_, remark), rules in alike.items():
        first, message = rules[0], remark
        others = len({rule.line for rule in rules}) - 1
        if others:
            message += f". The same goes for {counted(others, 'more line', 'more lines')} in this list"
        notes.append(Problem(first.file, first.line, first.column, first.path, message))
    return notes


def review(policy: Policy, stated: Sequence[Statement], endpoints: Sequence[Endpoint]) -> list[Problem]:
    """Return notes on statements that select nobody, misplace `**`, or open names that cannot be queried."""
    in_use = _selecting_any(policy, endpoints)
    # The files do not show which containers exist, so a policy for them may rightly select nobody here.
    of_files = (statement for statement in stated if statement.namespace != containers.SOURCE)
    unused = [statement for statement in of_files if statement not in in_use]
    if in_use:  # A router that has only short files would otherwise keep this note for ever.
        unused = [statement for statement in unused if not _awaits_devices(statement)]
    notes = _selecting_nobody(unused, endpoints)
    notes += (note for statement in stated for note in _findings(statement).stray_stars)
    notes += (note for statement in stated for note in _findings(statement).lost_checks)
    doubtful = {statement for statement in in_use if _findings(statement).without_dns_rule}
    return notes + _unaskable(policy, doubtful, endpoints)


def _awaits_devices(statement: Statement) -> bool:
    """Tell whether this is the audit that `init router` writes for the devices that the dashboard adds."""
    terms = [(term.key, term.operator) for term in statement.requirements]
    return statement.audit and terms == [("device", "Exists")]


def without_endpoint(
    policy: Policy, stated: Sequence[Statement], endpoints: Sequence[Endpoint]
) -> list[Problem]:
    """Return a note for each statement that selects none of the endpoints."""
    in_use = _selecting_any(policy, endpoints) if stated else {}
    return _selecting_nobody([statement for statement in stated if statement not in in_use], endpoints)


def _unaskable(policy: Policy, doubtful: set[Statement], endpoints: Iterable[Endpoint]) -> list[Problem]:
    """Return a note for each rule of some statements that opens names which an endpoint may not query."""
    notes: dict[Rule, Problem] = {}
    results: dict[Statement, dict[Hashable, list[tuple[Rule, bytes]]]] = {
        statement: {} for statement in doubtful
    }
    for endpoint in endpoints if doubtful else ():
        # Endpoints with the same combination may ask for the same names, so one of them is enough to try.
        # The references are weak, so that removed statements can be freed.
        combination = policy.restricts(endpoint), frozenset(map(ref, policy.selecting(endpoint)))
        for statement in policy.selecting(endpoint):
            if statement not in doubtful or combination in results[statement]:
                continue
            findings = _findings(statement)
            refused = findings.unaskable.get(combination)
            if refused is None:
                refused = [
                    (rule, name)
                    for rule, name in findings.without_dns_rule
                    if not policy.may_ask(endpoint, name)
                ]
            results[statement][combination] = refused
            for rule, name in refused:
                if rule not in notes:
                    notes[rule] = _may_not_ask(endpoint, rule, name)
    for statement, result in results.items():  # This also forgets the combinations that no longer occur.
        _findings(statement).unaskable = result
    return list(notes.values())


def _selecting_any(policy: Policy, endpoints: Iterable[Endpoint]) -> dict[Statement, None]:
    return dict.fromkeys(chain.from_iterable(map(policy.selecting, endpoints)))


def _without_dns_rule(statement: Statement) -> list[tuple[Rule, bytes]]:
    """Return the grants whose pattern has no DNS rule in the same statement, each with an example name."""
    dns_rules = list(rules_at([statement], PROTOCOLS["UDP"], DNS_PORT, None))
    patterns = {pattern for dns in dns_rules for pattern, _ in parts(dns.names)}
    if statement.only_sets or any(pattern.everything for pattern in patterns):
        return []
    grants = parts(statement.grants)  # A list always has its DNS rule.
    return [(grant.rule, example_name(pattern)) for pattern, grant in grants if pattern not in patterns]


def _may_not_ask(endpoint: Endpoint, rule: Rule, name: bytes) -> Problem:
    asked = names.to_text(name).removesuffix(".")
    message = (
        f"{endpoint.key} may connect to this name but cannot resolve it: no DNS rule allows {asked}. Add "
        "one (`rules: {dns: [...]}` for port 53), or write an EgressPolicy, where one line does both"
    )
    return Problem(rule.file, rule.line, rule.column, rule.path, message)


def _lost_checks(statement: Statement) -> list[Problem]:
    """Return a note for each check that another entry of the same statement undoes for the same name."""
    if not any(grant.check for _, grant in parts(statement.grants)):
        return []
    unchecked = chosen(statement.grants, lambda grant: not grant.check)
    checked = chosen(statement.grants, lambda grant: grant.check)
    if has_list(checked):
        # A list often has both kinds of ports, and its rows need a look only if the ports overlap.
        rivals = {(id(grant.ports), grant.except_web): grant for _, grant in parts(unchecked)}.values()
        checked = chosen(checked, lambda grant: any(_why_lost(grant, other) for other in rivals))
    matcher, remarks = EntryMatcher(unchecked), []
    for pattern, grant in checked:
        for _, other in matcher.matching(example_name(pattern)):
            if message := _why_lost(grant, other):
                remarks.append((grant.rule, message))
                break
    return _as_notes(remarks)


def _why_lost(checked: Grant, unchecked: Grant) -> str:
    """Return how a grant without a check undoes the check of another one for the same name, or ""."""
    ports = checked.ports or ()
    if any(map(unchecked.opens, ports)):
        return f"the server name is not checked: {unchecked.rule.path} opens the same port without a check"
    if checked.check is Check.TLS and any(unchecked.opens((PROTOCOLS["UDP"], port)) for _, port in ports):
        return f"QUIC is not checked: {unchecked.rule.path} opens the same port for UDP"
    return ""


def _stray_stars(stated: Iterable[Statement]) -> list[Problem]:
    """Return a note for each entry with a `**` that means one star only."""
    entries = (
        (pattern, rule)
        for statement in stated
        for pattern, rule in chain(
            ((pattern, grant.rule) for pattern, grant in expanded(statement.grants, irregular_rows)),
            (entry for dns in statement.dns_rules for entry in expanded(dns.names, irregular_rows)),
            expanded(statement.denied_names, irregular_rows),
        )
    )
    message = (
        "`**` means one `*` here, which does not match dots: to match subdomains at any depth, start the "
        "pattern with `**.`"
    )
    rules = dict.fromkeys(rule for pattern, rule in entries if pattern.stray_stars)
    return _as_notes((rule, message) for rule in rules)


def _selecting_nobody(stated: Sequence[Statement], endpoints: Iterable[Endpoint]) -> list[Problem]:
    """Return a note for each of these statements, with the labels that endpoints have instead."""
    known: dict[str, dict[str, str]] = {}  # the values of each label, with the namespace of one endpoint
    for endpoint in endpoints if stated else ():
        for key, values in labels_of(endpoint).items():
            known.setdefault(key, {}).update(dict.fromkeys(values, endpoint.namespace))
    examples = {key: ", ".join(sorted(values)[:5]) for key, values in known.items()}
    notes = []
    for statement in stated:
        key, value = statement.one_label() or ("", "")
        if (key, value) == ("placeholder", "nobody"):  # `init --undo` leaves this policy in an empty folder.
            continue
        found, namespace = known.get(key, {}), statement.namespace
        required = (each.key for each in statement.requirements if each.operator in ("In", "Exists"))
        unknown = next((label for label in required if label not in known), "")
        hint = "no endpoint matches the whole selector"
        if not statement.requirements:
            hint = "to select the host, use the label reserved:host, or add an Endpoint named host"
        elif unknown:
            hint = f"no endpoint has the label {unknown} yet"
        elif value in found and namespace not in (None, found[value]):
            hint = f"the endpoint with {key}: {value} is in the namespace {found[value]}"
        elif found and value not in found:
            hint = f"no endpoint has {key}: {value}; existing values: {examples[key]}"
        where = "" if namespace is None else f" in the namespace {namespace}"
        notes.append(replace(statement.place, message=f"selects no endpoint{where}; {hint}"))
    return notes
