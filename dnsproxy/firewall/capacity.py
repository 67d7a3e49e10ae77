"""Finds the policies that are valid, but too large for the kernel, before anything is loaded."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem, TooLargeError
from dnsproxy.firewall.endpoint import Program
from dnsproxy.namemanager.elements import SET_SIZE
from dnsproxy.rules.ports import all_ports

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.selection import Selection
    from dnsproxy.rules.statements import Statement

_SURELY_FITS: Final = 400  # pairs of a peer and a port, which need not be compiled to know that


def oversized(policy: Policy, endpoints: Iterable[Endpoint], *, firewall: bool) -> list[Problem]:
    """Return the limits that these endpoints exceed. Rules are counted only if our `firewall` is in use."""
    # Endpoints with the same policies have the same problems, so one of them stands for all.
    examples = {policy.selection(endpoint): endpoint.key for endpoint in endpoints}
    found = (excesses(selection, key, firewall=firewall) for selection, key in examples.items())
    return [problem for _, problem in chain.from_iterable(found)]


def excesses(selection: Selection, key: str | None, *, firewall: bool) -> Iterator[tuple[str, Problem]]:
    """Yield each name that has too many ports, or "" for too many rules, with its error.

    `key` is that of an endpoint with these policies, if there is one.
    """
    if selection.port_count > SET_SIZE:
        yield from _too_many_ports(selection)
    if firewall:
        yield from (("", each) for each in _too_many_rules(selection, key or "an endpoint with this policy"))


def _too_many_rules(selection: Selection, subject: str) -> Iterator[Problem]:
    if sum(map(_count_peer_port_pairs, selection.statements)) <= _SURELY_FITS:
        return
    try:
        Program(selection.connections)
    except TooLargeError as error:
        largest = max(selection.statements, key=_count_peer_port_pairs)
        yield replace(largest.place, message=f"cannot load the rules for {subject}: {error}")


def _count_peer_port_pairs(statement: Statement) -> int:
    return sum(
        len(access.ports) * max(1, len(access.peers.addresses(4)) + len(access.peers.addresses(6)))
        for access in (*statement.opened, *statement.denials)
    )


def _too_many_ports(selection: Selection) -> Iterator[tuple[str, Problem]]:
    """Yield each name of which not even one address fits into a set, with its error."""
    grants_of: dict[Pattern, list[Grant]] = {}
    for statement in selection.statements:
        for pattern, grant in statement.grants:
            grants_of.setdefault(pattern, []).append(grant)
    for grants in grants_of.values():
        count = len(all_ports(grant.ports for grant in grants if grant.ports))
        if count > SET_SIZE:
            rule = grants[0].rule
            message = (
                f"this name opens {count:,} ports, counted for each protocol, but the limit is "
                f"{SET_SIZE:,}; to allow every port, omit the ports"
            )
            yield rule.text, Problem(rule.file, rule.line, rule.column, rule.path, message)
