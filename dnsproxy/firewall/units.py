"""The rules that tell units and users from the other programs of this host. See docs/design/units.md.

A packet's socket leads to the chain of its endpoint, in place of the host's. A query is intercepted like one
of the host, but in a conntrack zone of its endpoint, and SNAT gives it the address by which the proxy knows
that endpoint. Other connections get that address as a label, for the parts of the daemon that ask conntrack.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.errors import FirewallError
from dnsproxy.firewall import floods
from dnsproxy.firewall.chains import (
    ACCEPT,
    DROP,
    PROHIBITED,
    RETURN,
    Chain,
    Hook,
    InSlice,
    Label,
    Lookup,
    Match,
    SourceNat,
    Update,
    Verdict,
    Zone,
)
from dnsproxy.firewall.disguise import AFTER_FILTERS
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import UNIT_SOURCES, unit_streams
from dnsproxy.firewall.settings import KEEPING_ZONES, PROXY_ZONES, ZONES_OF_A_KIND
from dnsproxy.firewall.shares import chain_name
from dnsproxy.linux import labels
from dnsproxy.rules.units import number_of, slice_path
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from dnsproxy.firewall.chains import Rule, Statement
    from dnsproxy.firewall.maps import NamedSets
    from dnsproxy.firewall.settings import Settings
    from dnsproxy.rules.endpoints import Endpoint

DNS: Final = "dnsproxy/dns-units"
DIRECT_DNS: Final = "dnsproxy/dns-units-direct"
_LABELS: Final = "dnsproxy/label"
_BEFORE_MASQUERADING, _BEFORE_OWN_PORTS, _AFTER_COUNTING = 90, -2, AFTER_FILTERS + 2  # priorities

FROM_LINK: Final = Match("ip6 saddr", "fe80::-fe81::")  # a link-local sender
_TCP: Final = Match("meta l4proto", "tcp")
# The last packets of a TCP connection are sent after its program has closed the socket. They have no user,
# and some have no control group either. No user has the ID 0xFFFFFFFF, so this matches each packet with one.
_HAS_OWNER: Final = Match("meta skuid", str(0xFFFF_FFFF), differs=True)
_KINDS: Final = (KEEPING_ZONES, PROXY_ZONES)
_BOTH_KINDS: Final = 0xFFFF ^ KEEPING_ZONES ^ PROXY_ZONES  # a mask under which an endpoint's zones are equal
# This mask also drops the endpoint's number, so the test matches the zones of all units and users.
_IN_ANY_ZONE: Final = Match(
    f"ct original zone & {_BOTH_KINDS & -ZONES_OF_A_KIND}", str(KEEPING_ZONES & PROXY_ZONES)
)

# The outer packets of a tunnel count as those of the program that has sent the inner one. All programs share
# that flow, so refusing one of them must not mark it as revoked.
SHARED_FLOW: Final[Rule] = (
    Match("iif", "0"),  # from this host
    Match("meta l4proto", "udp"),
    Label(labels.ANY, labels.ANY, differs=True),  # No unit or user has opened the flow.
    PROHIBITED,
)


def sent_by(ids: range) -> Match:
    """Return the test for the sockets of a range of user IDs."""
    return Match("meta skuid", str(ids[0]) if ids[0] == ids[-1] else f"{ids[0]}-{ids[-1]}")


def _senders(endpoints: Sequence[Endpoint]) -> Iterator[tuple[Statement, Endpoint]]:
    """Yield the tests for the sockets of each endpoint. A slice counts before the user that runs in it."""
    for endpoint in endpoints:
        if endpoint.cgroup:
            yield InSlice(slice_path(endpoint.key), endpoint.cgroup), endpoint
    for endpoint in endpoints:
        for uid in endpoint.uids:
            yield Match("meta skuid", str(uid)), endpoint
        for ids in endpoint.subordinate_ids:
            yield sent_by(ids), endpoint


def _label(endpoint: Endpoint) -> int:
    return labels.label_of(endpoint.single_addresses[0])


def _streams(endpoint: Endpoint) -> str:
    """Return the name of the set with the source ports of an endpoint's DNS connections over TCP."""
    return unit_streams(number_of(endpoint.key))


def _is_stream_of(endpoint: Endpoint) -> Lookup:
    return Lookup(("tcp sport",), _streams(endpoint))


def _dns_chain(endpoint: Endpoint) -> str:
    return f"dnsproxy/unit-dns.{endpoint.key}"


def to_endpoints(endpoints: Sequence[Endpoint], others: Verdict) -> Iterator[Rule]:
    """Yield the output rules that lead to these endpoints' chains. Other programs' packets go to `others`."""
    yield Match("ct state", "new"), Verdict("jump", _LABELS)
    # Conntrack may give a new connection the entry of an old one from the same port.
    yield Match("ct state", "established"), Match("tcp flags", "syn"), Verdict("jump", _LABELS)
    for sender, endpoint in _senders(endpoints):
        yield sender, Verdict("goto", chain_name(endpoint))
    yield _HAS_OWNER, others
    # The packets that are left have no owner any more, so the label of their connection tells the endpoint.
    for endpoint in endpoints:
        yield _TCP, Label(_label(endpoint), labels.FIELD), Verdict("goto", chain_name(endpoint))
    # NAT leaves an invalid packet alone, so it would reach the server that the query was meant for.
    for endpoint in endpoints:
        yield Match("tcp dport", str(DNS_PORT)), _is_stream_of(endpoint), DROP


