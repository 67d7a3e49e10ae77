"""The rules for interfaces with pods or containers behind them, which come and go faster than we learn of it.

A sender there is *unknown* if no endpoint has its address, or if that endpoint is behind another link: the
address was reused, or forged. The kernel checks the link itself, so this holds while the daemon is down.

An endpoint may have a whole network, such as 0.0.0.0/0, and would then own each new container. So on the
bridges of an engine, a *newcomer* is unknown too: a sender behind a veth whose address no endpoint has by
itself (SINGLE). Only OPEN_LINKS may send from any address: the veths that lead to no container, those of
containers without a policy, and those of containers that a route of this host leads through.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import ACCEPT, DROP, Chain, Hook, Lookup, Mark, Match, Rule
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import (
    FILE_MACS,
    HAIRPIN,
    LINKED,
    LINKS,
    MANAGED,
    OPEN_LINKS,
    PUBLISHED,
    SINGLE,
    TAKEN_DNS,
    Key,
)
from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.destinations import host_is_judged, is_selected
from dnsproxy.rules.groups import socket_key

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.firewall.chains import Verdict
    from dnsproxy.firewall.maps import NamedSets
    from dnsproxy.rules.endpoints import Endpoint, ManagedInterface
    from dnsproxy.rules.snapshot import InForce

CHAIN: Final = "dnsproxy/links"
_WRONG_LINK, _NEWCOMER = 0x04000000, 0x02000000  # bits of the packet's mark
_FIRST: Final = -320  # the priority: before DNS is intercepted


def arrives(interface: ManagedInterface, *, differs: bool = False) -> Match:
    """Return the statement that matches packets from an interface."""
    return Match("iifname", f'"{interface.name}"', differs)


def _wrong_link(version: int) -> Rule:
    """Return the rule that marks a packet if its source address is bound to another link than it came by."""
    sender = f"{IP[version]} saddr"
    return (
        Lookup((sender,), LINKED[version]),
        Lookup((sender, "iif"), LINKS[version], differs=True),
        Mark(_WRONG_LINK, sets=True),
    )


# Only a chain of the family "bridge" sees the port by which a packet came.
BRIDGE_CHAIN: Final = Chain(
    tuple((Match("meta protocol", ip), *_wrong_link(version)) for version, ip in IP.items()),
    hook=Hook("filter", "prerouting", _FIRST),
)


_NEWCOMER_RULES: Final = tuple(
    (
        Match("meta protocol", ip),
        Lookup((f"{ip} saddr",), SINGLE[version], differs=True),
        Match("meta iifkind", '"veth"'),
        Lookup(("iif",), OPEN_LINKS, differs=True),
        Mark(_NEWCOMER, sets=True),
    )
    for version, ip in IP.items()
)


def bridge_part(sets: NamedSets) -> tuple[Chain, NamedSets]:
    """Return the chain for the table of the family "bridge", and the sets that its rules name."""
    rules, names = BRIDGE_CHAIN.rules, [*LINKED.values(), *LINKS.values()]
    if OPEN_LINKS in sets:  # Only a container engine has this set; see `engine_sets`.
        rules += _NEWCOMER_RULES
        names += [*SINGLE.values(), OPEN_LINKS]
    return BRIDGE_CHAIN._replace(rules=rules), {name: sets[name] for name in names}


def chain(interfaces: tuple[ManagedInterface, ...]) -> Chain:
    """Return the chain that finds packets from a wrong link. Their DNS must not reach the proxy either."""
    routed = ((Match("meta iifkind", '"veth"'), *_wrong_link(version)) for version in IP)
    dropped = ((Mark(_WRONG_LINK), arrives(interface), DROP) for interface in interfaces if interface.hold)
    return Chain((*routed, *dropped), hook=Hook("filter", "prerouting", _FIRST))


def before_senders(interfaces: Iterable[ManagedInterface]) -> Iterator[Rule]:
    """Yield the rules that keep a free newcomer from the policy of its address's former owner."""
    return ((Mark(_WRONG_LINK), arrives(interface), ACCEPT) for interface in interfaces if not interface.hold)


def newcomers(interfaces: Iterable[ManagedInterface], verdict: Verdict) -> Iterator[Rule]:
    """Yield the rules that keep a new container from the policy of a network that has its address."""
    holding = (interface for interface in interfaces if interface.holds_newcomers)
    return ((Mark(_NEWCOMER), arrives(interface), verdict) for interface in holding)


def before_file_macs(interfaces: tuple[ManagedInterface, ...], maps: Mapping[int, str]) -> Iterator[Rule]:
    """Yield the rules that find pods and containers by address, even if a file has their MAC address."""
    if not interfaces:
        return
    is_of_file = Lookup(("ether saddr",), FILE_MACS)
    for version, ip in IP.items():
        sender = (f"{ip} saddr",)
        yield is_of_file, Lookup(sender, MANAGED[version]), Lookup(sender, maps[version], verdicts=True)


