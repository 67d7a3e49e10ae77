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

from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from itertools import chain as chained
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dnsproxy.firewall import intercept
from dnsproxy.firewall.chains import (
    ACCEPT,
    DROP,
    PROHIBITED,
    RESET,
    Chain,
    Hook,
    Limit,
    Log,
    Lookup,
    Mark,
    Match,
    Verdict,
    block,
    chain_text,
)
from dnsproxy.firewall.elements import VERSIONS, SetSpec, TableId, endpoint_set, key_types, kind_text
from dnsproxy.firewall.settings import EVENTS, Settings
from dnsproxy.rules.peers import EVERY_KIND
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Access, Connections, Peers, SetKind
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.wire.addresses import Network

LOG_GROUP = 53  # the number that a listener of refused packets binds to
AUDITED = 500  # the same in audit mode: `dnsproxy learn` needs the first packet of every connection

MACS, CLIENTS = "dnsproxy/macs", {4: "dnsproxy/clients4", 6: "dnsproxy/clients6"}
MAPS = {MACS: "ether_addr", CLIENTS[4]: "ipv4_addr", CLIENTS[6]: "ipv6_addr"}  # name -> type of its keys


def key_type(name: str) -> str:
    """Return the type of the keys of a map, or of a set of networks."""
    return MAPS.get(name) or {"4": "ipv4_addr", "6": "ipv6_addr"}[name[-1]]


# The first address of a range and the one after it, which is b"" at the end of all addresses; or a MAC
# address and b"".
Key: TypeAlias = tuple[bytes, bytes]
# The first address of a prefix, its length, the address after it (as in a key), and the chain or word for it.
Owned: TypeAlias = tuple[bytes, int, bytes, str]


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


# --- The rules ---


# The sysctl bridge-nf-call-iptables, which Docker sets, brings packets between two ports of a bridge to the
# chains for routed ones. They look the same there, so a table of the family "bridge" marks them on their
# way.
_BRIDGED = 0x10000000


def _each(match: str, *values: str) -> tuple[Rule, ...]:
    return tuple((Match(match, value), ACCEPT) for value in values)


@lru_cache(1024)
def _by_name(kind: SetKind) -> tuple[Rule, ...]:
    """Return the rules that accept the addresses in one of an endpoint's sets.

    An address counts if the packet goes there, or if the client used it before another table's DNAT. Of a
    port, only the one that the packet goes to can be looked up: nft 1.0.6 could not load a saved `ct
    original proto-dst`.
    """
    address, name = "ip daddr" if kind.version == 4 else "ip6 daddr", f"ep.{{}}.{kind_text(*kind)}"
    if kind.ports:
        return ((Lookup((address, "meta l4proto", "th dport"), name), ACCEPT),)
    return (Lookup((address,), name), ACCEPT), (Lookup((f"ct original {address}",), name), ACCEPT)


def _log(prefix: str, rate: int = EVENTS) -> Rule:
    """Report a refused packet; one to everybody on the link (mDNS, SSDP) is no news."""
    return Match("meta pkttype", "host"), Limit(rate), Log(prefix, LOG_GROUP)


_REFUSE = Verdict("goto", "dnsproxy/refuse")
_REPLY: Rule = (Match("ct state", "established,related"), Match("ct direction", "reply"), ACCEPT)
# A client tells a server by ICMP that an answer came too late. It does not try to connect: no report.
_ERROR: Rule = (Match("ct state", "related"), _REFUSE)
_TO_US: Rule = (Match("fib daddr type", "local"), ACCEPT)
_DISCOVERY = ("nd-neighbor-solicit", "nd-neighbor-advert", "nd-router-solicit")
_LISTENERS = ("mld-listener-report", "mld-listener-done", "mld2-listener-report")


@lru_cache(1024)
def endpoint_rules(
    connections: Connections, kinds: tuple[SetKind, ...] = EVERY_KIND, log_rate: int = EVENTS
) -> tuple[Rule, ...]:
    """Return the rules of an endpoint's chain; endpoints with equal connections share the object."""
    if connections.audited:  # of a connection that goes on, only the first packet is news
        refused: tuple[Rule, ...] = (Match("ct state", "new"), *_log("{}", max(AUDITED, log_rate))), (ACCEPT,)
        rest = refused
    else:
        refused = _log("{}", log_rate), (_REFUSE,)
        rest = _ERROR, *refused
    denied = [match + rule for access in connections.denied for match in _to(access) for rule in refused]
    if not connections.restricted:
        return (*denied, (ACCEPT,))
    opened = [(*match, ACCEPT) for access in connections.opened for match in _to(access)]
    return (*denied, *chained.from_iterable(map(_by_name, kinds)), *opened, *rest)


@lru_cache(1024)
def network_sets(peers: Peers) -> Mapping[str, Mapping[Key, str]]:
    """Return a set of ranges for each family. Its name stands for the content, which never changes."""
    found = {}
    for version in VERSIONS:
        ranges = _ranges([each for each in peers.networks if each[0].version == version])
        if ranges:
            content = blake2b(repr(ranges).encode(), digest_size=8).hexdigest()
            found[f"dnsproxy/{content}.{version}"] = dict.fromkeys(ranges, "")
    return found


