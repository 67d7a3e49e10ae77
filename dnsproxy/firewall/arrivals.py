"""The rules that count queries on their way to the proxy, and again when they have passed all other tables.

At both places, a set also notes the interface, the protocol and the proxy's port. Each query renews the
timeout of its element, so the elements tell when a query was last sent and when one last arrived. A client
chooses no part of that key, and cannot fill the sets.

Only the first packet of a flow counts, and only if the kernel itself would deliver it. Otherwise one client
could make it look as if another firewall dropped queries.
"""

from __future__ import annotations

import os
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.firewall.chains import ACCEPT, RETURN, Chain, Counter, Hook, Match, Update, Verdict
from dnsproxy.firewall.disguise import AFTER_FILTERS
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import ARRIVED, SENT
from dnsproxy.firewall.settings import HOST_INTERFACE

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.firewall.settings import Settings

# The chains with the counters.
SENT_BY_CLIENTS, SENT_BY_HOST, ARRIVAL = "dnsproxy/sent", "dnsproxy/host-sent", "dnsproxy/arrived"

# In place of a port, for the queries that clients send to a listener themselves. Many firewalls accept all
# that is behind NAT, so these can be lost while the others arrive at the same port.
DIRECT: Final = 0

_AFTER_CONNTRACK: Final = -180  # a priority
_NEW: Final = Match("ct state", "new")  # conntrack takes a packet with a wrong checksum for invalid
# These rules skip the packets that the kernel would not deliver as the start of a query.
_MALFORMED: Final[tuple[Rule, ...]] = (
    (Match("tcp flags", "syn", differs=True), RETURN),
    (Match("meta pkttype", "host", differs=True), RETURN),
    (Match("ip hdrlength", "5", differs=True), RETURN),  # the kernel drops most IP options
    (Match("ip saddr", "0.0.0.0"), RETURN),
)


class Way(NamedTuple):
    """One way of queries to the proxy: interface, IP version, protocol and final port."""

    interface: str
    version: int
    protocol: int
    port: int


def way_of(key: bytes, version: int) -> Way:
    """Return the way that the key of an element stands for."""
    # The key has 16 octets for the interface's name, and then the protocol and the port, each padded to 4.
    interface = os.fsdecode(key[:16].rstrip(b"\0"))
    return Way(interface, version, key[16], int.from_bytes(key[20:22]))


def chains(settings: Settings) -> dict[str, Chain]:
    """Return the chains that count queries."""
    interfaces = (*settings.inside, HOST_INTERFACE) if settings.judges_programs else settings.inside
    arriving = (
        (_NEW, Match("iifname", f'"{interface}"'), Verdict("goto", ARRIVAL)) for interface in interfaces
    )
    found = {
        ARRIVAL: Chain(
            (*_MALFORMED, *_tally(settings, ARRIVED, "iifname"), *_tally_direct(settings, ARRIVED))
        ),
        "dnsproxy/count-arrived": Chain(tuple(arriving), hook=Hook("filter", "input", AFTER_FILTERS + 1)),
    }
    if settings.inside:
        # Our own rules drop a packet with a forged sender, so it must not count as sent.
        unroutable = _NEW, Match("fib saddr . iif oif", "missing"), ACCEPT
        sending = (
            (_NEW, Match("iifname", f'"{interface}"'), Verdict("goto", SENT_BY_CLIENTS))
            for interface in settings.inside
        )
        found[SENT_BY_CLIENTS] = Chain(
            (*_MALFORMED, *_tally(settings, SENT, "iifname"), *_tally_direct(settings, SENT))
        )
        found["dnsproxy/count-sent"] = Chain(
            (unroutable, *sending), hook=Hook("filter", "prerouting", _AFTER_CONNTRACK)
        )
    if settings.judges_programs:
        # A query of this host has no incoming interface yet. It will arrive by the loopback.
        found[SENT_BY_HOST] = Chain((*_MALFORMED, *_tally(settings, SENT, f'"{HOST_INTERFACE}"')))
        found["dnsproxy/count-host-sent"] = Chain(
            ((_NEW, Verdict("goto", SENT_BY_HOST)),), hook=Hook("filter", "output", _AFTER_CONNTRACK)
        )
    return found


def _tally(settings: Settings, sets: Mapping[int, str], interface: str) -> Iterator[Rule]:
    """Yield the rules that count intercepted queries. The number of their zone is their final port."""
    for version in IP:
        for port in (*settings.redirect_ports, *settings.transparent_ports):
            note = Update(sets[version], (interface, "meta l4proto", str(port)))
            for zone in settings.zones(port):
                yield _family(version), zone, Counter(), note, RETURN


def _tally_direct(settings: Settings, sets: Mapping[int, str]) -> Iterator[Rule]:
    """Yield the rules that count the queries which clients send to a listener themselves."""
    port = str(settings.port)
    for text in settings.listeners:
        address = ip_address(text.partition("%")[0])
        if address.is_loopback:
            continue
        if address.is_unspecified:  # This listener has every address of this host.
            target: Rule = _family(address.version), Match("fib daddr . iif type", "local")
        else:
            target = (Match(f"{IP[address.version]} daddr", str(address)),)
        note = Update(sets[address.version], ("iifname", "meta l4proto", str(DIRECT)))
        from_client = Match("iifname", f'"{HOST_INTERFACE}"', differs=True)
        for protocol in ("udp", "tcp"):
            yield from_client, *target, Match(f"{protocol} dport", port), Counter(), note, RETURN


def _family(version: int) -> Match:
    return Match("meta nfproto", f"ipv{version}")
