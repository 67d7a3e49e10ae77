"""How this host resolves names beyond its resolv.conf: systemd-resolved, Tailscale and local DNS servers."""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from dnsproxy.config import socket_address
from dnsproxy.wire.addresses import DNS_PORT

BEFORE_TAILSCALE: Final = Path("/etc/resolv.pre-tailscale-backup.conf")  # the servers that it forwards to
# One of these may be behind the server on port 53, as Unbound on port 5335 is behind many a Pi-hole.
PROGRAMS: Final = "unbound", "named", "kresd", "pdns_recursor", "stubby", "dnscrypt-proxy"


def resolved_groups() -> tuple[tuple[str, ...], ...]:
    """Return the different lists of servers that systemd-resolved has: the global one, and those of links.

    Its resolv.conf lacks the servers that get some domains only, as those of a VPN do.
    """
    return parse_groups(_resolvectl("dns"))


def resolved_uses_tls() -> bool:
    """Tell whether systemd-resolved uses DNS over TLS, or tries to, globally or on a link."""
    return re.search(r": (yes|opportunistic)\b", _resolvectl("dnsovertls")) is not None


def _resolvectl(command: str) -> str:
    try:
        return subprocess.check_output(
            ["resolvectl", command], text=True, stderr=subprocess.DEVNULL, timeout=30
        )
    except (OSError, subprocess.SubprocessError):
        return ""


def parse_groups(text: str) -> tuple[tuple[str, ...], ...]:
    """Return the lists in the output of `resolvectl dns`. A long list continues on indented lines."""
    groups: list[tuple[str, ...]] = []
    for entry in re.split(r"\n(?=\S)", text):
        servers = []
        for word in entry.partition(":")[2].split():
            with suppress(ValueError):
                # The name for TLS follows a `#`, and the number of an interface a `%`.
                address, port = socket_address(re.split("[#%]", word)[0])
                if port == DNS_PORT:
                    servers.append(address)
        if servers and set(servers) not in map(set, groups):
            groups.append(tuple(servers))
    return tuple(groups)
