"""Finds the DNS rules and grants of some statements by name, whether a policy or a list has them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias, TypeVar

from dnsproxy.rules.listed import ListEntry, grouped
from dnsproxy.rules.matcher import Matcher

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.listed import Listed
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.statements import DnsRules, Statement


class PatternMatch(NamedTuple):
    """A pattern that matches a name. Names with equal matches get the same verdict."""

    text: str  # in its canonical form
    excepting: tuple[Listed, ...] = ()  # Their entries except the name, so these lists do not count.


PatternMatches: TypeAlias = tuple[PatternMatch, ...]
K = TypeVar("K", "DnsRules", "Statement")
V = TypeVar("V")


class NameIndex:
    """Every distinct pattern once. Under its canonical text are all its DNS rules and grants.

    Only the patterns that are written in a policy are stored here. Those of a list stay in its table.
    """

    def __init__(self, stated: Sequence[Statement]) -> None:
        self.ids: dict[Pattern, int] = {}  # of the written patterns, in the order of the documents
        self._dns_rules: dict[str, dict[DnsRules, Rule]] = {}
        self._grants: dict[str, dict[Statement, list[Grant]]] = {}
        self.lists: dict[Listed, int] = {}  # each with the number of written patterns before it
        self._listed_dns_rules: list[tuple[DnsRules, ListEntry[Rule]]] = []
        self._listed_grants: list[tuple[Statement, ListEntry[Grant]]] = []
        self._order: dict[DnsRules | Statement, int] = {}
        for place, statement in enumerate(stated):
            self._order[statement] = place
            for dns in statement.dns_rules:
                self._order[dns] = place
                self._add_dns_rules(dns)
            self._add_grants(statement)
        self._texts = [pattern.text for pattern in self.ids]
        self._match_written = Matcher(self.ids).match

    def _add_dns_rules(self, dns: DnsRules) -> None:
        for part in grouped(dns.names):
            if isinstance(part, ListEntry):
                self.lists.setdefault(part.listed, len(self.ids))
                self._listed_dns_rules.append((dns, part))
                continue
            pattern, rule = part
            if not pattern.everything:  # `*` is `dns.everything`, which also allows odd bytes.
                self.ids.setdefault(pattern, len(self.ids))
                self._dns_rules.setdefault(pattern.text, {}).setdefault(dns, rule)

    def _add_grants(self, statement: Statement) -> None:
        for part in grouped(statement.grants):
            if isinstance(part, ListEntry):
                self.lists.setdefault(part.listed, len(self.ids))
                self._listed_grants.append((statement, part))
                continue
            pattern, grant = part
            self.ids.setdefault(pattern, len(self.ids))
            self._grants.setdefault(pattern.text, {}).setdefault(statement, []).append(grant)

    def match(self, name: bytes) -> PatternMatches:
        """Return the patterns that match a wire name, in the order in which the documents first have them."""
        ids = self._match_written(name)
        if not self.lists:
            return tuple([PatternMatch(self._texts[number]) for number in ids])
        # Put the matches of each list between the written patterns, where the list's entry stands.
        texts, waiting = [], list(ids)
        for listed, written_before in self.lists.items():
            while waiting and waiting[0] < written_before:
                texts.append(self._texts[waiting.pop(0)])
            texts += (listed.pattern(number).text for number in listed.matching(name))
        texts += map(self._texts.__getitem__, waiting)
        # Another entry may have the same pattern as a list whose `except` has this name. The text alone would
        # then find the rules of that list too.
        excepting = tuple([listed for listed in self.lists if listed.excepted and listed.excepts(name)])
        return tuple([PatternMatch(text, excepting) for text in dict.fromkeys(texts)])

    def written_matches(self, name: bytes) -> list[str]:
        """Return the texts of the patterns that match a wire name, without those of lists."""
        return [self._texts[number] for number in self._match_written(name)]

    def has(self, pattern: Pattern) -> bool:
        """Tell whether this very pattern is here."""
        if pattern in self.ids:
            return True
        return any(any(map(listed.is_in_effect, listed.with_text(pattern.text))) for listed in self.lists)

    def dns_rules(self, match: PatternMatch) -> dict[DnsRules, Rule]:
        """Return the first entry with a pattern in each list of DNS rules. Do not change the result."""
        found = self._dns_rules.get(match.text, {})
        for dns, entry in self._listed_dns_rules:
            if entry.listed in match.excepting:
                continue
            for number in entry.listed.with_text(match.text)[:1]:
                (rule,) = entry.values(number)
                if dns not in found or _place(rule) < _place(found[dns]):
                    found = self._in_order(found | {dns: rule})
        return found

    def grants(self, match: PatternMatch) -> dict[Statement, list[Grant]]:
        """Return the grants of a pattern in each statement. Do not change the result."""
        found = self._grants.get(match.text, {})
        for statement, entry in self._listed_grants:
            if entry.listed in match.excepting:
                continue
            grants = [grant for _, grant in entry.pairs(entry.listed.with_text(match.text))]
            if grants:
                in_order = sorted(found.get(statement, []) + grants, key=lambda grant: _place(grant.rule))
                found = self._in_order(found | {statement: in_order})
        return found

    def _in_order(self, by_owner: dict[K, V]) -> dict[K, V]:
        """Return a dict in the order of the documents, since the first entry is the one that `why` names."""
        return dict(sorted(by_owner.items(), key=lambda item: self._order[item[0]]))


def _place(rule: Rule) -> tuple[str, int]:
    """Return the place of an entry in an EgressPolicy, where `allow` counts before `resolve`."""
    key, _, index = rule.path.removesuffix("]").partition("[")
    return key, int(index)
