"""What an answer teaches for its client's endpoint: addresses, CNAME targets, and the zones above these."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.cache.aliases import Alias, Aliases, zones_above
from dnsproxy.proxy import dnames
from dnsproxy.proxy.links import ROUNDING, Links, without_service_labels
from dnsproxy.proxy.queries import fills_shared_sets
from dnsproxy.wire import message
from dnsproxy.wire.message import NOERROR, NXDOMAIN, WITH_TARGETS

if TYPE_CHECKING:
    from dnsproxy.firewall.elements import Element
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.proxy.queries import Answer, Query
    from dnsproxy.rules.policy import View


class Learner:
    """Teaches the plan, and keeps the aliases, each for `alias_ttl` seconds at least."""

    def __init__(self, plan: Plan, alias_ttl: int) -> None:
        self.links = Links(plan, alias_ttl)
        self.aliases = self.links.aliases
        self.zones = Aliases()  # whose keys may be asked for
        self._plan = plan
        self._alias_ttl = alias_ttl

    def learn(self, query: Query, answer: Answer, now: float) -> tuple[Element, ...]:
        """Teach the plan an answer. Return its elements, or none if the kernel has them all."""
        view, verdict, ttl = query.client.view, query.verdict, answer.ttl or 0
        assert view is not None
        if not query.route.opens_addresses:
            return ()
        if query.server and not query.route.covers(verdict):
            return ()  # Audit mode has kept a server that may not fill shared sets.
        key, cnames = view.endpoint.key, answer.cnames
        servers = self._plan.caches.servers.get(key)
        if servers is not None and query.client.server:
            servers.note_role(query.client.server, is_general=query.route.follows_default)
        if servers is not None and servers.only != query.client.server:
            for name in _answered_names(query, answer):
                servers.note(name, query.client.server, by_client=query.is_from_client)
        if cnames and message.dnssec_ok(query.wire, query.end):  # the client may validate DNSSEC
            expiry = now + max(answer.chain_ttl, self._alias_ttl)
            for zone in zones_above(cnames):
                self.zones.add(Alias(key, zone, expiry, query.owner))
        elements: tuple[Element, ...] = ()
        if answer.addresses:
            if cnames and query.server and not query.client.trusted:
                cnames = tuple(target for target in cnames if not fills_shared_sets(view.verdict(target)))
            elements = self._plan.observe(
                view, verdict.grants, query.owner, answer.addresses, ttl, now, cnames
            )
        if answer.cnames or self.aliases.find(key, query.name, now) is not None:
            elements += self.links.learn_chain(view, query, answer, now)
        self._learn_dnames(query, answer, now)
        if query.wire[query.end - 3] in WITH_TARGETS:
            elements += self._learn_targets(view, query, answer, now)
        return elements

    def _learn_dnames(self, query: Query, answer: Answer, now: float) -> None:
        may_have_dname = answer.cnames or answer.wire[3] & 15 == NXDOMAIN
        if may_have_dname and self._plan.force.dns.follows_dnames and query.route.counts_for == "all":
            dnames.learn(self.aliases, query, answer, now + ROUNDING, now + self._alias_ttl)

    def _learn_targets(self, view: View, query: Query, answer: Answer, now: float) -> tuple[Element, ...]:
        """Teach the plan the additional addresses of targets, as if the client had asked for these names."""
        elements: tuple[Element, ...] = ()
        additional = target_addresses(query, answer)
        for target, ttls in additional.items():
            verdict = view.verdict(target)
            if verdict.allowed and query.route.covers(verdict):
                elements += self._plan.observe(
                    view, verdict.grants, target, tuple(ttls), max(ttls.values()), now
                )
        return elements + self.links.learn_services(view, query, answer, additional, now)

    def forget(self, endpoint: str) -> None:
        """Drop the aliases and zones of an endpoint that was removed."""
        self.aliases.forget(endpoint)
        self.links.last_answers.forget(endpoint)
        self.zones.forget(endpoint)

    def age(self, seconds: float, now: float) -> None:
        """Make all that was learned older."""
        self.aliases.age(seconds)
        self.links.last_answers.age(seconds)
        self.zones.age(seconds)
        for lookups in self._plan.caches.endpoints.values():
            lookups.age(seconds, now)


def _answered_names(query: Query, answer: Answer) -> list[bytes]:
    """Return the names that can get addresses through an answer, at once or later by a link."""
    found = []
    if answer.addresses or answer.cnames:
        found += [query.name, *answer.cnames]
    if query.wire[query.end - 3] in WITH_TARGETS:
        found += target_addresses(query, answer)
        if message.service_targets(answer.wire, query.end):
            found.append(without_service_labels(query.owner))
    return found


def target_addresses(query: Query, answer: Answer) -> dict[bytes, dict[bytes, int]]:
    """Return the addresses that an answer adds for the targets of its records, with their TTLs."""
    wire, end = answer.wire, query.end
    has_additional = wire[11] > (end < len(query.wire))  # records beside OPT
    if has_additional and wire[3] & 15 == NOERROR and message.qtype(query.wire, end) in WITH_TARGETS:
        return message.target_addresses(wire, end)
    return {}
