"""The policy decides which names an endpoint may query, and which ports open to the addresses in the answer.

All patterns of all documents are in one `Matcher`, so a name is matched once for all endpoints. The matching
patterns are then reduced to those that count for the endpoint, in three steps:

*group*    Endpoints that the same statements select form a group. Grants are made for each group.
*scope*    A group at one port of one DNS server has its own DNS rules, in Cilium's order of precedence:
           1. A denial of the port for this server denies every name.
           2. Rules that name exactly this port count (all of an EgressPolicy do). If one of them lists names,
              rules for a range of ports or for all ports are ignored, but one for the port alone and without
              names still allows every name.
           3. If no statement selects the group, or default deny is off in all of them, every name is allowed.
*view*     A scope for one endpoint, with a memo of its verdicts.

Packets fill these memos, so they share one limit. When it is reached, all of them are emptied.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar

from dnsproxy._moved import moved_names
from dnsproxy.rules import lint
from dnsproxy.rules.compiled import combine
from dnsproxy.rules.fields import PROTOCOLS
from dnsproxy.rules.matcher import Matcher
from dnsproxy.rules.pattern import Pattern
from dnsproxy.rules.peers import Connections, Rule, SetKind
from dnsproxy.rules.resolvers import Resolvers, denial_at, resolvers_of, rules_at
from dnsproxy.rules.statements import DnsRules, Grant, Statement, covered, holds, labels_of
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import (
        Endpoint,
        EndpointTable,
    )
    from dnsproxy.rules.statements import Labels


__all__ = ["Grant", "Grants", "Policy", "Rule", "Verdict", "View", "build", "load"]  # noqa: F822 - see the last line

MAX_REMEMBERED = 100_000  # verdicts, views and grants: 30 MB, enough for all names of a busy host

Enforcement: TypeAlias = Literal["default", "always", "audit"]
Ids: TypeAlias = tuple[int, ...]  # patterns, by their place in the matcher
Timed: TypeAlias = tuple[Pattern, Grant]  # names, and the access to their addresses until the grant ends
T = TypeVar("T")


@dataclass(eq=False, slots=True)
class Grants:
    """All grants for a name in one group of endpoints. Names that the same rules match share the object.

    `cnames`: a rule asks for the targets of CNAMEs to count as matched, too. `open` belongs to
    opened.py: the addresses of each endpoint that answers may have without waiting.
    """

    grants: tuple[Grant, ...] = ()
    cnames: bool = False
    open: dict[str, set[bytes]] = field(default_factory=dict)
    guarded: bool = field(init=False)  # a grant keeps some addresses closed, even public ones

    def __post_init__(self) -> None:
        self.guarded = any(grant.never for grant in self.grants)


@dataclass(eq=False, slots=True)
class Verdict:
    """The decision about a query for a name, with the rule behind it (if any) and the grants of the name.

    With `audited`, the query is answered although the policy does not allow it.
    """

    allowed: bool
    rule: Rule | None
    reason: str
    grants: Grants
    cnames: bool
    audited: bool = False


class BoundedMemo:
    """One limit for the entries of many dicts. When it is reached, all of them are emptied."""

    def __init__(self, limit: int = MAX_REMEMBERED) -> None:
        self.limit = limit
        self.count = 0
        self._filled: dict[int, dict[Any, Any]] = {}  # by identity

    def put(self, memo: dict[Any, T], key: object, value: T) -> T:
        """Put a value into one of the dicts, and return it."""
        if self.count >= self.limit:
            self._empty()
        if not self.limit:
            return value
        if not memo:
            self._filled[id(memo)] = memo
        memo[key] = value
        self.count += 1
        return value

    def drop(self, memo: dict[Any, Any]) -> None:
        """Empty one of the dicts, and let go of it."""
        self.count -= len(memo)
        self._filled.pop(id(memo), memo).clear()

    def close(self) -> None:
        """Empty all dicts, and keep them empty."""
        self.limit = 0
        self._empty()

    def _empty(self) -> None:
        for filled in self._filled.values():
            filled.clear()
        self._filled.clear()
        self.count = 0


class _Index:
    """Every distinct pattern once, with an id. Under the id are all its DNS rules and grants."""

    def __init__(self, stated: Sequence[Statement]) -> None:
        self.ids: dict[Pattern, int] = {}
        self.dns_rules: list[dict[DnsRules, Rule]] = []
        self.grants: list[dict[Statement, list[Grant]]] = []
        for statement in stated:
            for dns in statement.dns_rules:
                for pattern, rule in dns.names or ():
                    if not pattern.everything:  # `*` is `dns.everything`, which also allows odd bytes
                        self.dns_rules[self._id(pattern)].setdefault(dns, rule)
            for pattern, grant in statement.grants:
                self.grants[self._id(pattern)].setdefault(statement, []).append(grant)
        self.match = Matcher(self.ids).match

    def _id(self, pattern: Pattern) -> int:
        found = self.ids.setdefault(pattern, len(self.dns_rules))
        if found == len(self.dns_rules):
            self.dns_rules.append({})
            self.grants.append({})
        return found


def _common(owners: Mapping[Any, T], chosen: Mapping[Any, Any]) -> list[T]:
    """Return the values of the owners that are chosen, in as many steps as the smaller dict has."""
    if len(owners) <= len(chosen):
        return [value for owner, value in owners.items() if owner in chosen]
    return [owners[owner] for owner in chosen if owner in owners]


class _Group:
    """Endpoints that the same statements select."""

    def __init__(
        self, index: _Index, memo: BoundedMemo, chosen: Sequence[Statement], enforcement: Enforcement
    ) -> None:
        self.statements = dict.fromkeys(chosen)
        self.connections = combine(chosen, enforcement)
        self.restricted, self.audited = self.connections.restricted, self.connections.audited
        self.denials = [part for denial in self.connections.denied for part in denial.parts]
        self.resolvers = resolvers_of(chosen)
        self.empty = Grants()
        self._index = index
        self._memo = memo
        self._made: dict[Ids, Grants] = {}
        self._closed = [denial for denial in self.denials if denial.unconditional]
        ports = sorted({grant.ports is not None for each in chosen for _, grant in each.grants})
        self.kinds: dict[int, tuple[SetKind, ...]] = {
            version: tuple(SetKind(each, version) for each in ports if self.restricted) for version in (4, 6)
        }

    def grants(self, ids: Ids) -> Grants:
        """Return the grants of some patterns; the same rules give the same object."""
        by_pattern = self._index.grants
        found = [
            grant for each in ids for given in _common(by_pattern[each], self.statements) for grant in given
        ]
        if not found:
            return self.empty
        key = tuple(map(id, found))
        return self._made.get(key) or self._memo.put(self._made, key, self._make(found))

    def _make(self, found: list[Grant]) -> Grants:
        kept = tuple(grant for each in found if (grant := self._without_closed(each)) is not None)
        return Grants(kept, any(grant.rule.cnames for grant in kept)) if kept else self.empty

    def _without_closed(self, grant: Grant) -> Grant | None:
        if not self._closed:
            return grant
        if grant.ports is None:  # a set cannot hold all ports but some; the firewall refuses them
            return None if any(each.every_port for each in self._closed) else grant
        closed = [each for denial in self._closed for each in denial.ports]
        ports = frozenset(port for port in grant.ports if not covered(closed, *port))
        return replace(grant, ports=ports) if ports else None


class _Scope:
    """The DNS rules of a group at one port of one DNS server."""

    def __init__(
        self, policy: Policy, group: _Group, protocol: str, port: int, server: bytes | None, local: bool
    ) -> None:
        self._index = policy.index
        self._memo = policy.memo
        self._group = group
        self._made: dict[Ids, Verdict] = {}
        number = PROTOCOLS[protocol]
        self._denial = denial_at(group.denials, number, port, server, local=local)
        self.dns_rules = dict.fromkeys(rules_at(group.statements, number, port, server, local=local))
        self._everything = next((each for each in self.dns_rules if each.everything is not None), None)
        self._allowed = not group.restricted  # a name without a rule
        self._reason = self._reason_without_rule(f"{port}/{protocol}")

    def _reason_without_rule(self, port: str) -> str:
        if not self._group.statements:
            always = ", and enforcement is always" if self._group.restricted else ""
            return f"no policy selects this endpoint{always}"
        if self._allowed:
            return "default deny is off in every policy that selects this endpoint"
        return (
            "no rule allows this name" if self.dns_rules else f"no rule lets this endpoint ask on port {port}"
        )

    def decide(self, name: bytes) -> Verdict:
        """Return the verdict for a name; the same patterns give the same object."""
        ids = self._index.match(name)
        return self._made.get(ids) or self._memo.put(self._made, ids, self._make(ids))

    def _make(self, ids: Ids) -> Verdict:
        grants, audited = self._group.grants(ids), self._group.audited
        if self._denial is not None:
            reason = "egressDeny covers the DNS port"
            return Verdict(False, self._denial.rule, reason, grants, cnames=False, audited=audited)
        rules = [rule for each in ids for rule in _common(self._index.dns_rules[each], self.dns_rules)]
        reason = "a rule allows this name"
        if self._everything is not None and self._everything.everything is not None:
            reason = reason if rules else self._everything.reason
            rules.append(self._everything.everything)
        if rules:
            return Verdict(True, rules[0], reason, grants, any(rule.cnames for rule in rules))
        audited = audited and not self._allowed
        return Verdict(self._allowed, None, self._reason, grants, cnames=False, audited=audited)

    def is_above(self, name: bytes) -> bool:
        """Tell whether a name is above one that a rule allows."""
        plain, starred = self._zones
        return self._denial is None and (names.to_text(name) in plain or bool(starred.match(name)))

    @cached_property
    def _zones(self) -> tuple[set[str], Matcher]:
        """All names above the allowed ones, as text, and the patterns of further ones.

        Made for the first client that validates DNSSEC. A matcher of all names would take a second.
        """
        patterns = (pattern for dns in self.dns_rules for pattern, _ in dns.names or ())
        texts = {text for pattern in patterns for text in pattern.zones()}
        return texts, Matcher(Pattern(text, text) for text in texts if "*" in text)

    def allows_all(self) -> bool:
        """Tell whether every name is allowed."""
        return self._everything is not None or self._allowed

    def may_ask(self, ids: Ids) -> bool:
        """Tell whether a rule allows queries for one of some patterns."""
        return any(_common(self._index.dns_rules[each], self.dns_rules) for each in ids)


class _TimedScope:
    """A scope with grants that end by themselves. They lift no denial."""

    def __init__(self, scope: _Scope, timed: Sequence[Timed], memo: BoundedMemo) -> None:
        self._scope = scope
        self._memo = memo
        self._grants = [grant for _, grant in timed]
        self._match = Matcher(pattern for pattern, _ in timed).match
        self._zones = Matcher(Pattern(text, text) for pattern, _ in timed for text in pattern.zones())
        self._made: dict[tuple[Verdict, Ids], Verdict] = {}

    def decide(self, name: bytes) -> Verdict:
        """Return the verdict for a name, with the grants that match it."""
        verdict, ids = self._scope.decide(name), self._match(name)
        if not ids or (verdict.rule is not None and not verdict.allowed):
            return verdict
        return self._made.get((verdict, ids)) or self._memo.put(
            self._made, (verdict, ids), self._extended(verdict, [self._grants[each] for each in ids])
        )

    def _extended(self, verdict: Verdict, timed: Sequence[Grant]) -> Verdict:
        grants = Grants((*verdict.grants.grants, *timed), cnames=verdict.grants.cnames)
        if verdict.allowed:
            return replace(verdict, grants=grants, cnames=True)
        return Verdict(True, timed[0].rule, "a grant allows this name for a time", grants, cnames=True)

    def is_above(self, name: bytes) -> bool:
        """Tell whether a name is above one that a rule or a grant allows."""
        return self._scope.is_above(name) or bool(self._zones.match(name))


class View:
    """The policy for one endpoint at one port of one DNS server."""

    __slots__ = ("_memo", "_scope", "endpoint", "verdicts")

    def __init__(self, endpoint: Endpoint, scope: _Scope | _TimedScope, memo: BoundedMemo) -> None:
        self.endpoint = endpoint
        self.verdicts: dict[bytes, Verdict] = {}  # a memo, which may be emptied at any time
        self._scope = scope
        self._memo = memo

    def verdict(self, name: bytes) -> Verdict:
        """Return the verdict for a query for a wire name."""
        found = self.verdicts.get(name)
        return found or self._memo.put(self.verdicts, name, self._scope.decide(name))

    def is_above(self, name: bytes) -> bool:
        """Tell whether a wire name is above an allowed one, so that DNSSEC needs its keys."""
        return self._scope.is_above(name)

    def grants(self, name: bytes) -> Grants:
        """Return the grants for a wire name, also if queries for it are denied."""
        found = self.verdicts.get(name)  # not memorised: a walk over all names would drive out those in use
        return (found or self._scope.decide(name)).grants


class Policy:
    """All statements for all endpoints. Only its memos change, and the endpoints and grants of run time.

    `timed` are the grants that end by themselves: another object after each change, and in each policy.
    """

    def __init__(
        self, stated: Sequence[Statement], endpoints: EndpointTable, enforcement: Enforcement
    ) -> None:
        self.statements = tuple(stated)
        self.index = _Index(stated)
        self.memo = BoundedMemo()
        self.enforcement = enforcement
        self.notes: list[Problem] = []
        self.selectors = frozenset(pattern.text for each in stated for pattern, _ in each.grants)
        self.sets = frozenset(name for each in stated for _, grant in each.grants for name in grant.sets)
        self.timed: Mapping[str | None, tuple[Timed, ...]] = {}
        self._views: dict[tuple[Any, ...], View] = {}
        self._scopes: dict[tuple[Any, ...], _Scope] = {}
        self._host = endpoints.host
        self._stated: dict[tuple[str, str] | None, dict[int, Statement]] = {}  # by label, then by place
        for at, statement in enumerate(stated):
            self._stated.setdefault(statement.one_label(), {})[at] = statement
        self._restrictions: dict[Statement, Statement] = {}
        self._by_statements: dict[tuple[Statement, ...], _Group] = {}
        self._groups: dict[Endpoint, _Group] = {}
        for endpoint in endpoints.endpoints:
            self._group(endpoint)

    def _group(self, endpoint: Endpoint) -> _Group:
        """Return the group of an endpoint, also of one that came after the documents were read."""
        if endpoint not in self._groups:
            chosen = self._chosen(endpoint)
            if chosen not in self._by_statements:
                self._by_statements[chosen] = _Group(self.index, self.memo, chosen, self.enforcement)
            self._groups[endpoint] = self._by_statements[chosen]
        return self._groups[endpoint]

    def _chosen(self, endpoint: Endpoint) -> tuple[Statement, ...]:
        """Return the statements that select an endpoint, in document order."""
        labels = own = labels_of(endpoint)
        if endpoint.inherited:
            labels = labels_of(replace(endpoint, labels={**endpoint.inherited, **endpoint.labels}))
        possible = dict(self._stated.get(None, {}))
        for key, values in labels.items():
            for value in values:
                possible.update(self._stated.get((key, value), {}))
        found = (possible[at] for at in sorted(possible))
        if endpoint.inherited:
            return tuple(self._despite_image(found, endpoint, own, labels))
        return tuple(each for each in found if each.selects(endpoint, labels, self._host))

    def _despite_image(
        self, candidates: Iterable[Statement], endpoint: Endpoint, own: Labels, whole: Labels
    ) -> Iterator[Statement]:
        """Yield what selects an endpoint. A statement whose match depends on the image only restricts."""
        for statement in candidates:
            doubtful = [term for term in statement.requirements if holds(term, own) != holds(term, whole)]
            certain = tuple(term for term in statement.requirements if term not in doubtful)
            if not replace(statement, requirements=certain).selects(endpoint, own, self._host):
                continue
            if not doubtful:
                yield statement
            elif statement.refuses:
                yield self._restrictions.setdefault(statement, statement.restriction())

    def caveats(self, endpoints: Iterable[Endpoint], *, gaps: bool) -> Iterator[str]:
        """Yield the gaps, or the other caveats, of the endpoints that have a policy."""
        for endpoint in endpoints:
            if (caveat := endpoint.caveat) is None or caveat.gap != gaps:
                continue
            selecting = self.selecting(endpoint)
            # A policy for all containers does not mean those in the host's network, such as our own.
            if caveat.shared and not any(statement.requirements for statement in selecting):
                continue
            if selecting or self.restricts(endpoint):
                yield f"{endpoint.key} {caveat.problem}; {caveat.fix}"

    def forget(self, endpoint: Endpoint) -> None:
        """Forget an endpoint that was removed."""
        if self._groups.pop(endpoint, None) is not None:
            for key in [key for key in self._views if key[0] is endpoint]:
                self.memo.drop(self._views.pop(key).verdicts)

    def view(
        self,
        endpoint: Endpoint,
        protocol: str = "UDP",
        port: int = DNS_PORT,
        server: bytes | None = None,
        *,
        local: bool = False,
    ) -> View:
        """Return the policy for `endpoint`. `server` None is this proxy; `local`: it is on this host."""
        key = (endpoint, protocol, port, server, local)
        if (view := self._views.get(key)) is None:
            scope, timed = self._scope(self._group(endpoint), *key[1:]), self._timed_for(endpoint)
            view = View(endpoint, _TimedScope(scope, timed, self.memo) if timed else scope, self.memo)
            self.memo.put(self._views, key, view)
        return view

    def grant(self, timed: Mapping[str | None, tuple[Timed, ...]]) -> None:
        """Replace the grants that end by themselves: by the key of an endpoint, None for all endpoints."""
        if timed == self.timed:
            return
        before = {key: self._timed_for(key[0]) for key in self._views}
        self.timed = timed
        for key in [key for key, known in before.items() if self._timed_for(key[0]) != known]:
            del self._views[key]

    def _timed_for(self, endpoint: Endpoint) -> tuple[Timed, ...]:
        return self.timed.get(None, ()) + self.timed.get(endpoint.key, ())

    def _scope(
        self, group: _Group, protocol: str, port: int, server: bytes | None, local: bool = False
    ) -> _Scope:
        key = (group, protocol, port, server, local)
        if (scope := self._scopes.get(key)) is None:
            scope = self.memo.put(self._scopes, key, _Scope(self, *key))
        return scope

    def exact_names(self, endpoint: Endpoint) -> list[bytes]:
        """Return the names without a star that an endpoint may query and connect to, sorted."""
        statements, view = self._group(endpoint).statements, self.view(endpoint)
        patterns = {pattern for each in statements for pattern, _ in each.grants if "*" not in pattern.text}
        found = (names.from_text(pattern.text) for pattern in patterns)
        return sorted(name for name in found if view.verdict(name).allowed)

    def retire(self) -> None:
        """Empty all memos, after another policy has replaced this one.

        Views and memos refer to each other. Without these cycles, Python frees the policy with its last user;
        app.py keeps the garbage collector away from old objects.
        """
        self.memo.close()

    def selecting(self, endpoint: Endpoint) -> Iterable[Statement]:
        """Return the statements that select an endpoint, in document order."""
        return self._group(endpoint).statements

    @property
    def audits(self) -> bool:
        """Whether an endpoint is in audit mode."""
        return self.enforcement == "audit" or any(group.audited for group in self._groups.values())

    def restricts(self, endpoint: Endpoint) -> bool:
        """Tell whether an endpoint may connect only where a rule allows it (default deny)."""
        return self._group(endpoint).restricted

    def connections(self, endpoint: Endpoint) -> Connections:
        """Return the connections that an endpoint may make or not, whatever names it knows."""
        return self._group(endpoint).connections

    def resolvers(self, endpoint: Endpoint) -> Resolvers:
        """Return the DNS servers that the policies of an endpoint name."""
        return self._group(endpoint).resolvers

    def kinds(self, endpoint: Endpoint) -> tuple[SetKind, ...]:
        """Return the kinds of sets that names can fill for an endpoint, and that its packets can need."""
        kinds = self._kinds(endpoint)
        return tuple(chain.from_iterable(map(kinds.__getitem__, endpoint.versions)))

    def _kinds(self, endpoint: Endpoint) -> Mapping[int, tuple[SetKind, ...]]:
        group, timed = self._group(endpoint), self._timed_for(endpoint)
        if not (timed and group.restricted):
            return group.kinds
        more = sorted({(grant.ports is not None, grant.until) for _, grant in timed})
        return {
            version: (*kinds, *(SetKind(ports, version, until) for ports, until in more))
            for version, kinds in group.kinds.items()
        }

    def may_ask(self, endpoint: Endpoint, name: bytes) -> bool:
        """Tell whether a DNS rule of an endpoint covers a wire name, or the endpoint needs none."""
        scope = self._scope(self._group(endpoint), "UDP", DNS_PORT, None)
        return scope.allows_all() or scope.may_ask(self.index.match(name))

    def sets_only(self, *, inside: bool, host: bool) -> list[Problem]:
        """Return notes on rules that sets cannot enforce, for endpoints that our firewall does not see."""
        unseen = [endpoint for endpoint in self._groups if not (host if endpoint is self._host else inside)]
        return lint.beyond_sets(self, unseen)

    def lint(self, stated: Sequence[Statement]) -> list[Problem]:
        """Return notes on statements that have no effect, or a surprising one."""
        return lint.review(self, stated, list(self._groups))


__getattr__ = moved_names(__name__, "rules.loading", "build", "endpoint_of", "load")
