"""The answers of the block lists that mail servers ask (RFC 5782), and the zones whose answers were removed.

Such a list gives its *verdict* as a loopback address: `4.3.2.1.bl.example.org` has 127.0.0.2 if the sender
1.2.3.4 is listed. The protection against DNS rebinding removes loopback addresses, and an answer without
one means "not listed". The mail server cannot notice that, so `status` has to tell the operator.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from dnsproxy.wire import names

MOST_ZONES: Final = 16  # A mail server asks only a few lists, but any client can make up further names.

_LOCALHOST: Final = bytes((127, 0, 0, 1))
_REVERSED_ADDRESS: Final = re.compile(r"^(?:(?:[0-9a-f]\.){32}|(?:\d+\.){4})(?=.+\.)")
_ZONE_LABELS: Final = 3  # as in bl.example.org; a label before these may be the secret key of a subscriber


def is_verdict(address: bytes) -> bool:
    """Tell whether a block list may answer with a packed address. Local services are at 127.0.0.1."""
    return len(address) == len(_LOCALHOST) and address[0] == _LOCALHOST[0] and address > _LOCALHOST


def zone_of(name: bytes) -> str:
    """Return the likely zone of the list that a wire name asks about an address or a domain."""
    text = names.to_text(name).removesuffix(".")
    if address := _REVERSED_ADDRESS.match(text):
        text = text[address.end() :]
    return ".".join(text.split(".")[-_ZONE_LABELS:])


class RemovedVerdict(NamedTuple):
    """An answer for an endpoint has lost a verdict."""

    endpoint: str
    name: bytes
    address: bytes
    when: float


class BlockListRecord:
    """`removed` has the last removed verdict of each zone, the oldest first."""

    def __init__(self) -> None:
        self.removed: dict[str, RemovedVerdict] = {}

    def note(self, verdict: RemovedVerdict) -> None:
        """Remember a removal in place of the former one of its zone."""
        zone = zone_of(verdict.name)
        self.removed.pop(zone, None)
        self.removed[zone] = verdict
        if len(self.removed) > MOST_ZONES:
            del self.removed[next(iter(self.removed))]
