"""The firewall that the rules in force want, as plain data, and the way to it from the one that is there.

    table inet dnsproxy
      dnsproxy/forward ─┐ from inside                    ┌─> ep.default/ci      its sets accept, then refuse
      dnsproxy/input ───┴─> dnsproxy/clients, by sender ─┼─> ep.default/tv      no policy: accept
      dnsproxy/prerouting   DNS comes to the proxy       └─> dnsproxy/stranger  log, refuse
      dnsproxy/output       this host as a client ─────────> ep.default/host

Every packet of a client is looked up, also within a connection. So an address that leaves a set ends its
connections at the client's next packet, and a connection made while there were no rules ends when they are
back. Only replies pass without a look: packets on connections that somebody else opened to the client.

A forged packet opens nothing. A client could send itself a packet "from" any server, and its own packets to
that server would then count as replies. So the sender's address has to be one that is reached through the
interface by which the packet came. (Where clients and the internet are behind the same interface, that
proves nothing.)

`accept` here is not the last word: other tables may still refuse. A refusal here is final.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import chain as chained
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.firewall import common, intercept, managed
from dnsproxy.firewall.chains import (
    Chain,
    Hook,
    Mark,
    block,
    chain_text,
)
from dnsproxy.firewall.elements import VERSIONS, SetSpec, TableId, endpoint_set, key_types
from dnsproxy.firewall.endpoint import endpoint_rules
from dnsproxy.firewall.maps import (
    CLIENTS,
    DNS_MAPS,
    LINKED,
    LINKS,
    MACS,
    MAPS,
    ORIGINALS,
    Key,
    Owned,
    disjoint,
    group_set,
    group_sets,
    key_text,
    map_text,
    neighbour_sets,
    network_sets,
    owned,
)
from dnsproxy.firewall.settings import Settings as Settings  # noqa: PLC0414, TC001 - a released name

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.groups import Group, Members
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.snapshot import InForce


class Share(NamedTuple):
    """The share of one endpoint in the firewall.

    Its `elements` (map and key) and its `networks` (map and prefix) lead to the chain `name`. The rules there
    name the sets in `opened`.
    """

    name: str
    chain: Chain
    elements: Sequence[tuple[str, Key]]
    networks: Sequence[tuple[str, Owned]]
    opened: Mapping[str, Mapping[Key, str]]


@dataclass(frozen=True, slots=True)
class Firewall:
    """Chains by name, and for each map the chain that an address leads to. Two of them can be compared.

    Among the maps are sets of networks: their elements lead to no chain. The `shares` of the endpoints hold
    as long as the policy has the same `grants` object.
    """

    table: TableId
    chains: Mapping[str, Chain] = field(default_factory=dict)
    maps: Mapping[str, Mapping[Key, str]] = field(default_factory=lambda: {name: {} for name in MAPS})
    shares: Mapping[Endpoint, Share] = field(default_factory=dict, compare=False)
    grants: object = field(default=None, compare=False)
    peers: Mapping[Group, Members] = field(default_factory=dict, compare=False)


class Change(NamedTuple):
    """One transaction, in the order that the kernel wants: nothing may go while something names it.

    `made` sets of networks are created, `unmade` ones deleted with their elements.
    `unhooked` chains are deleted; one with another hook is made anew. Elements that are `unmapped` (map and
    key) are deleted. `filled` chains are made where they are missing, with their sets, and get their rules.
    `mapped` elements are added. `removed` chains are deleted with their sets.
    """

    made: Sequence[str] = ()
    unhooked: Sequence[str] = ()
    unmapped: Sequence[tuple[str, Key]] = ()
    filled: Sequence[str] = ()
    mapped: Sequence[tuple[str, Key]] = ()
    removed: Sequence[str] = ()
    unmade: Sequence[str] = ()


_EFFECTS = {
    "dnsproxy/intercept": "DNS of clients goes past the proxy",
    "dnsproxy/host-intercept": "DNS of this host goes past the proxy",
    "dnsproxy/forward": "clients reach every address outside",
    "dnsproxy/arriving": "forged packets pass, and so do those of revoked UDP flows",
    "dnsproxy/input": "clients reach every service of this host",
    "dnsproxy/prerouting": "DNS of clients goes past the proxy",
    "dnsproxy/output": "this host reaches every address",
    "dnsproxy/host-dns": "DNS of this host goes past the proxy",
    "dnsproxy/bridged": "clients on one bridge may not reach each other",
}


# --- What is wanted ---


def wanted(force: InForce, settings: Settings, former: Firewall | None = None) -> Firewall:
    """Return the firewall for the rules in force; without `inside` and `host` it has no chains.

    `former` is the last one for the same settings. It spares the work for endpoints that have not changed.
    """
    names = dict.fromkeys((*settings.inside, *(interface.name for interface in force.interfaces)))
    settings = replace(settings, inside=tuple(names), managed=force.interfaces)
    if not (settings.inside or settings.host):
        return Firewall(settings.table)
    policy, grants = force.policy, force.policy.timed
    known = former.shares if former and former.grants is grants else {}
    endpoints = force.endpoints.endpoints if settings.inside else (force.endpoints.host,)
    shares = {each: known.get(each) or _share(policy, each, settings.log_rate) for each in endpoints}
    chains = common.chains(settings, chain_name(force.endpoints.host))
    maps: dict[str, dict[Key, str]] = {name: {} for name in MAPS}
    networks: dict[str, list[Owned]] = {}
    opened: dict[str, Mapping[Key, str]] = {name: {} for name in ORIGINALS} | neighbour_sets((), {})
    for share in shares.values():
        chains[share.name] = share.chain
        opened.update(share.opened)
        for name, key in share.elements:
            maps[name][key] = share.name
        for name, network in share.networks:
            networks.setdefault(name, []).append(network)
    for name, around in networks.items():  # without any, no two prefixes overlap
        single = ((first, 8 * len(first), after, chain) for (first, after), chain in maps[name].items())
        maps[name] = disjoint([*around, *single])
    dns = intercept.endpoint_chains(force, shares)
    chains |= intercept.chains(force, settings) | dict(dns.values())
    dns_of = {shares[endpoint].name: name for endpoint, (name, _) in dns.items()}
    for name, twin in DNS_MAPS.items():
        maps[twin] = {key: dns_of[chain] for key, chain in maps[name].items()}
    opened.update(_peer_sets(force.peers, former))
    if settings.managed:
        opened.update(managed.link_sets(endpoints))
    return Firewall(settings.table, chains, {**maps, **opened}, shares, grants, force.peers)


def _peer_sets(
    peers: Mapping[Group, Members], former: Firewall | None
) -> Iterator[tuple[str, Mapping[Key, str]]]:
    for group, members in peers.items():
        if former is not None and former.peers.get(group) is members:
            names = (group_set(group, version) for version in VERSIONS)
            yield from ((name, former.maps[name]) for name in names)
        else:
            yield from group_sets(group, members)


def _share(policy: Policy, endpoint: Endpoint, log_rate: int) -> Share:
    connections, kinds = policy.connections(endpoint), policy.kinds(endpoint)
    chain = Chain(
        endpoint_rules(connections, kinds, log_rate), f"{endpoint.namespace}.{endpoint.name}", kinds=kinds
    )
    opened: dict[str, Mapping[Key, str]] = {}
    for access in connections.denied + connections.opened:
        opened |= network_sets(access.peers)
    name = chain_name(endpoint)
    elements, networks = [(MACS, (mac, b"")) for mac in endpoint.macs], []
    for prefix in endpoint.prefixes:
        first, length, after, _ = each = owned(prefix, name)
        if length == prefix.max_prefixlen:
            elements.append((CLIENTS[prefix.version], (first, after)))
        else:
            networks.append((CLIENTS[prefix.version], each))
    return Share(name, chain, elements, networks, opened)


def bridged(firewall: Firewall) -> Firewall:
    """Return the table that marks packets on their way from one port of a bridge to another."""
    table = ("bridge", firewall.table[1])
    if "dnsproxy/forward" not in firewall.chains:
        return Firewall(table, maps={})
    chain = Chain(((Mark(common.BRIDGED, sets=True),),), hook=Hook("filter", "forward", -200))
    chains = {"dnsproxy/bridged": chain, **intercept.BRIDGE_CHAINS}
    if managed.CHAIN not in firewall.chains:
        return Firewall(table, chains, {})
    links = {name: firewall.maps[name] for name in (*LINKED.values(), *LINKS.values())}
    return Firewall(table, chains | {managed.CHAIN: managed.BRIDGE_CHAIN}, links)


def chain_name(endpoint: Endpoint) -> str:
    """Return the name of an endpoint's chain. All chains of ours have a slash in their names."""
    return f"ep.{endpoint.key}"


