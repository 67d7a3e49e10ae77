"""The conntrack label that tells which unit or user of this host has opened a connection.

All programs of a host send from the same addresses. So the firewall writes the IPv4 address that stands for
the endpoint into the upper half of the connection's label, together with its complement. nftables can only
add bits to a label. If an entry passes from one endpoint to another, the two words no longer agree.
"""

from __future__ import annotations

import sys
from typing import Final

OCTETS: Final = 16
FIELD: Final = (1 << 128) - (1 << 64)  # the upper half, which has the address and its complement
ANY: Final = 127 << 88  # the bits that all our labels have, since each address begins with 127
MIXED: Final = b"mixed"

_WORD: Final = 0xFFFF_FFFF
_HEADER: Final = (4 + OCTETS).to_bytes(2, sys.byteorder) + (22).to_bytes(2, sys.byteorder)  # of CTA_LABELS


def label_of(address: bytes) -> int:
    """Return the label for a packed IPv4 address."""
    number = int.from_bytes(address)
    return number << 64 | (number ^ _WORD) << 96


def may_be_in(entry: bytes) -> bool:
    """Tell whether an entry of conntrack may have a label. This is much faster than parsing it."""
    return _HEADER in entry


def address_in(packed_label: bytes) -> bytes:
    """Return the address in a label: b"" if it has none of ours, and MIXED if it has several."""
    label = int.from_bytes(packed_label, sys.byteorder)
    if label & ANY != ANY:
        return b""
    address = (label >> 64 & _WORD).to_bytes(4)
    return address if label & FIELD == label_of(address) else MIXED
