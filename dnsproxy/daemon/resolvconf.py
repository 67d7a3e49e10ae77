"""What the host's own files say about upstream servers: resolv.conf, that of systemd-resolved, and users."""

from __future__ import annotations

import pwd
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.config import resolv_conf, upstreams_of
from dnsproxy.errors import DocumentError
from dnsproxy.util import files, resolver_file
from dnsproxy.wire.addresses import RESOLVED_STUBS, from_text

if TYPE_CHECKING:
    from collections.abc import Collection

    from dnsproxy.config import Config
    from dnsproxy.errors import Problem
    from dnsproxy.wire.addresses import ServerAddress

RESOLVED: Final = Path("/run/systemd/resolve/resolv.conf")  # the servers that systemd-resolved asks


class DefaultServers(NamedTuple):
    """The servers for names without a route, and notes on lines that were left out."""

    servers: list[ServerAddress]
    notes: list[Problem]
    of_resolved: bool = False


def watched(config: Config) -> list[Path]:
    """Return the files that the default servers depend on."""
    path = config.upstream.resolv_conf
    if path is None or config.upstream.zone is not None or config.upstream.servers:
        return []
    return [path, RESOLVED] if config.firewall.host else [path]


def default_servers(config: Config, local: Collection[bytes]) -> DefaultServers:
    """Return the servers of the settings, or else of the files; DocumentError if there is none.

    With `firewall.host`, the queries of systemd-resolved come to the proxy, so its servers are asked in its
    place. It has none while the network is down, and that is no error.
    """
    paths = watched(config)
    if not paths:
        return DefaultServers(list(config.upstream.servers), [])
    servers, notes = upstreams_of(config, files.read_text(paths[0], errors="replace"), str(paths[0]), local)
    has_stub = any(from_text(server.address) in RESOLVED_STUBS for server in servers)
    if has_stub and config.firewall.host and RESOLVED.exists():
        servers, notes = resolv_conf(files.read_text(RESOLVED), str(RESOLVED), config.listen, local)
        return DefaultServers(servers, notes, of_resolved=True)
    return DefaultServers(servers, notes)


def absence(path: Path) -> str:
    """Return the sentence that says what the daemon waits for, while a resolv.conf gives it no server."""
    try:
        has_servers = bool(resolver_file.parse(files.read_text(path, errors="replace")).nameservers)
        reason = "lists none that the proxy can ask" if has_servers else "lists none"
    except DocumentError:
        reason = "is missing or cannot be read"
    return f"waiting for a DNS server, because {path} {reason}; if the network is up, set `upstream.servers`"


def all_servers(config: Config, local: Collection[bytes]) -> list[ServerAddress]:
    """Return the default servers and those of the routes, each once."""
    routed = (server for servers in config.upstream.routes.values() for server in servers)
    return list(dict.fromkeys((*default_servers(config, local).servers, *routed)))


def resolver_users(config: Config) -> tuple[int, ...]:
    """Return the user IDs of `firewall.resolver_users`; DocumentError for an unknown name."""
    found = []
    for index, user in enumerate(config.firewall.resolver_users):
        try:
            found.append(user if isinstance(user, int) else pwd.getpwnam(user).pw_uid)
        except (KeyError, ValueError):
            message = f"there is no user {user!r}; `ps -eo user,comm` shows the user of the resolver"
            raise DocumentError([config.problem(("firewall", "resolver_users", index), message)]) from None
    return tuple(found)
