"""`dns.strict` and `dns.budget` in words: the notes of `check`, and the facts and the advice of `why`."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from dnsproxy.errors import Problem
from dnsproxy.explain.why.evidence import Evidence
from dnsproxy.explain.why.facts import Shortage
from dnsproxy.proxy.budget import USED_UP
from dnsproxy.rules.listed import parts
from dnsproxy.rules.ports import PROTOCOLS
from dnsproxy.rules.query_limits import BUDGET_ANNOTATION, LARGEST_BUDGET, STRICT_ANNOTATION, USUAL_BUDGET
from dnsproxy.rules.resolvers import rules_at
from dnsproxy.rules.selection import Selection
from dnsproxy.rules.strict import access_to_world
from dnsproxy.util.times import relative
from dnsproxy.wire.addresses import DNS_PORT, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy, View

# -- check ------------------------------------------------------------------------------------------------


def notes(policy: Policy, endpoints: Iterable[Endpoint]) -> Iterator[Problem]:
    """Yield notes on the rules by which data can leave a restricted endpoint in queries."""
    for selection in selections_of(policy, endpoints):
        if selection.restricted:
            for rule, message in _ways_out(policy, selection):
                yield Problem(rule.file, rule.line, rule.column, rule.path, message)


def selections_of(policy: Policy, endpoints: Iterable[Endpoint]) -> list[Selection]:
    """Return the statements that apply together to some endpoint, and each of the others alone."""
    selections = dict.fromkeys(map(policy.selection, endpoints))
    in_use = {statement for selection in selections for statement in selection.statements}
    # The pods and containers of the other statements are not known here.
    alone = (Selection.of((each,), policy.enforcement) for each in policy.statements if each not in in_use)
    return [*selections, *alone]


def rule_for_every_name(selection: Selection) -> Rule | None:
    """Return the rule by which the proxy resolves every name, if there is one."""
    at_proxy = rules_at(selection.statements, PROTOCOLS["UDP"], DNS_PORT, None)
    return next((dns.everything for dns in at_proxy if dns.everything is not None), None)


def _ways_out(policy: Policy, selection: Selection) -> Iterator[tuple[Rule, str]]:
    """Yield each rule by which queries can carry data out, with the note for it."""
    limits, world = policy.limits_of(selection), access_to_world(selection.connections)
    every_name = rule_for_every_name(selection)
    if limits is None:  # Neither dns.strict nor dns.budget applies.
        # If the endpoint may connect anywhere, data can leave anyway, and the note would be of no use.
        grants = (pattern for statement in selection.deciding for pattern, _ in parts(statement.grants))
        if every_name is not None and world is None and not any(pattern.everything for pattern in grants):
            message = (
                "connections are restricted, but every name is resolved, so data can leave in DNS queries. "
                f'To stop that, set dns.strict, or the annotation {STRICT_ANNOTATION}: "true"'
            )
            yield every_name, message
        return
    if limits.strict and every_name is not None and world is not None:
        yield world.rule, "dns.strict denies no name here, because this rule opens the whole internet"
    for (server, _), rule in selection.resolvers.opened.items():
        message = (
            f"queries to {to_text(server)} are exempt from dns.strict and dns.budget, because this rule "
            "opens its port 53. To limit them, remove the rule, and list the server in dns.servers"
        )
        yield rule, message


# -- why --------------------------------------------------------------------------------------------------


def is_lifted(state: Daemon, view: View, name: bytes) -> bool:
    """Tell whether a name that the budget has refused is free now, or the budget was raised or removed."""
    bucket = state.exchange.clients.budgets.bucket(view)
    # Raising a budget resets `refused_at`. Address queries for an exactly listed name cost nothing.
    return bucket is None or bucket.refused_at == -inf or view.spells_out(name)


def shortage(state: Daemon, view: View, name: bytes, since: float) -> Shortage | None:
    """Return the facts if the budget has refused a name since some time, and nothing has changed that."""
    bucket = state.exchange.clients.budgets.bucket(view)
    if bucket is None or is_lifted(state, view, name):
        return None
    for refusal in state.seen.names(view.endpoint.key, since):
        if refusal.name == name and refusal.verdict.reason == USED_UP and not refusal.audited:
            advice = _larger_budget(state, view.endpoint, bucket.size)
            return Shortage(bucket.size, relative(state.clock() - refusal.last), advice)
    return None


def _larger_budget(state: Daemon, endpoint: Endpoint, size: int) -> str:
    """Return a line with a larger budget. The smallest one counts, so it names every place with less."""
    larger = min(max(2 * size, USUAL_BUDGET), LARGEST_BUDGET)
    places: dict[str, None] = {}
    for statement in state.plan.policy.selecting(endpoint):
        if statement.query_limits and (statement.query_limits.budget or inf) < larger:
            places[statement.place.file] = None
    caution = "first check in `dnsproxy monitor` that this is not a DNS tunnel"
    line_and_place = f'{BUDGET_ANNOTATION}: "{larger}"', f"under `annotations` in {' and '.join(places)}"
    if (state.plan.force.dns.limits.budget or inf) >= larger:  # Only policies have a smaller budget.
        return f"{line_and_place[0]}   # {line_and_place[1]}; {caution}"
    also = f", and {' '.join(line_and_place)}" if places else ""
    return f"budget: {larger}   # under `dns` in the settings{also}; {caution}"


def budget_lines(state: Daemon, view: View) -> Iterator[Evidence]:
    """Yield what is left of an endpoint's budget, as evidence."""
    if bucket := state.exchange.clients.budgets.bucket(view):
        yield Evidence(
            "budget", f"{int(bucket.left(state.clock()))} of {bucket.size} bytes for queries are left"
        )
