"""The nft rule with which the user accepts one destination, and the match for its sender."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.namemanager.elements import PROTOCOLS
from dnsproxy.rules import icmp
from dnsproxy.rules.compiled import version_of
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from dnsproxy.rules.compiled import Port
    from dnsproxy.sources.documents.documents import Allow
    from dnsproxy.wire.addresses import Network

_SOURCE: Final = {4: "ip saddr", 6: "ip6 saddr"}
_MAC_SIZE: Final = 6
_IPV6_EXTENSIONS: Final = 0, 43, 44, 60  # hop-by-hop options, routing, fragment and destination options


def accepting_rule(address: str, port: Port | None) -> str:
    """Return a rule such as `ip daddr 192.0.2.1 tcp dport 7 accept`. Without a port, it accepts all."""
    is_ipv6 = ":" in address
    words = ["ip6" if is_ipv6 else "ip", "daddr", address]
    if port and port[0] == icmp.BY_VERSION[6 if is_ipv6 else 4]:
        message = "echo-request" if port in icmp.PINGS else port[1]
        words.append(f"{'icmpv6' if is_ipv6 else 'icmp'} type {message}")
    elif port and port[0] in PROTOCOLS:
        words.append(f"{PROTOCOLS[port[0]]} dport {port[1]}")
    elif port and is_ipv6 and port[0] in _IPV6_EXTENSIONS:
        # A report has the number of the first header, whereas `meta l4proto` skips extension headers.
        words.append(f"ip6 nexthdr {port[0]}")
    elif port:
        words.append(f"meta l4proto {port[0]}")
    return " ".join([*words, "accept"])


def rules_for_entry(entry: Allow) -> str:
    """Return the rules that accept the address of an entry, on its ports alone."""
    is_ipv6 = ":" in entry.text
    address = entry.text.removesuffix("/128" if is_ipv6 else "/32")
    if entry.ports is None:
        return accepting_rule(address, None)
    rules = []
    for protocol, first, last in chain.from_iterable(entry.ports):
        rule = accepting_rule(address, (protocol, first))
        if protocol in PROTOCOLS:
            rules.append(rule if first == last else rule.replace(" accept", f"-{last} accept"))
        elif protocol == icmp.BY_VERSION[6 if is_ipv6 else 4]:  # A ping has a protocol for each IP version.
            rules.append(rule)
    return "; ".join(rules)


def machine_match(addresses: Sequence[bytes], version: int, own_mac: Callable[[bytes], bytes]) -> str | None:
    """Return a match for the packets of one machine, given some of its packed IP and MAC addresses.

    `own_mac` returns the MAC address that only the machine at an IP address has, or b"".
    """
    for address in addresses:
        if len(address) != _MAC_SIZE and version_of(address) == version:
            return f"{_SOURCE[version]} {to_text(address)}"
    for address in addresses:
        mac = address if len(address) == _MAC_SIZE else own_mac(address)
        if mac:
            return f"ether saddr {mac.hex(':')}"
    return None


def networks_match(networks: Iterable[Network], version: int) -> str | None:
    """Return a match for the packets from some networks, if just one of them has that IP version."""
    fitting = [network for network in networks if network.version == version]
    # 0.0.0.0/0 would match every sender, also those on the uplink.
    if len(fitting) != 1 or not fitting[0].prefixlen:
        return None
    return f"{_SOURCE[version]} {fitting[0]}"
