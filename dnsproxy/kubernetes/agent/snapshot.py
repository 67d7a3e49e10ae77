"""The agent's last contribution as JSON, so that it holds over a restart while the API server is away."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import structlog
from pydantic import BaseModel

from dnsproxy.kubernetes.agent.objects import PolicyText
from dnsproxy.kubernetes.agent.peers import NEVER
from dnsproxy.kubernetes.agent.policies import SOURCE, Policies, Policy, groups_of
from dnsproxy.kubernetes.agent.reader import without_service_lists
from dnsproxy.kubernetes.api.events import Reference
from dnsproxy.rules.endpoints import Endpoint, ManagedInterface
from dnsproxy.rules.groups import Group, Kind, Members
from dnsproxy.sources.source import Contribution
from dnsproxy.util import times

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from dnsproxy.kubernetes.agent.node import LocalPods

VERSION: Final = 1

# Each new pod makes a snapshot, and must not pay for writing out a long list of networks again.
_NETWORK_TEXTS: WeakKeyDictionary[Group, tuple[Members, list[list[str]]]] = WeakKeyDictionary()

log = structlog.get_logger("dnsproxy")


class _Layout(BaseModel):
    """The types in a snapshot. A wrong one would otherwise fail only when the rules are written."""

    pods: list[tuple[str, str, dict[str, str], list[str], list[int]]]
    bound: dict[str, tuple[int, list[int]]]
    policies: list[tuple[tuple[str, str, str, str, str], int, str]]
    interfaces: list[tuple[str, bool, bool, list[str]]]
    gaps: list[str]
    pod_interfaces: list[str] = []  # Releases before 0.9.0 did not store these.


async def prepare(peers: Mapping[Group, Members]) -> None:
    """Write out changed lists of networks in a thread, so that `dump` is quick."""
    for group, members in peers.items():
        known, _ = _NETWORK_TEXTS.get(group, (None, []))
        if group.kind is Kind.NETWORKS and known is not members:
            await asyncio.to_thread(_dumped, group, members)


def dump(contribution: Contribution, policies: Iterable[Policy], pods: LocalPods) -> bytes:
    """Return the snapshot. Policies are stored as their authors wrote them."""
    _, named = groups_of(contribution.policies)
    stored = {
        "version": VERSION,
        "boot": times.boot(),
        "pods": [
            (pod.namespace, pod.name, pod.labels, list(map(str, pod.prefixes)), pod.links)
            for pod in contribution.endpoints
        ],
        "bound": pods.bound,
        "pod_interfaces": sorted(pods.interfaces or pods.former_interfaces),
        "policies": [_policy_row(policy.in_force) for policy in policies],
        "peers": {group.name: _dumped(group, members) for group, members in contribution.peers.items()},
        "dns_groups": [group.name for group in named if group.has_dns],
        "dns_ports": {group.name: sorted(group.dns_ports) for group in named if group.dns_ports},
        "dns_servers": [server.hex() for server in contribution.dns_servers],
        "interfaces": [
            (interface.name, interface.hold, interface.between_ports, interface.via)
            for interface in contribution.interfaces
        ],
        "restricts": contribution.restricts,
        "gaps": contribution.gaps,
    }
    return json.dumps(stored).encode()


def restore(text: bytes, policies: Policies, pods: LocalPods) -> tuple[Contribution | None, list[Policy]]:
    """Return the contribution in a snapshot and its policies, and fill `policies` and `pods`.

    The contribution is None for an unknown version.
    """
    stored = json.loads(text)
    if stored["version"] != VERSION:
        log.warning(
            "discarding the stored pods and policies: their format is unknown", version=stored["version"]
        )
        return None, []
    _Layout.model_validate_json(text, strict=True)
    if stored["boot"] != times.boot():  # no pod outlives a reboot, and links are numbered anew
        stored |= {"pods": [], "bound": {}, "gaps": []}
    pods.bound, pods.former_interfaces = stored["bound"], stored.get("pod_interfaces", [])
    texts = (PolicyText(Reference(*reference), *rest) for reference, *rest in stored["policies"])
    in_force = [_with_stored_peers(policies.put(text), stored["peers"], policies) for text in texts]
    statements = tuple(statement for policy in in_force for statement in policy.statements)
    filled, named = groups_of(statements)
    for group in named:
        group.members = _loaded(group, stored["peers"].get(group.name, []))
        group.has_dns = group.name in stored["dns_groups"]
        group.dns_ports = frozenset(map(tuple, stored.get("dns_ports", {}).get(group.name, ())))
    contribution = Contribution(
        tuple(endpoint(*fields) for fields in stored["pods"]),
        statements,
        frozenset(map(bytes.fromhex, stored["dns_servers"])),
        peers={group: group.members for group in (NEVER, *filled)},
        interfaces=tuple(
            ManagedInterface(name, hold, between, tuple(via))
            for name, hold, between, via in stored["interfaces"]
        ),
        restricts=stored["restricts"],
        gaps=tuple(stored["gaps"]),
    )
    return contribution, in_force


def _with_stored_peers(policy: Policy, stored: Container[str], policies: Policies) -> Policy:
    """Return a policy as it can be enforced with the stored groups, until the lists have arrived."""
    needed, _ = groups_of(policy.statements)
    # 0.3.0 did not store the implied groups, and the policy works as it did there while they are empty.
    if all(group.name in stored or policies.is_implied(group) for group in needed):
        return policy
    # Groups are missing, as those of Services are in a snapshot from 0.2.0.
    return replace(policy, statements=tuple(map(without_service_lists, policy.statements)))


def endpoint(
    namespace: str,
    name: str,
    labels: Mapping[str, str],
    addresses: Iterable[str | bytes],
    links: Iterable[int],
) -> Endpoint:
    """Return the endpoint of a pod."""
    prefixes = tuple(map(ip_network, addresses))
    return Endpoint(namespace, name, labels, prefixes, source=SOURCE, managed=True, links=tuple(links))


def _policy_row(policy: PolicyText) -> tuple[object, ...]:
    """Name each stored field, so that a new one in these classes does not change the format."""
    about = policy.reference
    return (
        (about.api_version, about.kind, about.namespace, about.name, about.uid),
        policy.generation,
        policy.text,
    )


def _dumped(group: Group, members: Members) -> list[Any]:
    if group.kind is Kind.NETWORKS:
        known, texts = _NETWORK_TEXTS.get(group, (None, []))
        if known is not members:
            texts = [list(map(str, (network, *without))) for network, without in members]
            _NETWORK_TEXTS[group] = members, texts
        return texts
    return [member.hex() for member in members]


def _loaded(group: Group, stored: list[Any]) -> Members:
    if group.kind is not Kind.NETWORKS:
        return frozenset(map(bytes.fromhex, stored))
    # A take-over loads the snapshot a second time, while all queries wait.
    members, texts = _NETWORK_TEXTS.get(group, (frozenset(), []))
    if texts != stored:
        members = frozenset(
            (ip_network(network), tuple(map(ip_network, without))) for network, *without in stored
        )
        _NETWORK_TEXTS[group] = members, stored
    return members