def sets_of(table: TableId, name: str, chain: Chain) -> list[SetSpec]:
    """Return the endpoint's own sets that the rules of a chain name."""
    endpoint = name.removeprefix("ep.")
    return [
        endpoint_set(table, endpoint, version, ports=ports, until=until)
        for ports, version, until in chain.kinds
    ]


# --- From what is there to what is wanted ---


RULES = 800  # of endpoints in one transaction, which has to fit into the socket's buffer


def changes(there: Firewall, goal: Firewall, size: int = 50) -> Iterator[Change]:
    """Yield the transactions from `there` to `goal`; each fills or removes at most `size` endpoints' chains.

    One of them switches: it changes the maps and the chains with hooks. Before it come chains that nothing
    leads to yet, and other rules for an endpoint. After it go those that nothing leads to any more. So an
    endpoint is governed from its first packet on. Chains that the endpoints share come first and go last.
    """
    made = [name for name in goal.maps if name not in there.maps]
    unmade = [name for name in there.maps if name not in goal.maps]
    if made:
        yield Change(made=made, mapped=[(name, key) for name in made for key in goal.maps[name]])
    differing = {name: chain for name, chain in goal.chains.items() if there.chains.get(name) != chain}
    hooks, shared, endpoints = _sorted(differing)
    old_hooks, old_shared, old_endpoints = _sorted(
        {name: chain for name, chain in there.chains.items() if name not in goal.chains}
    )
    longest = max((len(differing[name].rules) or 1 for name in endpoints), default=1)
    before, after = _portions(endpoints, max(1, min(size, RULES // longest))), _portions(old_endpoints, size)
    before[0] = shared + before[0]
    after[-1] = after[-1] + old_shared
    for portion in before[:-1]:
        yield Change(filled=portion)
    switch = Change(
        unhooked=[*old_hooks, *(name for name in hooks if name in there.chains)],
        unmapped=_missing_elements(there, goal),
        filled=before[-1] + hooks,
        mapped=_missing_elements(goal, there),
        removed=after[0],
    )
    if any(switch):
        yield switch
    for portion in after[1:]:
        yield Change(removed=portion)
    if unmade:
        yield Change(unmade=unmade)


def _sorted(chains: Mapping[str, Chain]) -> tuple[list[str], list[str], list[str]]:
    """Return the names of the chains with hooks, of those that endpoints share, and of the endpoints' own."""
    hooks = [name for name, chain in chains.items() if chain.hook]
    endpoints = [name for name in chains if name.startswith("ep.")]
    known = {*hooks, *endpoints}
    return hooks, [name for name in chains if name not in known], endpoints


def _portions(names: list[str], size: int) -> list[list[str]]:
    return [names[at : at + size] for at in range(0, max(len(names), 1), size)]


def _missing_elements(some: Firewall, others: Firewall) -> list[tuple[str, Key]]:
    """Return the elements that `others` lacks or leads elsewhere, in the maps that both have."""
    return [
        (name, key)
        for name, elements in some.maps.items()
        if elements is not (known := others.maps.get(name, elements)) and elements != known
        for key, chain in elements.items()
        if known.get(key) != chain
    ]


def differences(there: Firewall, goal: Firewall) -> list[str]:
    """Return a sentence for each part of `goal` that is not in force."""
    found = []
    for name, chain in goal.chains.items():
        if there.chains.get(name) != chain:
            problem = "has other rules" if name in there.chains else "is missing"
            found.append(f"{_effect(name)}: chain {name} {problem}")
    for name, key in _missing_elements(goal, there):
        owner = goal.maps[name][key].removeprefix("ep.") or name
        found.append(f"{key_text(name, key)} is not taken for {owner}")
    for name, key in _missing_elements(there, goal):
        if key not in goal.maps[name]:
            owner = there.maps[name][key].removeprefix("ep.") or name
            found.append(f"{key_text(name, key)} is taken for {owner}")
    return found


def _effect(name: str) -> str:
    """Return the consequence of a chain that is not as it should be."""
    if name.startswith("ep."):
        return f"{name.removeprefix('ep.')} may not be restricted as its policy says"
    return _EFFECTS.get(name, "clients may not be recognised or refused")


# --- Text ---


def text(firewall: Firewall) -> str:
    """Return the firewall as nft prints it, without the addresses that were learned."""
    return "".join(_table_text(each) for each in (firewall, bridged(firewall)) if each.chains)


def _table_text(firewall: Firewall) -> str:
    blocks = [map_text(name, elements) for name, elements in firewall.maps.items()]
    for name, chain in firewall.chains.items():
        sets = sets_of(firewall.table, name, chain)
        blocks += [block(f"set {spec.name}", [f"type {' . '.join(key_types(spec))}"]) for spec in sets]
        blocks.append(chain_text(name, chain))
    return "\n".join(block(f"table {' '.join(firewall.table)}", chained.from_iterable(blocks))) + "\n"
