"""What `why`, `learn` and the dashboard need to know about checks of the server name.

An entry without a check opens its addresses to every site on them, also where another entry has a check. So
once an endpoint checks a port, each proposal for a name on that port has the check too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from dnsproxy.namemanager.elements import port_text, ports_text
from dnsproxy.rules import checks
from dnsproxy.rules.compiled import decide
from dnsproxy.rules.grants import TCP
from dnsproxy.rules.ports import MAX_RANGE, PROTOCOLS, Check, ranges_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.rules.compiled import Flow, GrantsOf, Port
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Access, Connections, Rule
    from dnsproxy.rules.policy import Policy

ChecksByPort: TypeAlias = "Mapping[int, Sequence[Check]]"


def checks_by_port(policy: Policy, endpoint: Endpoint) -> ChecksByPort:
    """Return the TCP ports that the policies of an endpoint check."""
    found: dict[int, list[Check]] = {}
    for check, ports in policy.selection(endpoint).checked_ports:
        # A rule for the backends of a Service has all ports, and says nothing about other peers.
        ranges = (each for each in ranges_of(ports or frozenset()) if each.last - each.first < MAX_RANGE)
        for port in (port for _, first, last in ranges for port in range(first, last + 1)):
            if check and check not in found.setdefault(port, []):
                found[port].append(check)
    return found


def checks_to_keep(checked: ChecksByPort, name: str, port: Port) -> Sequence[Check]:
    """Return the checks that a new entry for a name and a port should have.

    UDP on a port for TLS is taken for QUIC, which cannot be checked. Its clients fall back to TCP.
    """
    protocol, number = port
    if ".svc." in name:  # a Service shares no address, and its clients often show no name
        return ()
    if protocol == PROTOCOLS["UDP"]:
        return [check for check in checked.get(number, ()) if check is Check.TLS]
    return checked.get(number, ()) if protocol == TCP else ()


def showing(
    name: bytes, connections: Connections, grants_of: checks.GrantsByName
) -> tuple[Connections, GrantsOf]:
    """Return the rules and the grants that count for a connection that shows a wire name."""

    def admitting(address: bytes) -> Iterator[Grant]:
        yield from (grant for grant in grants_of(address, name) if checks.admits(grant, name, is_own=True))
        yield from (grant for grant in grants_of(address, None) if checks.admits(grant, name, is_own=False))

    return checks.listing(connections, name), admitting


def winner_without_check(
    connections: Connections, flow: Flow, grants_of: GrantsOf, own: Iterable[Grant]
) -> Rule | None:
    """Return the rule that opens a flow without a check, although a grant of its name has one there.

    A flow without a port stands for all the checked ports of these grants.
    """
    checked = {port for grant in own if grant.check for port in grant.ports or ()}
    for port in sorted(port for port in checked if flow.original.port in (None, port)):
        decision = decide(connections, flow._replace(original=flow.original._replace(port=port)), grants_of)
        if decision.allowed and not decision.checked:
            return decision.rule
    return None


def grant_ports(grant: Grant) -> list[str] | None:
    """Return the ports of a grant as people write them, with their check; None for every port."""
    if grant.ports is None:
        return ["every port but 80 and 443"] if grant.except_web else None
    return _with_check(ports_text(grant.ports), grant)


def access_ports(access: Access) -> list[str] | None:
    """Return the same for a rule without names."""
    return None if access.every_port else _with_check([port_text(*each) for each in access.ports], access)


def _with_check(texts: list[str], rule: Grant | Access) -> list[str]:
    if rule.check is None:
        return texts
    listed = (
        f" as {' or '.join(pattern.written for pattern in rule.server_names)}" if rule.server_names else ""
    )
    return [f"{text.removesuffix('/tcp')}/{rule.check.value}{listed}" for text in texts]
