"""The rules that drop most queries of an address while it floods the proxy.

The daemon decides who floods (proxy/overload/floods.py), and adds the address to a set. The element ends
by itself, so the limit lasts only while the daemon renews it. The rules come before conntrack, whose table a
flood from ever new ports would fill.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import DROP, Counter, Lookup, Match, Meter
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import FLOODING, QUERY_RATES

if TYPE_CHECKING:
    from dnsproxy.firewall.chains import Rule

QUERY_RATE: Final = 1_000  # a second, for an address that floods
SETS: Final = (*FLOODING.values(), *QUERY_RATES.values())


def limiting_rules() -> list[Rule]:
    """Return the rules for a chain that sees packets to port 53 only."""
    rules: list[Rule] = []
    for version, ip in IP.items():
        sender = f"{ip} saddr"
        floods = Lookup((sender,), FLOODING[version])
        is_too_fast = Meter(QUERY_RATES[version], sender, QUERY_RATE, QUERY_RATE)
        rules.append((floods, Match("meta l4proto", "udp"), is_too_fast, Counter(), DROP))
    return rules