def _zone_numbers(endpoints: Sequence[Endpoint], settings: Settings) -> dict[Endpoint, int]:
    """Return the place of each endpoint among the zones of a kind. It changes only after a collision."""
    # Each port of the proxy is also the number of a zone (intercept.py), which no endpoint may get.
    ports = (port for port in settings.redirect_ports if port - port % ZONES_OF_A_KIND in _KINDS)
    taken = {port % ZONES_OF_A_KIND for port in ports}
    if len(endpoints) + len(taken) > ZONES_OF_A_KIND:
        raise FirewallError(f"at most {ZONES_OF_A_KIND:,} endpoints can have units or users")
    numbers = {}
    for endpoint in sorted(endpoints, key=lambda endpoint: endpoint.key):
        number = number_of(endpoint.key) % ZONES_OF_A_KIND
        while number in taken:
            number = (number + 1) % ZONES_OF_A_KIND
        taken.add(number)
        numbers[endpoint] = number
    return numbers


def chains(
    dns_rules: Mapping[Endpoint, Sequence[Rule]], kinds: Mapping[Verdict, int], settings: Settings
) -> dict[str, Chain]:
    """Return the chains for these endpoints, each given with the rules that choose the way of its queries.

    Where such a rule ends in a verdict among `kinds`, the query gets the endpoint's zone of that kind.
    """
    endpoints = list(dns_rules)
    if not endpoints:
        return {}
    zones = _zone_numbers(endpoints, settings)
    found = {
        _dns_chain(endpoint): Chain(tuple(_in_own_zones(endpoint, rules, kinds, zones[endpoint])))
        for endpoint, rules in dns_rules.items()
    }
    direct: list[Rule] = []  # for queries that are sent to a listener on another port than 53
    labelling: list[Rule] = []
    for sender, endpoint in _senders(endpoints):
        direct.append((sender, Zone(PROXY_ZONES + zones[endpoint]), ACCEPT))
        labelling.append((sender, Label(_label(endpoint)), RETURN))
    sources: list[Rule] = []
    for endpoint in endpoints:
        sources += _source_rules(endpoint, zones[endpoint])
    # The sets have the addresses that the proxy sees, and a query has that only after SNAT.
    limits: Iterator[Rule] = ((_IN_ANY_ZONE, *rule) for rule in floods.limiting_rules())
    return found | {
        DNS: Chain(tuple(_to_dns_chains(endpoints))),
        DIRECT_DNS: Chain(tuple(direct)),
        _LABELS: Chain(tuple(labelling)),
        "dnsproxy/unit-sources": Chain(tuple(sources), hook=Hook("nat", "postrouting", _BEFORE_MASQUERADING)),
        "dnsproxy/unit-guard": Chain(tuple(_guard()), hook=Hook("filter", "input", _BEFORE_OWN_PORTS)),
        "dnsproxy/unit-floods": Chain(tuple(limits), hook=Hook("filter", "input", _AFTER_COUNTING)),
    }


def _to_dns_chains(endpoints: Sequence[Endpoint]) -> Iterator[Rule]:
    """Yield the rules that lead a query to the DNS chain of its endpoint, by its socket or else its port."""
    for sender, endpoint in _senders(endpoints):
        yield sender, Verdict("goto", _dns_chain(endpoint))
    yield _HAS_OWNER, RETURN
    for endpoint in endpoints:
        yield _is_stream_of(endpoint), Verdict("goto", _dns_chain(endpoint))


def _guard() -> Iterator[Rule]:
    """Yield the rules that drop packets from an endpoint's address unless SNAT has given them that.

    Any program can bind a loopback address.
    """
    yield _IN_ANY_ZONE, ACCEPT
    yield Match("ct direction", "reply"), ACCEPT
    for version, ip in IP.items():
        yield Lookup((f"{ip} saddr",), UNIT_SOURCES[version]), DROP


def _source_rules(endpoint: Endpoint, number: int) -> Iterator[Rule]:
    """Yield the rules that give the queries in an endpoint's zones the addresses of that endpoint."""
    in_zones = Match(f"ct original zone & {_BOTH_KINDS}", str((KEEPING_ZONES + number) & _BOTH_KINDS))
    # A socket that asks a server such as fe80::1 gets its reply only through a link-local address. That rule
    # comes first, because the one for all of IPv6 would match too.
    for prefix in sorted(endpoint.prefixes, key=lambda prefix: not prefix.is_link_local):
        sender = FROM_LINK if prefix.is_link_local else Match("meta nfproto", f"ipv{prefix.version}")
        yield in_zones, sender, SourceNat(str(prefix.network_address))


def _in_own_zones(
    endpoint: Endpoint, rules: Sequence[Rule], kinds: Mapping[Verdict, int], number: int
) -> Iterator[Rule]:
    """Yield the rules for DNS with the endpoint's own zones. They also note the port of each stream."""
    for *conditions, verdict in rules:
        if isinstance(verdict, Verdict) and verdict in kinds:
            yield *conditions, _TCP, Update(_streams(endpoint), ("tcp sport",))
            yield *conditions, Zone(kinds[verdict] + number), ACCEPT
        else:
            yield *conditions, verdict


def sets(endpoints: Sequence[Endpoint]) -> NamedSets:
    """Return the sets that `chains` needs."""
    if not endpoints:
        return {}
    found: dict[str, dict[tuple[bytes, bytes], str]] = {_streams(each): {} for each in endpoints}
    found |= {name: {} for name in UNIT_SOURCES.values()}
    for endpoint in endpoints:
        for prefix in endpoint.prefixes:
            found[UNIT_SOURCES[prefix.version]][prefix.network_address.packed, b""] = ""
    return found
