"""Whether a connection on a checked port may show a name: `github.com:443/TLS`, `/HTTP` and `serverNames`.

The firewall has judged address and port by then (compiled.py). What is left depends on the kind of rule:

*an entry with a check*  The name must be allowed on that port, and must have led this endpoint to that
                         address. That is the name which the client asked DNS for, not the target of a CNAME.
*`serverNames`*          The name must match one of the patterns. It needs no lookup.
*a rule without check*   If it opens the same address and port, any name passes, and so does none.

`exec` also checks ports 443 and 80 by default. There, the name must be allowed on that port, with or without
a check, but need not have led to the address.

docs/design/name-checks.md has the reasons.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dnsproxy.rules.compiled import decide, passes_in_timed_audit
from dnsproxy.rules.denials import denial_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from dnsproxy.rules.compiled import Flow
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.peers import Connections, Rule
    from dnsproxy.rules.policy import Policy, View
    from dnsproxy.rules.ports import Check

# For a packed address and a wire name: the grants by which that name has opened the address for the endpoint.
# For the name None: those of all its names.
GrantsByName: TypeAlias = "Callable[[bytes, bytes | None], Iterable[Grant]]"


class Outcome(Enum):
    """What happens to the connection. An AUDITED one goes on, and is recorded as if it were refused."""

    ALLOWED = "allowed"
    REFUSED = "refused"
    AUDITED = "audited"


class Judgement(NamedTuple):
    """The outcome, with the rule that decided, or else the reason why no rule allows the name."""

    outcome: Outcome
    rule: Rule | None = None
    reason: str = ""


def needed(policy: Policy, endpoint: Endpoint, flow: Flow) -> frozenset[Check]:
    """Return the checks that the rules of an endpoint have for the port of a flow, whatever its address.

    Nearly always that is one. If some names have the port as TLS and others as HTTP, the client chooses.
    """
    selection, timed = policy.terms(endpoint)
    ports = [destination.port for destination in (flow.original, flow.translated) if destination]
    checked = [*selection.checked_ports, *((grant.check, grant.ports) for _, grant in timed)]
    return frozenset(
        check for check, opened in checked if check and opened and any(port in opened for port in ports)
    )


def judge(
    policy: Policy,
    endpoint: Endpoint,
    flow: Flow,
    check: Check,
    name: bytes | None,
    grants_of: GrantsByName,
    *,
    by_default: bool = False,
) -> Judgement:
    """Judge the wire name that a flow shows, in any letter case. None means that it shows no valid name.

    `by_default`: no rule asks for this check. It applies to the entries without a check too, and the name
    need not have led to the address.
    """
    connections = policy.connections(endpoint)
    name = name.lower() if name else None  # This is safe, since no length octet is the code of a letter.
    view = policy.view(endpoint)
    denial = denial_of(view.denied_names, name) if name else None
    is_denied = denial is not None and not denial.audit
    # A denied name counts as no name, so only a rule that needs no name can let the connection pass.
    shown = None if is_denied else name

    # `own_grants` are those of the name that is shown, and `other_grants` those of any name with this
    # address. A grant without a check usually lets every name pass, but with `by_default` only its own.
    own_checks = (None, check) if by_default else (check,)
    other_checks = (check,) if by_default else (None, check)

    def own_grants(address: bytes) -> Iterator[Grant]:
        if shown is None:
            return iter(())
        grants = list(grants_of(address, shown))
        if by_default:
            grants += view.grants(shown).grants
        return (grant for grant in grants if grant.check in own_checks and admits(grant, shown, is_own=True))

    def other_grants(address: bytes) -> Iterator[Grant]:
        grants = (grant for grant in grants_of(address, None) if grant.check in other_checks)
        return (grant for grant in grants if admits(grant, shown, is_own=False))

    for_this_name = listing(connections, shown, check)
    # An address can have thousands of names, so they are searched only if the name itself does not decide.
    decision = decide(for_this_name, flow, own_grants)
    if not decision.allowed and decision.rule is None:
        decision = decide(for_this_name, flow, other_grants)
    # An entry of `deny` matters only if the rule that allows the connection looks at the name.
    if decision.allowed and not (denial and decision.checked):
        return Judgement(Outcome.ALLOWED, decision.rule)
    # Only an entry of `deny` in audit mode comes here with an allowed connection.
    outcome = Outcome.AUDITED if connections.audited or decision.allowed else Outcome.REFUSED
    if not is_denied and passes_in_timed_audit(connections, flow):
        outcome = Outcome.AUDITED
    if denial:
        return Judgement(outcome, denial.rule, "a deny entry matches this name")
    if decision.rule:
        return Judgement(outcome, decision.rule, "a rule denies this address and port")
    return Judgement(outcome, None, _reason(view, flow, check, name))


def admits(grant: Grant, name: bytes | None, *, is_own: bool) -> bool:
    """Tell whether a grant lets a connection show a name. `is_own`: that name has led to the address."""
    if grant.server_names:
        return _is_listed(name, grant.server_names)
    return grant.check is None or is_own


def listing(connections: Connections, name: bytes | None, check: Check | None = None) -> Connections:
    """Return connections without the `serverNames` rules that lack a name, or that have another `check`."""
    fitting = (access for access in connections.checked if check in (None, access.check))
    return connections._replace(
        checked=tuple(each for each in fitting if _is_listed(name, each.server_names))
    )


def _is_listed(name: bytes | None, patterns: Iterable[Pattern]) -> bool:
    return name is not None and any(pattern.matches(name) for pattern in patterns)


def _reason(view: View, flow: Flow, check: Check, name: bytes | None) -> str:
    """Return the sentence that tells the user why no rule allows a name."""
    if name is None:
        return "it shows no server name"
    grants = view.grants(name).grants
    ports = [destination.port for destination in (flow.original, flow.translated) if destination]
    counting = (grant for grant in grants if grant.check in (None, check) and not grant.server_names)
    if any(grant.opens(port) for grant in counting for port in ports):
        return "no lookup of this name returned this address"
    return "no rule allows this name on this port"
