"""The chain that reports each flow of an audited endpoint once, whenever the flow began.

    the endpoint's chain ── the policy would refuse the packet ──> its audit chain ──> back, and accept

A flow can be older than the audit, and a program with a fixed UDP port even keeps its flow over a restart.
So the first packet is not enough. The kernel notes each reported flow in a set, and reports any packet whose
flow has no note. docs/design/firewall.md has the reasons.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import RETURN, TAG, Limit, Lookup, Match, Update, Verdict
from dnsproxy.firewall.maps import AUDITED_FLOWS

if TYPE_CHECKING:
    from dnsproxy.firewall.chains import Log, Rule

# Its name begins like those of an endpoint's other parts, so it is loaded before the endpoint's chain.
THEN_RECORD: Final = Verdict("jump", "dnsproxy/part.audit.{}")

_IP: Final = {4: "ip", 6: "ip6"}
_NOT_FIRST_PACKET: Final = Match("ct status", "confirmed")
_NO_PORTS: Final = tuple(Match("meta l4proto", name, differs=True) for name in ("tcp", "udp", "sctp"))
_IGNORED: Final[tuple[Rule, ...]] = (
    (Match("ct state", "invalid,related,untracked"), RETURN),
    (Match("meta pkttype", "host", differs=True), RETURN),
    # Replies come here only if conntrack has missed the handshake. An ephemeral port is then that of a
    # visitor, for whom `learn` must not write an entry.
    (Match("ct direction", "reply"), Match("tcp dport", "32768-65535"), RETURN),
)


@lru_cache
def recording_rules(report: Log, rate: int, translated: Rule) -> tuple[Rule, ...]:
    """Return the rules of the chain THEN_RECORD. `translated` matches the connections behind DNAT."""
    skip_known: list[Rule] = []
    add_note: list[Rule] = []
    # In the place of the destination port, ICMP has a checksum, which differs in each packet. So for a
    # protocol without ports, the key has the first two octets (ICMP's type and code) twice.
    for protocols, second_port in ((), "th dport"), (_NO_PORTS, "th sport"):
        for version, ip in _IP.items():
            name, key = AUDITED_FLOWS[version], (TAG, f"{ip} daddr", "th sport", second_port)
            skip_known.append((_NOT_FIRST_PACKET, *protocols, Lookup(key, name), Update(name, key), RETURN))
            add_note.append((Match("meta nfproto", f"ipv{version}"), *protocols, Update(name, key)))
    return (
        *_IGNORED,
        *skip_known,
        (Limit(rate, over=True), RETURN),  # The flow gets no note, so its next packet tries again.
        *add_note,
        # The report needs the destination before DNAT, which common.py has noted only if the flow is new.
        (Match("ct state", "established"), *translated, Verdict("jump", "dnsproxy/original")),
        (report,),
    )