def _ranges(networks: Iterable[tuple[Network, Iterable[Network]]]) -> list[Key]:
    """Return the addresses of some networks, each without its exceptions, as ranges that do not touch."""
    found: list[Key] = []
    for first, after in sorted(
        key
        for network, without in networks
        for key, owner in disjoint([owned(network, "in"), *(owned(each, "out") for each in without)]).items()
        if owner == "in"
    ):
        if found and (not found[-1][1] or first <= found[-1][1]):
            before, end = found.pop()
            found.append((before, end and after and max(end, after)))
        else:
            found.append((first, after))
    return found


def _to(access: Access) -> Iterator[Rule]:
    """Yield statements that match the packets to some ports of some peers."""
    for peer in _peers(access.peers):
        if access.every_port:
            yield peer
            continue
        for protocol, first, last in access.ports:
            word = _PROTOCOLS[protocol]
            every = (first, last) == (0, 65535)
            ports = str(first) if first == last else f"{first}-{last}"
            yield *peer, Match("meta l4proto", word) if every else Match(f"{word} dport", ports)


def _peers(peers: Peers) -> Iterator[Rule]:
    """Yield statements that match packets to peers; the address before another table's DNAT counts, too."""
    if peers.anyone:
        yield ()
        return
    yield from (_ENTITIES[each] for each in peers.entities)
    for name in network_sets(peers):
        address = {"4": "ip daddr", "6": "ip6 daddr"}[name[-1]]
        yield (Lookup((address,), name),)
        yield (Lookup((f"ct original {address}",), name),)


_PROTOCOLS = {6: "tcp", 17: "udp", 132: "sctp"}
_OUTSIDE = Match("fib daddr type", "local", differs=True)
_ENTITIES: dict[str, Rule] = {
    "host": _TO_US[:1],
    "world": (_OUTSIDE,),
    "world-ipv4": (Match("meta nfproto", "ipv4"), _OUTSIDE),
    "world-ipv6": (Match("meta nfproto", "ipv6"), _OUTSIDE),
}

_FORGED: Rule = (Match("fib saddr . iif oif", "missing"), Verdict("goto", "dnsproxy/forged"))

_COMMON = {
    "dnsproxy/clients": Chain(
        (
            _FORGED,
            _REPLY,
            (Lookup(("ether saddr",), MACS, verdicts=True),),
            (Lookup(("ip saddr",), CLIENTS[4], verdicts=True),),
            (Lookup(("ip6 saddr",), CLIENTS[6], verdicts=True),),
            (Verdict("goto", "dnsproxy/stranger"),),
        )
    ),
    "dnsproxy/stranger": Chain((_log("stranger"), (_REFUSE,))),
    "dnsproxy/forged": Chain((_log("forged"), (DROP,))),
    "dnsproxy/refuse": Chain(
        (
            # The kernel does not translate back the reset of a connection that does not exist yet.
            (Match("ct state", "new"), Match("ct status", "dnat"), PROHIBITED),
            (Match("meta l4proto", "tcp"), RESET),
            (PROHIBITED,),
        )
    ),
}


def _inside(settings: Settings) -> dict[str, Chain]:
    """Return the chains that see packets of clients."""
    bridged = Mark(_BRIDGED), Match("meta oifkind", '"bridge"'), ACCEPT
    ports = intercept.ports(settings)
    return _COMMON | {
        "dnsproxy/forward": Chain(
            (bridged, *_from_inside(settings, "dnsproxy/clients")), hook=Hook("filter", "forward", 0)
        ),
        "dnsproxy/input": Chain(_from_inside(settings, "dnsproxy/services"), hook=Hook("filter", "input", 0)),
        "dnsproxy/services": Chain(
            (
                *_each("udp dport", "67", "547"),  # a client without an address sends from 0.0.0.0 or ::
                *_each("icmpv6 type", *_DISCOVERY, *_LISTENERS),
                *_each("meta l4proto", "igmp"),
                _FORGED,
                *_each("udp dport", *ports),
                *_each("tcp dport", *ports),
                *_each("icmp type", "echo-request"),
                *_each("icmpv6 type", "echo-request"),
                (Verdict("goto", "dnsproxy/clients"),),
            )
        ),
    }


def _from_inside(settings: Settings, chain: str) -> tuple[Rule, ...]:
    return tuple((Match("iifname", f'"{name}"'), Verdict("goto", chain)) for name in settings.inside)


