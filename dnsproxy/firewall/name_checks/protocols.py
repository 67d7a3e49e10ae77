"""Which reader a connection gets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.firewall.name_checks.tls import HANDSHAKE, TlsReader
from dnsproxy.rules.ports import Check

if TYPE_CHECKING:
    from collections.abc import Collection

    from dnsproxy.firewall.name_checks.reader import Reader


def choose(checks: Collection[Check], first_octet: int) -> tuple[Check, Reader]:
    """Return the check of a connection and its reader. On a port with both checks, the client chooses."""
    is_tls = Check.TLS in checks if len(checks) == 1 else first_octet == HANDSHAKE
    if is_tls:
        return Check.TLS, TlsReader()
    from dnsproxy.firewall.name_checks.http import HttpReader  # noqa: PLC0415 - h11 would delay the start of every `exec`

    return Check.HTTP, HttpReader()
