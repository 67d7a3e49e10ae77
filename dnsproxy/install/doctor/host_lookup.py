"""For `dnsproxy doctor`: whether this host's programs get replies from the servers that they ask."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.daemon.resolvconf import RESOLVED
from dnsproxy.install.doctor import probes
from dnsproxy.util import resolver_file
from dnsproxy.wire.addresses import RESOLVED_STUBS, ServerAddress, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

MAX_NAMESERVERS = 3  # that the C library asks, resolv.conf(5)
HINT = (
    "if that server is running, another firewall or a VPN may drop the proxy's replies: "
    "look in `nft list ruleset`, and let it accept packets on the interface lo"
)


def usual_servers() -> list[str]:
    """Return the servers to which the lookups of programs go."""
    servers = _nameservers(probes.RESOLV_CONF)[:MAX_NAMESERVERS]
    # systemd-resolved answers for `invalid` itself, so a reply of its stub would prove nothing.
    if any(to_text(stub) in servers for stub in RESOLVED_STUBS):
        return _nameservers(RESOLVED) or servers
    return servers


def _nameservers(path: Path) -> list[str]:
    try:
        return resolver_file.parse(path.read_text(errors="replace")).nameservers
    except OSError:  # The check `resolver` reports that.
        return []


def silent_servers(servers: Iterable[str], name: str) -> dict[str, str]:
    """Return the servers from which no reply comes, each with the reason. A refusal is a reply too."""
    silent = {}
    for server in dict.fromkeys(servers):
        reply = probes.ask(ServerAddress(server), name, stream=False)
        if isinstance(reply, str):  # The C library also makes two attempts.
            reply = probes.ask(ServerAddress(server), name, stream=False)
        if isinstance(reply, str):
            silent[server] = reply
    return silent
