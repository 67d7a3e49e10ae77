"""The grants: names that are allowed for a time, and the reasons why one may change nothing."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dnsproxy.admin.state import Row, Time
from dnsproxy.rules.statements import covered
from dnsproxy.util import times
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.admin.state import State
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.sources.grants import TimedGrant


@dataclass
class GrantRow(Row):
    """A name (or pattern) and a port that an endpoint may use for a time; null: all endpoints, every port.

    `seconds` are left. `by` is the user who made the grant. `notes` tell where it changes less than expected.
    """

    number: int
    endpoint_id: str | None
    name: str
    port: int | None
    until: Time
    seconds: float
    by: str
    notes: list[str]


def row(state: State, grant: TimedGrant) -> GrantRow:
    """Return one grant."""
    left = state.grants.left(grant)
    chosen = [each for each in state.endpoints().endpoints if grant.endpoint in (None, each.key)]
    notes = list(_of_rules(state, grant, chosen[0])) if len(chosen) == 1 else []
    if left and not all(state.plan.governs(each) for each in chosen if state.plan.policy.restricts(each)):
        owner = (grant.endpoint or "NAMESPACE/NAME").replace("/", ".", 1)
        kind = "port" if grant.port else "addr"
        notes.append(
            f"your own firewall rules decide: they have to accept the sets ep.{owner}.{kind}4 and {kind}6. "
            "These have no timeouts: if dnsproxy is stopped before the end, addresses stay until it runs"
        )
    until = times.to_text(state.wall() + left)
    return GrantRow(
        grant.number, grant.endpoint, grant.name, grant.port, until, round(left, 3), grant.by, notes
    )


def _of_rules(state: State, grant: TimedGrant, endpoint: Endpoint) -> Iterator[str]:
    """Yield the reasons in the rules of an endpoint why a grant changes nothing."""
    policy, port = state.plan.policy, (6, grant.port or 0)
    connections = policy.connections(endpoint)
    if not connections.restricted or connections.audited:
        yield f"{endpoint.key} connects everywhere, also without a grant: no policy restricts it"
        return
    for denial in connections.denied:
        if denial.unconditional and any(covered(denial.ports, *each) for each in (port, (17, DNS_PORT))):
            yield f"{denial.rule.policy} denies it, and a grant lifts no denial: {denial.rule.path}"
    for each in policy.view(endpoint).grants(names.from_text(grant.name)).grants:
        if not each.until and (each.ports is None or port in each.ports):
            yield f"{each.rule.policy} allows it, also without a grant: {each.rule.path}"
