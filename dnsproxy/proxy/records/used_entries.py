"""Finds the entries of policies that lookups and connections have used (docs/design/unused.md)."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.links import SERVICE
from dnsproxy.rules.allowing import entry_key, policy_key

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from dnsproxy.cache.aliases import Aliases
    from dnsproxy.proxy.queries import Query
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.name_index import NameIndex, PatternMatch
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy

RECENT_NAMES: Final = 100_000  # of all endpoints, which are not matched again for a while


class UsedEntries:
    """Collects the used entries until `take` fetches them. Every entry that matches a name counts."""

    def __init__(self, policy: Policy, aliases: Aliases, workload_of: Callable[[str], str]) -> None:
        self._policy = policy
        self._aliases = aliases
        self._workload_of = workload_of
        self._used_at: dict[tuple[str, str], float] = {}
        self._recent: dict[Endpoint, set[bytes]] = {}
        self._recent_count = 0

    def enforce(self, policy: Policy) -> None:
        """Match names against another policy from now on."""
        if policy is not self._policy:
            self._policy = policy
            self.forget_recent()

    def forget(self, endpoint: Endpoint) -> None:
        """Drop the recent names of an endpoint that has gone."""
        self._recent_count -= len(self._recent.pop(endpoint, ()))

    def forget_recent(self) -> None:
        """Let the next lookup of each name count again."""
        self._recent = {}
        self._recent_count = 0

    def has_asked(self, endpoint: Endpoint, name: bytes) -> bool:
        """Tell whether a name is among the recent ones that the endpoint itself has asked for."""
        return name in self._recent.get(endpoint, ())

    def note_lookup(self, query: Query, name: bytes, now: float) -> None:
        """Note the name of a client's query, or one that its answer leads to."""
        view = query.client.view
        assert view is not None
        endpoint = view.endpoint
        recent = self._recent.get(endpoint)
        if (recent is not None and name in recent) or not query.is_from_client:
            return
        if recent is None:  # Any name uses a rule for `*`, so the endpoint's first one is enough.
            recent = self._recent[endpoint] = set()
            self._note_catch_alls(endpoint, now)
        recent.add(name)
        self._recent_count += 1
        if self._recent_count >= RECENT_NAMES:
            self.forget_recent()
        self._note_name(endpoint, name, now)
        # A resolver asks for the target of an alias alone, while the program uses the first name.
        for owner in self._aliases.owners(endpoint.key, (name,), now):
            self._note_name(endpoint, owner.removeprefix(SERVICE), now)

    def note_connection(self, endpoint: Endpoint, names: Collection[bytes], at: float) -> None:
        """Note a connection to an address that is kept for these names."""
        self._note_catch_alls(endpoint, at)
        for index in self._policy.selection(endpoint).indexes:
            patterns = set(chain.from_iterable(map(index.match, names)))
            self._note_patterns(endpoint, index, patterns, at)

    def take(self) -> dict[tuple[str, str], float]:
        """Return the times of use since the last call, by the keys of policy and entry."""
        taken, self._used_at = self._used_at, {}
        return taken

    def _note_catch_alls(self, endpoint: Endpoint, at: float) -> None:
        """Note the DNS rules for `*`, which are in no index."""
        for statement in self._policy.selecting(endpoint):
            for dns in statement.dns_rules:
                if dns.names and dns.everything is not None:
                    self._note(endpoint, dns.everything, at)

    def _note_name(self, endpoint: Endpoint, name: bytes, at: float) -> None:
        for index in self._policy.selection(endpoint).indexes:
            self._note_patterns(endpoint, index, index.match(name), at)

    def _note_patterns(
        self, endpoint: Endpoint, index: NameIndex, patterns: Iterable[PatternMatch], at: float
    ) -> None:
        for pattern in patterns:
            for rule in index.dns_rules(pattern).values():
                self._note(endpoint, rule, at)
            for grant in chain.from_iterable(index.grants(pattern).values()):
                self._note(endpoint, grant.rule, at)

    def _note(self, endpoint: Endpoint, rule: Rule, at: float) -> None:
        key = policy_key(rule, endpoint, self._workload_of), entry_key(rule)
        self._used_at[key] = max(at, self._used_at.get(key, at))
