"""Assembles the firewall that the rules in force want, from the shared chains and each endpoint's share.

The rules change with every pod and every grant, and nearly all endpoints stay as they were. So `wanted` takes
the *former* firewall, and reuses its parts by this rule:

**A part is reused if the value that it was made from is still the same object.** Comparing the contents would
take about as long as making the part again. So whoever changes one of these values has to replace the object,
and must never change it in place. An equal but new object only costs time.

    the part                    is reused while this is the same object
    the sets of a group         the group's `Members`
    an endpoint's share         `Policy.timed`, which is new with each policy, timed grant and timed audit
    that share, failing this    the endpoint's `Connections`; shares.py then checks the kinds of its sets

For example, a grant for the endpoint `tv` replaces `Policy.timed`, so every share is looked at. All endpoints
still have their `Connections`, and only `tv` needs another kind of set, so only its chain is made again. The
other chains remain the same objects, which lets transactions.py skip them without comparing their rules.

Small values are compared by content. A share is not reused if a set that its rules name has got another name,
or if the node has begun to have pods or IPVS. The chains for DNS have their own key (intercept.py).
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.firewall import (
    arrivals,
    checks,
    common,
    disguise,
    floods,
    intercept,
    ipvs,
    managed,
    senders,
    units,
)
from dnsproxy.firewall.chains import Lookup
from dnsproxy.firewall.maps import (
    DNS_MAPS,
    HAIRPIN,
    MAPS,
    NAT_SERVERS,
    ORIGINALS,
    USED,
    WAYS,
    Key,
    NamedSets,
    Owned,
    disjoint,
    group_set,
    group_sets,
    is_fixed,
    neighbour_sets,
)
from dnsproxy.firewall.ruleset import Firewall, sets_of
from dnsproxy.firewall.shares import Share, ShareMaker, chain_name
from dnsproxy.namemanager.elements import VERSIONS, SetSpec

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from dnsproxy.firewall.chains import Rule, Statement
    from dnsproxy.firewall.settings import Settings
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.groups import Group
    from dnsproxy.rules.snapshot import InForce


def wanted(force: InForce, settings: Settings, former: Firewall | None = None) -> Firewall:
    """Return the firewall for the rules in force; if they govern nobody, it has no chains.

    `former` is the last one for the same settings. It spares the work for endpoints that have not changed.
    """
    if former is not None and (same_rules := _with_other_peers(former, force, settings)):
        return same_rules

    # Complete the settings with what the sources have found. `local` are the endpoints of units and users.
    given_settings, local = settings, force.endpoints.local
    names = dict.fromkeys((*settings.inside, *(interface.name for interface in force.interfaces)))
    # A query for an address that this host lacks is routed away: redirect none there, and expect none.
    served = tuple(address for address in settings.listeners if address not in force.dns.unserved)
    settings = replace(settings, inside=tuple(names), managed=force.interfaces, listeners=served)
    settings = replace(settings, ipvs=force.ipvs and bool(force.interfaces), has_units=bool(local))
    if not (settings.inside or settings.judges_programs):
        return Firewall(settings.table)

    # Compile the chains of each endpoint. Without inside interfaces, only this host's programs are filtered.
    if former is None or _endpoint_rules_differ(former, settings):
        former = Firewall(settings.table)
    grants = force.policy.timed
    programs = (force.endpoints.host, *local) if settings.host else local
    endpoints = force.endpoints.endpoints if settings.inside else programs
    groups = _sets_of_groups(force, former)
    aliases = _aliases(groups)
    known = former.shares if former.grants is grants and aliases == _aliases(former.groups) else {}
    maker = ShareMaker(
        force.policy,
        settings.log_rate,
        aliases,
        former.shares,
        ipvs=settings.ipvs,
        hairpin=settings.has_pods,
        judges_host=settings.host,
    )
    shares = {endpoint: known.get(endpoint) or maker.share(endpoint) for endpoint in endpoints}
    dns = intercept.DnsChains(force, former.dns)
    routes = {
        endpoint: dns.of(endpoint, closed=bool(share.problem)).name for endpoint, share in shares.items()
    }

    # Begin with the base chains, and the maps that lead from a sender to its endpoint.
    chains = common.chains(settings, chain_name(force.endpoints.host), local)
    has_same_senders = routes == former.routes
    maps = {name: former.maps[name] for name in MAPS} if has_same_senders else _maps(shares, routes)
    # These sets begin empty. Packets fill them, or the daemon does from the neighbour table.
    maps |= {name: {} for name in (*ORIGINALS, *WAYS, *floods.SETS)} | neighbour_sets((), {})
    if settings.transparent_ports:
        maps |= {name: {} for name in NAT_SERVERS.values()}
    maps |= {name: {} for name in USED.values()}
    chains |= senders.chains(settings)
    maps |= senders.sets(settings)

    # Add the chain of each endpoint, with the chains and sets that its rules name.
    groups_in_use: set[str] = set()
    for share in shares.values():
        chains[share.name] = share.chain
        if share.parts or share.opened or groups:  # most endpoints have names only
            chains.update(share.parts)
            maps.update(share.opened)
            groups_in_use.update(share.groups)

    # Add the interception of DNS, and the checks of server names if some endpoint has one.
    chains |= intercept.chains(force, settings) | disguise.chains(settings) | arrivals.chains(settings)
    if any(share.has_checks for share in shares.values()):
        chains |= checks.chains(settings)
        maps |= checks.sets(settings)
    for name, chain, sets in dns.used.values():
        chains[name] = chain
        maps.update(sets)
    chains |= intercept.unit_chains(force, settings, {each: dns.used[routes[each]].chain for each in local})

    # Add the sets for units, for the groups that some rule names, and for pods and containers.
    maps |= units.sets(local)
    for sets in groups.values():
        maps.update((name, elements) for name, elements in sets.items() if name in groups_in_use)
    if settings.managed:
        maps.update(managed.link_sets(endpoints))
        maps.update(managed.file_mac_sets(endpoints))
        maps.update(managed.engine_sets(force))
        maps.update(managed.hairpin_sets(endpoints) if settings.has_pods else {})
    origin = force, given_settings, shares
    return Firewall(settings.table, chains, maps, shares, grants, force.peers, groups, dns, routes, origin)


def _endpoint_rules_differ(former: Firewall, settings: Settings) -> bool:
    """Tell whether the former chains of the endpoints were made for another kind of node."""
    had_ipvs, had_pods = ipvs.VERDICT in former.chains, HAIRPIN[4] in former.maps
    return (settings.ipvs, settings.has_pods) != (had_ipvs, had_pods)


def _sets_of_groups(force: InForce, former: Firewall) -> dict[Group, NamedSets]:
    """Return the sets of each group. Those of a group with unchanged members are reused."""
    groups: dict[Group, NamedSets] = {}
    for group, members in force.peers.items():
        is_unchanged = former.peers.get(group) is members
        groups[group] = former.groups[group] if is_unchanged else dict(group_sets(group, members))
    return groups


def _with_other_peers(former: Firewall, force: InForce, settings: Settings) -> Firewall | None:
    """Return the next firewall if only the members of groups have changed, as they do with every pod."""
    if former.origin is None or former.grants is not force.policy.timed:
        return None
    last, last_settings, shares = former.origin
    if shares is not former.shares or last_settings != settings or last.peers.keys() != force.peers.keys():
        return None
    if replace(last, peers=force.peers) != force:  # Something other than the members differs.
        return None
    groups, maps = _sets_of_groups(force, former), dict(former.maps)
    for group, sets in groups.items():
        if sets is not former.groups[group]:
            if sets.keys() != former.groups[group].keys():  # it is named after its content, so rules change
                return None
            maps.update((name, elements) for name, elements in sets.items() if name in maps)
    return replace(former, maps=maps, peers=force.peers, groups=groups, origin=(force, settings, shares))


def _aliases(groups: Mapping[Group, NamedSets]) -> dict[str, str]:
    """Map the usual name of a group's set to its real name, for the sets named after their content."""
    return {
        group_set(group, version): name
        for group, sets in groups.items()
        for version, name in zip(VERSIONS, sets, strict=True)
        if is_fixed(name)
    }


