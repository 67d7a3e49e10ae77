"""The table that reports where an audited host connects to, while the user's rules take the place of ours.

It refuses nothing, and changes no packet. The user may save the whole ruleset and load it at a boot, so the
table has no owner, and has only what nft can read back. That rules out the notes of senders.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.firewall import upkeep
from dnsproxy.firewall.chains import RETURN, Chain, Hook, Limit, Log, Lookup, Match, Update
from dnsproxy.firewall.endpoint import IP, LOG_GROUP
from dnsproxy.firewall.maps import WATCHED

if TYPE_CHECKING:
    from dnsproxy.firewall.chains import Rule

TABLE: Final = ("inet", "dnsproxy-watch")
CHAIN: Final = "output"
# The prefixes of reports. That of an endpoint always has a dot.
WATCH_REPORT: Final = "dnsproxy-watch"
USER_REPORT: Final = ""  # The user's rule has none.

_HOOK: Final = Hook("filter", "output", 200)  # after NAT and the user's filters, so it sees what has passed
_LIMIT: Final = Limit(100, 1_000, over=True)
_NO_PORTS: Final = tuple(Match("meta l4proto", name, differs=True) for name in ("tcp", "udp", "sctp"))


def chain(mark: int) -> Chain:
    """Return the chain that reports each destination once a minute. `mark` is that of our own queries."""
    rules = [(*match, RETURN) for match in _not_reported(mark)]
    notes: list[Rule] = []
    # In the place of the destination port, ICMP has a checksum, which differs in each packet. So for a
    # protocol without ports, the key has the first two octets instead (ICMP's type and code).
    for protocols, port in ((), "th dport"), (_NO_PORTS, "th sport"):
        for version, ip in IP.items():
            name, key = WATCHED[version], (f"{ip} daddr", "meta l4proto", port)
            rules.append((*protocols, Lookup(key, name), RETURN))
            notes.append((Match("meta nfproto", f"ipv{version}"), *protocols, Update(name, key)))
    rules.append((_LIMIT, RETURN))  # The destination gets no note, so its next packet tries again.
    return Chain((*rules, *notes, (Log(WATCH_REPORT, LOG_GROUP),)), hook=_HOOK)


def _not_reported(mark: int) -> list[Rule]:
    """Return the matches for packets that need no rule of their own in the file from `init sets`."""
    matches: list[Rule] = [
        (Match("oifname", '"lo"'),),
        (Match("fib daddr type", "local"),),  # A redirected query still has its former interface.
        (Match("ct direction", "reply"),),
        (Match("ct state", "invalid,related"),),
        # If conntrack has missed a handshake, only the port tells a server's packet from a client's.
        (Match("tcp sport", "0-32767"), Match("tcp flags", "ack")),
    ]
    if mark:
        matches.append((Match("meta mark", str(mark)),))
    return [*matches, *upkeep.MATCHES]
