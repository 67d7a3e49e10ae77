"""The list of *flaws*: a policy is well-formed, but cannot do here what it says.

    deny: [ads.txt]                    matches nothing                  sources/documents/unmatched.py
    a name with 60,000 ports           does not fit into the kernel     firewall/capacity.py
    example.com:443/TLS beside `set`   a set cannot express it          set_limits.py
    clients: [this host's address]     does not select this host        host_addresses.py
    endpointSelector: {}               the same, with no other client
    clients: [the upstream server]     sends its queries back to it     upstream_loops.py

A flaw can come without an edit, as with a release that looks for it, or a start with other settings. To
refuse the policies then would leave their clients free, or without DNS. So one rule holds for all flaws:
**`check` and `status` fail for each, and every way in refuses an edit that adds one** (mistakes.py).

To tell an added flaw from a moved one, each has an *identity* without its file and line. An edit adds a flaw
if it leaves more of one identity than it has found. A further check is one more entry of `_CHECKS`.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from pathlib import PurePath
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.firewall import capacity
from dnsproxy.rules import containers
from dnsproxy.rules.selection import Selection
from dnsproxy.sources import host_addresses, set_limits, upstream_loops
from dnsproxy.sources.documents import unmatched
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterator, Sequence

    from dnsproxy.config import Config
    from dnsproxy.errors import Problem
    from dnsproxy.sources.files import Beside, Loaded
    from dnsproxy.sources.shared_denials import SetsByKey

_FOR_HOST: Final = (
    "an empty selector does not select this host, and there is no other client: write "
    '`endpointSelector: {matchLabels: {"reserved:host": ""}}` in the namespace default, or delete the policy'
)


@dataclass(frozen=True)
class Site:
    """All beside the documents that decides whether they have a flaw."""

    config: Config
    host_addresses: Collection[bytes]
    upstreams: Collection[bytes]  # the packed addresses of the upstream servers
    # Without a running daemon, the other sources are not known.
    beside_others: Beside = field(default=lambda alone: alone)
    # The keys of the endpoints whose sets `ep.*` a rule in the kernel is known to use.
    read_by_rules: Container[str] = ()
    # The named sets by which the rules in the kernel are known to admit some endpoints.
    admitted_by: SetsByKey = field(default_factory=dict)
    # A socket unit of any name has given the daemon its sockets, so `listen` does not tell who reaches it.
    has_socket_unit: bool = False
    # A program that supplies the policies can also add endpoints at any time.
    awaits_endpoints: bool = False


class Flaw(NamedTuple):
    """A flaw, with the `code` of its finding. The first word of its identity is its kind."""

    problem: Problem
    identity: tuple[str, ...]
    code: str = unmatched.NO_TARGET
    subject: str = ""  # what it is about, if that is not the file of its problem
    # A dormant flaw is not reported. It shows when its policy loses the last endpoint, and is not new then.
    # Otherwise it would hold up the deletion of that endpoint.
    is_dormant: bool = False
    leaves_open: bool = False  # A client can reach what the policy was meant to forbid.
    grants: Sequence[int] = ()  # the numbers of the timed grants without which there would be no flaw


@dataclass
class _Case:
    """Documents that are examined."""

    site: Site | None
    loaded: Loaded
    # To find the size of large rules takes long. These are the same on both sides of an edit.
    unchanged: Container[Selection] = ()
    is_in_force: bool = False

    @cached_property
    def with_others(self) -> Loaded:
        """The documents together with the other sources, which takes as long as compiling them."""
        return self.site.beside_others(self.loaded) if self.site else self.loaded


def of(site: Site | None, loaded: Loaded, *, is_in_force: bool = False) -> list[Flaw]:
    """Return the flaws of some documents. Without a `site`, they are those that hold for any settings."""
    return [flaw for flaw in _find(_Case(site, loaded, is_in_force=is_in_force)) if not flaw.is_dormant]


def added(site: Site, before: Loaded, after: Loaded, former_site: Site | None = None) -> list[Problem]:
    """Return the flaws that an edit adds. It has a `former_site` if it also changes the settings."""
    former = _selections(before)
    unchanged = {
        selection
        for selection, key in _selections(after).items()
        if selection in former and bool(key) == bool(former[selection])
    }
    present = [flaw for flaw in _find(_Case(site, after, unchanged)) if not flaw.is_dormant]
    known = _find(_Case(former_site or site, before, unchanged)) if present else []
    surplus = Counter(flaw.identity for flaw in present)
    surplus.subtract(flaw.identity for flaw in known)
    new = [flaw for flaw in present if surplus[flaw.identity] > 0]

    # If several files have the same flaw, those that had it before are not to blame.
    known_places = {(flaw.identity, flaw.problem.file) for flaw in known}
    blamed = [flaw for flaw in new if (flaw.identity, flaw.problem.file) not in known_places] or new
    return list(dict.fromkeys(flaw.problem for flaw in blamed))


def _find(case: _Case) -> list[Flaw]:
    return list(chain.from_iterable(check(case) for check in _CHECKS))


def _matching_nothing(case: _Case) -> Iterator[Flaw]:
    policy = case.loaded.policy
    for problem in unmatched.errors(policy.statements, policy.notes):
        code = unmatched.NO_CLIENT if problem.code == unmatched.NO_CLIENT else unmatched.NO_TARGET
        # A client is the same whether it stands under `clients` or `addresses`, but an entry is not.
        key = "" if code == unmatched.NO_CLIENT else re.sub(r"\[\d+\]", "", problem.path)
        leaves_open = problem.code in (unmatched.NO_CLIENT, unmatched.LOST_DENIAL)
        yield Flaw(problem, ("matches nothing", key, problem.message), code, leaves_open=leaves_open)


def _too_large(case: _Case) -> Iterator[Flaw]:
    has_firewall = case.site is None or case.site.config.firewall.governs
    # The running firewall reports the rules that it cannot load, so `status` need not compile them again.
    counts_rules = has_firewall and not case.is_in_force
    for selection, key in _selections(case.loaded, with_unused=not case.is_in_force).items():
        if selection in case.unchanged:
            continue
        for excess, problem in capacity.excesses(selection, key, firewall=counts_rules):
            # A policy that is too large does harm only when it gets an endpoint, so that adds a flaw too.
            yield Flaw(problem, ("too large", excess, "unused"), is_dormant=key is not None)
            if key is not None:
                yield Flaw(problem, ("too large", excess, "in use"))


def _selections(loaded: Loaded, *, with_unused: bool = True) -> dict[Selection, str | None]:
    """Return each combination of policies with the key of one of its endpoints, or None if it has none."""
    policy = loaded.policy
    selections: dict[Selection, str | None] = {
        policy.selection(endpoint): endpoint.key for endpoint in loaded.endpoints.endpoints
    }
    if with_unused:
        in_use = set(chain.from_iterable(selection.statements for selection in selections))
        unused = (statement for statement in policy.statements if statement not in in_use)
        selections |= {Selection.of((statement,), policy.enforcement): None for statement in unused}
    return selections


def _beyond_sets(case: _Case) -> Iterator[Flaw]:
    if case.site is None:
        return
    # The endpoints of the other sources can fill a named set too.
    loaded = case.with_others if case.loaded.policy.sets else case.loaded
    site, table, policy = case.site, loaded.endpoints, loaded.policy
    errors = set_limits.unenforced(
        site.config, table, policy, read_by_rules=site.read_by_rules, admitted_by=site.admitted_by
    )
    grants = {}
    if errors and policy.timed:
        grants = set_limits.grants_to_revoke(site.config, table, policy, site.admitted_by)
    for rule, problem in errors.items():
        # The message names another entry, which may change while the flaw stays.
        # A list stands for its lines, so that its next version is not refused for a flaw that it has already.
        entry = PurePath(rule.file).name if rule.is_listed else rule.text
        yield Flaw(problem, ("beyond the sets", entry), leaves_open=True, grants=grants.get(rule, ()))


def _host_by_address(case: _Case) -> Iterator[Flaw]:
    if case.site is None:
        return
    site, statements = case.site, case.loaded.policy.statements
    errors = host_addresses.errors(
        site.config, statements, site.host_addresses, has_socket_unit=site.has_socket_unit
    )
    for problem in errors:
        yield Flaw(problem, ("host by address", problem.message), unmatched.NO_CLIENT, leaves_open=True)


def _host_by_empty_selector(case: _Case) -> Iterator[Flaw]:
    if (
        case.site is None
        or case.site.awaits_endpoints
        or not host_addresses.serves_only_host(case.site.config)
    ):
        return
    of_host = case.loaded.policy.selecting(case.loaded.endpoints.host)
    for statement in case.loaded.policy.statements:
        if statement.requirements or statement.clients or statement.namespace == containers.SOURCE:
            continue
        has_clients = any(endpoint.declared for endpoint in case.with_others.endpoints.endpoints)
        yield Flaw(
            replace(statement.place, message=_FOR_HOST),
            ("empty selector", statement.title),
            unmatched.NO_CLIENT,
            is_dormant=has_clients or statement in of_host,
        )


def _upstream_loops(case: _Case) -> Iterator[Flaw]:
    if case.site is None:
        return
    config = case.site.config
    if at_risk := upstream_loops.servers_at_risk(config, case.site.upstreams):
        table, policy = case.with_others.endpoints, case.with_others.policy
        for server, problem in upstream_loops.errors(config, table, policy, at_risk).items():
            yield Flaw(problem, ("upstream loop", to_text(server)), "upstream-restricted", to_text(server))


_CHECKS: Final[tuple[Callable[[_Case], Iterator[Flaw]], ...]] = (
    _matching_nothing,
    _too_large,
    _beyond_sets,
    _host_by_address,
    _host_by_empty_selector,
    _upstream_loops,
)
