"""The matches of iptables that appear in nf_tables as they are, for evaluation.py.

Each has a C structure with its options; the layouts are those of linux/netfilter/xt_*.h.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

INVALID, ESTABLISHED, NEW = 0x01, 0x02, 0x08  # states of conntrack, which nft has too
SYN, ACK = 0x02, 0x10
_SNAT, _DNAT, _DIRECTION, _STATE_ALIAS = 0x40, 0x80, 0x1000, 0x2000  # xt_conntrack.h
_UNICAST, _LOCAL = 2, 4  # xt_addrtype.h
_STATE, _CONNTRACK_FLAGS_AT = 1, 146  # XT_CONNTRACK_STATE; where xt_conntrack_mtinfo3 has `match_flags`
_INVERT_TARGET_TYPE, _INVERT_TCP_FLAGS = 2, 4  # xt_addrtype.h and xt_tcpudp.h
_BY_USER: Final = 1  # xt_owner.h
_MULTI_PORTS: Final = 15


class Facts(NamedTuple):
    """What is known about a packet. Port 0 and None are unknown."""

    source_port: int
    port: int
    local: bool | None  # it is for an address of this host
    redirected: bool | None  # it is behind DNAT
    mark: int | None = None
    user: int | None = None
    state: int = NEW
    tcp_flags: int = SYN
    is_reply: bool = False


def matches(name: str, revision: int, options: bytes, facts: Facts) -> bool | None:
    """Tell whether a match holds for a packet; None if that is unknown."""
    match name, revision:
        case "comment", _:
            return True
        case "rt", _:  # ufw drops IPv6 packets with a routing header, which ordinary ones lack
            return False
        case "conntrack", 3:
            return _conntrack(options, facts)
        case "addrtype", 1:
            return _address_type(options, facts)
        case "multiport", 1:
            return _multiport(options, facts)
        case "mark", 1 if facts.mark is not None:
            mark, mask, inverted = struct.unpack_from("=2IB", options)
            return bool(facts.mark & mask == mark) != bool(inverted)
        case "owner", 1:
            return _owner(options, facts)
        case "udp", 0:
            return _ports(options, facts, inverted=options[8])
        case "tcp", 0:
            option, mask, flags, inverted = options[8:12]
            if (facts.tcp_flags & mask == flags) == bool(inverted & _INVERT_TCP_FLAGS):
                return False
            return _ports(options, facts, inverted) and (None if option else True)  # TCP options are unknown.
    return None


def _conntrack(options: bytes, facts: Facts) -> bool | None:
    flags, inverted, states = struct.unpack_from("=3H", options, _CONNTRACK_FLAGS_AT)
    if flags & ~(_STATE_ALIAS | _DIRECTION) != _STATE:  # it compares more than the state and the direction
        return None
    if flags & _DIRECTION and facts.is_reply != bool(inverted & _DIRECTION):  # REPLY is ORIGINAL inverted.
        return False
    if states & facts.state or (states & _DNAT and facts.redirected):
        return not inverted & _STATE
    if states & _SNAT or (states & _DNAT and facts.redirected is None):
        return None
    return bool(inverted & _STATE)


def _address_type(options: bytes, facts: Facts) -> bool | None:
    source_types, target_types, flags = struct.unpack_from("=2HI", options)
    if source_types or facts.local is None:
        return None
    return bool(target_types & (_LOCAL if facts.local else _UNICAST)) != bool(flags & _INVERT_TARGET_TYPE)


def _owner(options: bytes, facts: Facts) -> bool | None:
    first_user, last_user, _, _, compared, inverted = struct.unpack_from("=4I2B", options)
    if compared != _BY_USER or facts.user is None:
        return None
    return bool(first_user <= facts.user <= last_user) != bool(inverted)


def _ports(options: bytes, facts: Facts, inverted: int) -> bool | None:
    first_source, last_source, first, last = struct.unpack_from("=4H", options)
    if not facts.port:
        return None
    source_matches = (first_source <= facts.source_port <= last_source) != bool(inverted & 1)
    port_matches = (first <= facts.port <= last) != bool(inverted & 2)
    return bool(source_matches and port_matches)


def _multiport(options: bytes, facts: Facts) -> bool | None:
    side, count, *ports = struct.unpack_from(f"=2B{_MULTI_PORTS}H", options)
    *starts_range, inverted = struct.unpack_from(f"={_MULTI_PORTS + 1}B", options, 2 + 2 * _MULTI_PORTS)
    if not facts.port:
        return None
    compared = ((facts.source_port,), (facts.port,), (facts.source_port, facts.port))[side]
    # The last port of a range also counts as a range of its own, which changes nothing.
    ranges = [(ports[index], ports[index + starts_range[index]]) for index in range(count)]
    return any(first <= port <= last for first, last in ranges for port in compared) != bool(inverted)
