"""Puts the questions of `why` to the compiled policy, also those that leave the port or the address open."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.rules import checks, containers, icmp
from dnsproxy.rules.compiled import Destination, Flow, decide, version_of
from dnsproxy.wire.addresses import from_text, is_public

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.rules.compiled import Decision, GrantsOf, Port
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Connections, Rule

HTTPS: Final = (6, 443)
DENY_OPTION: Final = "--deny"  # stands for the file of the rules that `exec` makes of this option
ANY_PUBLIC: Final = {4: from_text("1.0.0.0"), 6: from_text("2400::")}  # Nothing is sent there.
MAX_NETWORKS: Final = 50  # Only so many networks of a rule are sampled, since each sample walks over all.


def rule_place(rule: Rule) -> str:
    """Return a rule with its policy, file and line."""
    # A denial from a label, an option or a cluster has no line, so its text has to identify it.
    if rule.path.startswith("spec.deny[") and not rule.line:
        if rule.file == DENY_OPTION:
            return f"{DENY_OPTION} {rule.text}"
        if rule.file == containers.DENY_PLACE:
            return f"{rule.text} in {rule.file}"
        return f"{rule.policy} {rule.path} ({rule.text})"
    return f"{rule.policy} {rule.path}" + (f" ({rule.place})" if rule.line else "")


def enforced(connections: Connections, *, governed: bool, grants: Iterable[Grant] = ()) -> Connections:
    """Return the part of a policy that affects packets. `governed` means that our firewall filters them.

    `grants` are those of the name that a question is about.
    """
    if not governed:  # The user's rules see only the sets, which have nothing but the addresses of names.
        denied = connections.denied_in_sets
        if any(grant.ports is None for grant in grants):  # A set cannot leave single ports of an address out.
            denied = tuple(denial for denial in denied if denial.every_port)
        return connections._replace(denied=denied, opened=(), checked=())
    if connections.audited:
        return connections._replace(denied=connections.despite_audit, opened=(), checked=(), restricted=False)
    return connections


def usable(grants: Iterable[Grant], *, governed: bool) -> list[Grant]:
    """Return the grants that open something. A grant with a name check needs our own firewall."""
    return [grant for grant in grants if governed or not grant.set_kind(4).checked]


def in_family(port: Port | None, version: int) -> Port | None:
    """Return a ping as ICMP or ICMPv6, whichever fits the IP version, and any other port as it is."""
    return icmp.PINGS[version == 6] if port in icmp.PINGS else port


def of_flow(connections: Connections, flow: Flow, grants_of: GrantsOf, own: Sequence[Grant] = ()) -> Decision:
    """Decide about a flow. A flow without a port is allowed if some port is.

    `own` are the grants of the name that the question is about.
    """
    address, port = flow.original
    if port is not None:
        return decide(connections, flow, grants_of)

    # Try the ports that rules name, and HTTPS for rules that open every port. The name's own ports come
    # first, because the first allowed port gives the result.
    granted = sorted({port for grant in own for port in grant.ports or ()})
    accesses = connections.opened + connections.checked
    opened = ((protocol, first) for access in accesses for protocol, first, _ in access.ports)
    other_icmp = icmp.ICMPV6 if version_of(address) == 4 else icmp.ICMP
    decisions = [
        decide(connections, flow._replace(original=Destination(address, port)), grants_of)
        for port in (*granted, HTTPS, *opened, None)
        if port is None or port[0] != other_icmp
    ]
    return next((decision for decision in decisions if decision.allowed), decisions[0])


def of_name(
    connections: Connections,
    versions: Iterable[int],
    port: Port | None,
    grants: Sequence[Grant],
    name: bytes = b"",
) -> tuple[Decision, list[Rule]]:
    """Decide about a name whose addresses are unknown, by trying sample addresses of each IP version.

    Also return the rules that decide otherwise for some addresses. A rule with a name check counts only if it
    admits `name`, which is in wire form.
    """
    connections = checks.listing(connections, name or None)
    grants = [grant for grant in grants if checks.admits(grant, name or None, is_own=True)]
    families = []
    for version in versions or (4, 6):
        flows = (
            Flow(Destination(address, in_family(port, version))) for address in _samples(connections, version)
        )
        families.append([of_flow(connections, flow, lambda _: grants, grants) for flow in flows])
    chosen = _representative(families)

    differing_rules: list[Rule] = []
    for decision in chain(*families):
        if decision.rule and decision.allowed != chosen.allowed and decision.rule not in differing_rules:
            differing_rules.append(decision.rule)
    return chosen, differing_rules


def _representative(families: list[list[Decision]]) -> Decision:
    """Choose the decision that stands for a name. Each list has the sample addresses of one IP version."""
    decisions = list(chain(*families))

    # An entry for the name opens whichever address the name turns out to have, unless that is denied.
    for decision in decisions:
        if decision.by_name:
            return decision

    # The name may have any address. So a rule for networks counts as allowing it only if the rules leave
    # no address of that IP version to the default, as `world` does and 192.0.2.0/24 does not.
    for family in families:
        if all(decision.rule for decision in family):
            for decision in family:
                if decision.allowed:
                    return decision

    # Otherwise we assume that the address is outside the networks of all rules, where the default decides.
    for decision in decisions:
        if decision.rule is None:
            return decision

    return decisions[0]  # Rules deny every address.


def _samples(connections: Connections, version: int) -> list[bytes]:
    """Return public addresses on both sides of the edges of the policy's networks."""
    samples = [ANY_PUBLIC[version]]
    octets = len(samples[0])
    for access in connections.denied + connections.opened + connections.checked:
        networks = [
            net
            for outer, without in access.peers.networks
            for net in (outer, *without)
            if net.version == version
        ]
        for network in networks[:MAX_NETWORKS]:
            first, last = int(network.network_address), int(network.broadcast_address)
            # The modulo keeps the neighbours of a network such as 0.0.0.0/0 within the address space.
            samples += [(edge % 256**octets).to_bytes(octets) for edge in (first - 1, first, last, last + 1)]
    return list(filter(is_public, dict.fromkeys(samples)))


def denial(connections: Connections, addresses: Iterable[bytes], port: Port | None) -> str:
    """Return the rule that denies a port of all these addresses, or "". None stands for every port."""
    flows = (Flow(Destination(address, in_family(port, version_of(address)))) for address in addresses)
    decisions = [decide(connections, flow) for flow in flows]
    rules = [decision.rule for decision in decisions if decision.rule and not decision.allowed]
    return rule_place(rules[0]) if rules and len(rules) == len(decisions) else ""
