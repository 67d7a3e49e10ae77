"""The *guard*: a table that keeps ended connections from coming back under the user's own rules.

Once the conntrack entry of a connection is deleted, the user's rules refuse the client's next packet. But the
server's next packet would open an entry from outside, and the client's packets would pass as its replies. So
the guard has the addresses and ports of the server's packets, and stops one that would begin a new entry.
For TCP it has those of the client too, since rules may take its packets in mid-stream for those of a login.

It never stops a packet that belongs to an entry, nor a SYN. So whatever the user's rules admit again works at
once, even with the same ports. The user may save the table with the whole ruleset, so its elements time out
unless the daemon writes them again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import DROP, RESET, RETURN, Chain, Hook, Lookup, Match, Update, Verdict
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import GUARDED, HEARD

if TYPE_CHECKING:
    from dnsproxy.firewall.chains import Rule
    from dnsproxy.linux.flows import Direction
    from dnsproxy.namemanager.elements import TableId

CHAIN_PREFIX: Final = "dnsproxy-ended-"
TABLE_SUFFIX: Final = "-ended"
_STOP: Final = f"{CHAIN_PREFIX}stop"
_LOOK_UP: Final = f"{CHAIN_PREFIX}flows"
_PRIORITY: Final = -150  # after conntrack, and before DNAT changes the addresses that its entries have


def table_beside(own_table: TableId) -> TableId:
    """Return the guard of the daemon that has its sets in a table."""
    return "inet", own_table[1] + TABLE_SUFFIX


def chains() -> dict[str, Chain]:
    """Return the chains by their names. Each comes before those that lead to it."""
    look_up: list[Rule] = [(Match("tcp flags", "syn"), RETURN)]
    for version, ip in IP.items():
        key = f"{ip} saddr", f"{ip} daddr", "meta l4proto", "th sport", "th dport"
        look_up.append((Lookup(key, GUARDED[version]), Update(HEARD[version], key)))
        # This is a rule of its own, because an update of a full set ends its rule.
        look_up.append((Lookup(key, GUARDED[version]), Verdict("goto", _STOP)))
    found = {_STOP: Chain(((Match("meta l4proto", "tcp"), RESET), (DROP,))), _LOOK_UP: Chain(tuple(look_up))}

    only_new = ((Match("ct state", "new"), Verdict("goto", _LOOK_UP)),)
    for hook in "prerouting", "output":
        found[CHAIN_PREFIX + hook] = Chain(only_new, hook=Hook("filter", hook, _PRIORITY))
    return found


def key_of(packets: Direction) -> bytes:
    """Return the element for some packets. Each field takes whole words of four octets."""
    fields = bytes((packets.protocol,)), packets.source_port.to_bytes(2), packets.port.to_bytes(2)
    return packets.source + packets.target + b"".join(field.ljust(4, b"\0") for field in fields)