def _host(settings: Settings, host: Endpoint) -> dict[str, Chain]:
    """Return the chains that see packets of this host's own programs."""
    errors = ("destination-unreachable", "time-exceeded", "parameter-problem")
    output = (
        _TO_US,
        *intercept.exempt(settings),
        _REPLY,
        *((Match("udp sport", own), Match("udp dport", other), ACCEPT) for own, other in _DHCP),
        *_each("icmpv6 type", *_DISCOVERY, "nd-router-advert", *_LISTENERS, *errors, "packet-too-big"),
        *_each("icmp type", *errors),
        *_each("meta l4proto", "igmp"),
        (Verdict("goto", chain_name(host)),),
    )
    return {
        "dnsproxy/refuse": _COMMON["dnsproxy/refuse"],
        "dnsproxy/output": Chain(output, hook=Hook("filter", "output", 0)),
    }


_DHCP = (("68", "67"), ("67", "68"), ("546", "547"), ("547", "546"))  # as a client and as a server


_EFFECTS = {
    "dnsproxy/forward": "clients reach every address outside",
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
    if not (settings.inside or settings.host):
        return Firewall(settings.table)
    policy, grants = force.policy, force.policy.timed
    known = former.shares if former and former.grants is grants else {}
    endpoints = force.endpoints.endpoints if settings.inside else (force.endpoints.host,)
    shares = {each: known.get(each) or _share(policy, each, settings.log_rate) for each in endpoints}
    chains = _inside(settings) if settings.inside else {}
    if settings.host:
        chains |= _host(settings, force.endpoints.host)
    maps: dict[str, dict[Key, str]] = {name: {} for name in MAPS}
    networks: dict[str, list[Owned]] = {}
    opened: dict[str, Mapping[Key, str]] = {}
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
    chains |= intercept.chains(settings)
    return Firewall(settings.table, chains, {**maps, **opened}, shares, grants)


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
    chain = Chain(((Mark(_BRIDGED, sets=True),),), hook=Hook("filter", "forward", -200))
    return Firewall(table, {"dnsproxy/bridged": chain}, {})


def chain_name(endpoint: Endpoint) -> str:
    """Return the name of an endpoint's chain. All chains of ours have a slash in their names."""
    return f"ep.{endpoint.key}"


def owned(prefix: Network, owner: str) -> Owned:
    """Return a prefix with its owner, as `disjoint` takes it."""
    bits, first = prefix.max_prefixlen, int(prefix.network_address)
    after = first + (1 << bits - prefix.prefixlen)
    end = b"" if after >> bits else after.to_bytes(bits // 8)
    return first.to_bytes(bits // 8), prefix.prefixlen, end, owner


def disjoint(prefixes: Iterable[Owned]) -> dict[Key, str]:
    """Return ranges that do not overlap: each address belongs to the longest prefix that has it."""
    found: dict[Key, str] = {}
    outer: list[tuple[bytes, str]] = []  # the prefixes around the present address: end and owner
    at = b""
    for first, _, after, owner in [*sorted(prefixes), (_END, 0, b"", "")]:
        while outer and (outer[-1][0] or _END) <= first:
            end, inner = outer.pop()
            if at != end:
                found[at, end] = inner
            at = end
        if outer and at != first:
            found[at, first] = outer[-1][1]
        at = first
        outer.append((after, owner))
    return found


_END = b"\xff" * 17  # greater than every address


def sets_of(table: TableId, name: str, chain: Chain) -> list[SetSpec]:
    """Return the endpoint's own sets that the rules of a chain name."""
    endpoint = name.removeprefix("ep.")
    return [
        endpoint_set(table, endpoint, version, ports=ports, until=until)
        for ports, version, until in chain.kinds
    ]


# --- From what is there to what is wanted ---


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
    before, after = _portions(endpoints, size), _portions(old_endpoints, size)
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
        if elements != (known := others.maps.get(name, elements))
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
    blocks = [_map_text(name, elements) for name, elements in firewall.maps.items()]
    for name, chain in firewall.chains.items():
        sets = sets_of(firewall.table, name, chain)
        blocks += [block(f"set {spec.name}", [f"type {' . '.join(key_types(spec))}"]) for spec in sets]
        blocks.append(chain_text(name, chain))
    return "\n".join(block(f"table {' '.join(firewall.table)}", chained.from_iterable(blocks))) + "\n"


def _map_text(name: str, elements: Mapping[Key, str]) -> Sequence[str]:
    kind, verdict = ("map", " : verdict") if name in MAPS else ("set", "")
    lines = [f"type {key_type(name)}{verdict}", *(["flags interval"] if name != MACS else [])]
    leading = [key_text(name, key) + (f" : goto {chain}" if chain else "") for key, chain in elements.items()]
    return block(f"{kind} {name}", [*lines, *([f"elements = {{ {', '.join(leading)} }}"] if leading else [])])


def key_text(name: str, key: Key) -> str:
    """Return a MAC address, an address, a prefix or a range as nft writes it."""
    first, after = key
    if name == MACS:
        return first.hex(":")
    start = int.from_bytes(first)
    size = (int.from_bytes(after) if after else 1 << 8 * len(first)) - start
    if size & (size - 1) or start % size:
        return f"{to_text(first)}-{to_text((start + size - 1).to_bytes(len(first)))}"
    length = 8 * len(first) + 1 - size.bit_length()
    return to_text(first) if size == 1 else f"{to_text(first)}/{length}"
