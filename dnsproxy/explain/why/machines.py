"""Evidence on why a machine lacks a policy that its address seems to give it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.explain.why.evidence import ADVICE, Evidence
from dnsproxy.rules.name_index import NameIndex

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.rules.endpoints import Endpoint


def withheld_lines(state: Daemon, endpoint: Endpoint, name: bytes) -> Iterator[Evidence]:
    """Yield the policies that would allow a refused wire name, or any address, but for the MAC address."""
    for statement in state.plan.policy.withheld(endpoint):
        if statement.only_sets or not (NameIndex([statement]).match(name) if name else statement.opened):
            continue
        place, mac = f"{statement.place.file}:{statement.place.line}", endpoint.macs[0].hex(":")
        yield Evidence(
            "address",
            f"{place} is for its present address, but allows it nothing: a machine that is restricted by its "
            "MAC address must not gain by taking another address",
        )
        if statement.clients:
            yield Evidence(ADVICE, f'# to give it all of that file, add "{mac}" to `clients` there')


def gap_lines(state: Daemon, endpoint: Endpoint) -> Iterator[Evidence]:
    """Yield why an endpoint lacks its policy in the other IP version."""
    if gap := state.rulebook.machines.found.gaps.get(endpoint.key):
        yield Evidence("gap", gap)