def _maps(shares: Mapping[Endpoint, Share], routes: Mapping[Endpoint, str]) -> dict[str, Mapping[Key, str]]:
    """Return the maps that lead from a sender to the chain of its endpoint, and to that for its DNS."""
    maps: dict[str, dict[Key, str]] = {name: {} for name in MAPS}
    networks: dict[str, list[Owned]] = {}
    for share in shares.values():
        for name, key in share.elements:
            maps[name][key] = share.name
        for name, network in share.networks:
            networks.setdefault(name, []).append(network)
    # The ranges in a map must not overlap, but one endpoint's network may contain the addresses of another.
    # So single addresses are written as prefixes of full length, and all are cut into disjoint ranges.
    for name, around in networks.items():
        single = ((first, 8 * len(first), after, chain) for (first, after), chain in maps[name].items())
        maps[name] = disjoint([*around, *single])
    dns_of = {shares[endpoint].name: name for endpoint, name in routes.items()}
    for name, twin in DNS_MAPS.items():
        maps[twin] = {key: dns_of[chain] for key, chain in maps[name].items()}
    return {**maps}


def with_copies(firewall: Firewall, frozen: Mapping[SetSpec, str]) -> Firewall:
    """Return a firewall that looks into copies of the `frozen` sets, each given with its copy's prefix."""
    prefixes = {spec.name: prefix for spec, prefix in frozen.items()}

    def redirected(rule: Rule, endpoint: str) -> Iterator[Statement]:
        for statement in rule:
            if isinstance(statement, Lookup) and (prefix := prefixes.get(statement.name.format(endpoint))):
                yield replace(statement, name=prefix + statement.name.removeprefix("ep."))
            else:
                yield statement

    chains = dict(firewall.chains)
    for name, chain in firewall.chains.items():
        if any(spec in frozen for spec in sets_of(firewall.table, name, chain)):
            rules = (tuple(redirected(rule, chain.endpoint)) for rule in chain.rules)
            chains[name] = chain._replace(rules=tuple(rules))
    return replace(firewall, chains=chains)