def taken_dns(interfaces: tuple[ManagedInterface, ...], keep: Verdict) -> Iterator[Rule]:
    """Yield the rules for queries of containers that must come to the proxy, though others like them pass.

    They are those of newcomers, and those for a server on the same bridge or on this host (TAKEN_DNS).
    """
    yield from newcomers(interfaces, keep)
    if _has_engine(interfaces):
        for version, ip in IP.items():
            yield Lookup((f"{ip} saddr", f"{ip} daddr"), TAKEN_DNS[version]), keep


def published_ports(interfaces: Iterable[ManagedInterface]) -> Iterator[Rule]:
    """Yield the rules by which this host reaches its own ports that lead to containers.

    Such a packet has the container's address here: after DNAT, or because the engine's relay has sent it.
    """
    if _has_engine(interfaces):
        for version, ip in IP.items():
            yield Lookup((f"{ip} daddr", "meta l4proto", "th dport"), PUBLISHED[version]), ACCEPT


def _has_engine(interfaces: Iterable[ManagedInterface]) -> bool:
    """Tell whether one of the interfaces is a bridge of Docker or Podman. Only those have `others`."""
    return any(interface.others is not None for interface in interfaces)


def strangers(interfaces: Iterable[ManagedInterface]) -> Iterator[Rule]:
    """Yield the rules for senders without an endpoint. A drop is silent, so the sender tries again."""
    return ((arrives(interface), DROP if interface.hold else ACCEPT) for interface in interfaces)


def engine_sets(force: InForce) -> NamedSets:
    """Return the sets that the rules for the bridges of a container engine name."""
    if not _has_engine(force.interfaces):
        return {}
    names = (*SINGLE.values(), *PUBLISHED.values(), *TAKEN_DNS.values())
    sets: dict[str, dict[Key, str]] = {name: {} for name in names}
    open_links = {
        link for interface in force.interfaces if interface.others for link in interface.others.veths
    }
    for endpoint in force.endpoints.endpoints:
        if endpoint.links and not is_selected(force, endpoint):
            open_links.update(endpoint.links)
        taken_servers = _taken_servers(force, endpoint)
        for address in endpoint.single_addresses:
            version = version_of(address)
            # A key with b"" is a single value and no range, and the element of a set leads to no chain.
            sets[SINGLE[version]][address, b""] = ""
            for port in endpoint.published:
                sets[PUBLISHED[version]][socket_key(address, *port), b""] = ""
            for server in taken_servers:
                if version_of(server) == version:
                    sets[TAKEN_DNS[version]][address + server, b""] = ""
    return {**sets, OPEN_LINKS: {(link.to_bytes(4, sys.byteorder), b""): "" for link in open_links}}


def _taken_servers(force: InForce, endpoint: Endpoint) -> tuple[bytes, ...]:
    """Return the DNS servers on its bridge or on this host for which we intercept a container's queries."""
    if is_selected(force, endpoint):  # A server on its own bridge would be a way around its policy.
        return endpoint.neighbour_servers
    # A relay on this host passes queries on as the host's own, so the host's policy would judge them.
    return endpoint.relays if host_is_judged(force) else ()


@lru_cache(1)
def link_sets(endpoints: tuple[Endpoint, ...]) -> Mapping[str, Mapping[Key, str]]:
    """Return the sets of the addresses that are bound to links, alone and with their links."""
    sets: dict[str, dict[Key, str]] = {name: {} for name in (*LINKED.values(), *LINKS.values())}
    for endpoint in endpoints:
        for link in endpoint.links:
            for prefix in endpoint.prefixes:
                address = prefix.network_address.packed
                sets[LINKED[prefix.version]][address, b""] = ""
                sets[LINKS[prefix.version]][address + link.to_bytes(4, sys.byteorder), b""] = ""
    return sets


@lru_cache(1)
def file_mac_sets(endpoints: tuple[Endpoint, ...]) -> Mapping[str, Mapping[Key, str]]:
    """Return the MAC addresses of the endpoints for `clients`, and the addresses to which they yield."""
    sets: dict[str, dict[Key, str]] = {name: {} for name in MANAGED.values()}
    of_files = (endpoint for endpoint in endpoints if endpoint.short_file)
    sets[FILE_MACS] = {(mac, b""): "" for endpoint in of_files for mac in endpoint.macs}
    if not sets[FILE_MACS]:  # No rule reads the addresses then, so a new pod need not write them.
        return sets
    for endpoint in endpoints:
        if endpoint.managed:
            for address in endpoint.single_addresses:
                sets[MANAGED[version_of(address)]][address, b""] = ""
    return sets


@lru_cache(1)
def hairpin_sets(endpoints: tuple[Endpoint, ...]) -> Mapping[str, Mapping[Key, str]]:
    """Return the sets that match a packet from a pod to itself."""
    sets: dict[str, dict[Key, str]] = {name: {} for name in HAIRPIN.values()}
    for endpoint in endpoints:
        if endpoint.is_pod:
            for address in endpoint.single_addresses:
                sets[HAIRPIN[version_of(address)]][address + address, b""] = ""
    return sets
