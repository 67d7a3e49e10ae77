"""Decides which policies are watched, so that an entry without a recorded use may be called unused.

An entry that is wrongly called unused gets deleted, and a program breaks. So a policy counts as *watched*
only while we would see each use of its entries, by each endpoint that it selects. An endpoint is of one of
three kinds:

    filtered     Our firewall restricts it, and notes each of its connections.
    unfiltered   Only the user's rules can restrict it. They note nothing, so its connections are known only
                 from scans of conntrack. It is watched while those rules are found to restrict it.
    unobserved   It can use an entry without our knowledge, whatever the firewall does.

For example, a policy selects a laptop behind our firewall, and this host, which has the user's own rules. It
is watched until the user flushes those rules. From then on, the use of all its entries is unknown, although
we still see the laptop.

use_watcher.py gathers the facts, and runs the stopwatch of each watched policy. Nothing here does I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from dnsproxy.rules.allowing import allowing_lists, name_entries, policy_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from dnsproxy.observe.list_ages import ListAges
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.listed import Listed
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement


@dataclass(slots=True)
class WatchedPolicy:
    """A policy that allows names, with the endpoints that it selects."""

    statements: set[Statement] = field(default_factory=set)
    lists: dict[Listed, ListAges] = field(default_factory=dict)  # its list files, with the age of each line
    endpoints: dict[str, Endpoint] = field(default_factory=dict)
    unfiltered: set[str] = field(default_factory=set)  # the endpoints that only the user's rules can restrict
    unobserved: str | None = None  # why one of its endpoints can use it without our knowledge

    def add_statement(self, statement: Statement, ages_by_path: Mapping[str, ListAges]) -> None:
        """Note a statement of the policy, with the list files that it names."""
        if statement in self.statements:  # Finding the lists takes a look at each entry.
            return
        self.statements.add(statement)
        for listed in allowing_lists(statement).values():
            self.lists[listed] = ages_by_path[listed.path]

    def add_endpoint(self, endpoint: Endpoint, *, is_filtered: bool, unobserved: str | None) -> None:
        """Note an endpoint that the policy selects. One reason for being unobserved is enough."""
        self.endpoints[endpoint.key] = endpoint
        self.unobserved = self.unobserved or unobserved
        if not is_filtered:
            self.unfiltered.add(endpoint.key)


def statements_to_watch(
    policy: Policy, endpoint: Endpoint, workload_of: Callable[[str], str]
) -> Iterator[tuple[str, Statement]]:
    """Yield the statements that allow names to an endpoint, each after the key of its policy's record."""
    counts_for_another = endpoint.caveat is not None and endpoint.caveat.shared
    for statement in policy.selecting(endpoint):
        if counts_for_another and not statement.requirements:
            continue  # A policy for all containers does not mean those in the host's network.
        if not (statement.dns_rules or statement.grants):
            continue  # A machine that was never seen has such a mere restriction for each link.
        first_entry = next(name_entries(statement), None)
        if first_entry is not None:
            yield policy_key(first_entry, endpoint, workload_of), statement


def why_unobserved(policy: Policy, endpoint: Endpoint) -> str | None:
    """Return why an endpoint can use the entries of its policies without our knowledge, or None."""
    if endpoint.source == "kubernetes":
        return "this agent does not see the pods of other nodes"
    if endpoint.caveat is not None and endpoint.caveat.asks_as_host:
        return f"the lookups of {endpoint.key} count for the host"
    if not policy.restricts(endpoint) or (endpoint.caveat is not None and endpoint.caveat.gap):
        return f"dnsproxy's firewall does not see the connections of {endpoint.key}"
    return None


def why_not_watched(
    policy: WatchedPolicy, restricted_by_user: set[str], scan_error: str | None
) -> str | None:
    """Return why a use of a policy's entries could escape us at present, or None if the policy is watched.

    `restricted_by_user` are the endpoints that the user's rules were last found to restrict. `scan_error`
    tells why conntrack cannot be read.
    """
    if policy.unobserved:
        return policy.unobserved
    if not policy.unfiltered:  # Our firewall notes all connections of its endpoints.
        return None
    unrestricted = policy.unfiltered - restricted_by_user
    if unrestricted:
        return f"no firewall is known to restrict {min(unrestricted)}, so its connections are not seen"
    return scan_error  # Under the user's rules, the scans are all that we have.
