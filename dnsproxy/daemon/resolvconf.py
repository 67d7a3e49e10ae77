"""What the host's own files say about upstream servers: resolv.conf, that of systemd-resolved, and users."""

from __future__ import annotations

import json
import pwd
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.config import is_listener, resolv_conf, upstreams_of
from dnsproxy.daemon import last_servers
from dnsproxy.daemon.last_servers import LastServers
from dnsproxy.errors import DocumentError
from dnsproxy.linux import sockets, uplinks
from dnsproxy.util import files, resolver_file
from dnsproxy.wire.addresses import DNS_PORT, RESOLVED_STUBS, ServerAddress, from_text

if TYPE_CHECKING:
    from collections.abc import Collection

    from dnsproxy.config import Config
    from dnsproxy.errors import Problem

RESOLVED: Final = Path("/run/systemd/resolve/resolv.conf")  # the servers that systemd-resolved asks
# Nobody means the proxy by these. systemd-resolved may start later, and Docker's resolver is behind NAT.
_OTHER_RESOLVERS: Final = *RESOLVED_STUBS, from_text("127.0.0.11")


class DefaultServers(NamedTuple):
    """The servers for names without a route, and notes on lines that were left out."""

    servers: list[ServerAddress]
    notes: list[Problem]
    of_resolved: bool = False


class HostResolver(NamedTuple):
    """Whether resolv.conf leads to another DNS server, and which servers stand in if it does not."""

    last: LastServers
    points_at_proxy: bool = False  # It lists only our own listeners and `vacant` addresses.
    vacant: tuple[str, ...] = ()  # its loopback addresses on whose port 53 nothing listens

    @property
    def kept(self) -> list[ServerAddress]:
        """The servers that are asked in place of those in the file."""
        return list(map(ServerAddress, self.last.addresses)) if self.points_at_proxy else []


def host_resolver(config: Config, local: Collection[bytes], last: LastServers | None = None) -> HostResolver:
    """Compare resolv.conf with the `last` servers, which are by default the stored ones. Blocking."""
    keeps_servers = bool(watched(config))
    if not keeps_servers:
        last = LastServers()
    elif last is None:
        last = last_servers.load(config.state.directory)
    if not (keeps_servers or config.firewall.host) or not (listed := _nameservers(config)):
        return HostResolver(last)

    def is_usable(address: str) -> bool:
        return not (is_listener(ServerAddress(address), config.listen, local) or _is_vacant(address))

    if usable := tuple(filter(is_usable, listed)):
        return HostResolver(LastServers(usable, uplinks.default_gateway()) if keeps_servers else last)
    if not any(map(is_usable, last.addresses)) or (last.gateway and uplinks.has_left(last.gateway)):
        last = LastServers()
    elif (gateway := uplinks.default_gateway()) and last.gateway in (None, uplinks.Gateway(gateway.address)):
        last = last._replace(gateway=gateway)  # The route or the MAC address came after the servers.
    others = (address for address in listed if not is_listener(ServerAddress(address), config.listen, local))
    return HostResolver(last, points_at_proxy=True, vacant=tuple(others))


def _nameservers(config: Config) -> list[str]:
    """Return the addresses that resolv.conf leads to, including those of the proxy."""
    addresses: list[str] = []
    for path in host_files(config):
        try:
            servers, _ = resolv_conf(files.read_foreign(path), str(path), (), ())
        except DocumentError:
            return []
        addresses = [server.address for server in servers]
        if not any(from_text(address) in RESOLVED_STUBS for address in addresses):
            break
    return addresses


def _is_vacant(address: str) -> bool:
    packed = from_text(address)
    if not ip_address(packed).is_loopback or packed in _OTHER_RESOLVERS:
        return False
    # A socket on :: may take IPv4 too.
    return sockets.bound_to(DNS_PORT, ("udp",)).isdisjoint((packed, bytes(len(packed)), from_text("::")))


def describe(config: Config, resolver: HostResolver) -> str:
    """Return the consequence of a resolv.conf that points at the proxy, and the setting to write."""
    cause = f"{config.upstream.resolv_conf} leads only to this proxy"
    if resolver.vacant:
        cause = f"{config.upstream.resolv_conf} leads to {resolver.vacant[0]}, where no DNS server listens"
    if not resolver.kept:
        return f"{cause}, and no other server is known in this network; set `upstream.servers`"
    advice = f"set `upstream.servers` to {json.dumps(resolver.last.addresses)}"
    local = [address for address in resolver.last.addresses if from_text(address) in _OTHER_RESOLVERS]
    if local:
        advice = (
            f"set `upstream.servers` to the DNS servers of your network, because {local[0]} is a local "
            "resolver, which rules that restrict this host cut off"
        )
    if resolver.vacant and not config.firewall.host:
        advice += f', and add "{ServerAddress(resolver.vacant[0])}" to `listen`'
    return f"{cause}, so the previous servers are used while the host stays in this network; {advice}"


def watched(config: Config) -> list[Path]:
    """Return the files that the default servers depend on."""
    return [] if config.upstream.servers else host_files(config)


def host_files(config: Config) -> list[Path]:
    """Return resolv.conf, and that of systemd-resolved if its queries come to the proxy."""
    path = config.upstream.resolv_conf
    if path is None or config.upstream.zone is not None:
        return []
    return [path, RESOLVED] if config.firewall.host else [path]


def default_servers(
    config: Config, local: Collection[bytes], resolver: HostResolver | None = None
) -> DefaultServers:
    """Return the servers of the settings, or else of the files; DocumentError if there is none.

    With `firewall.host`, the queries of systemd-resolved come to the proxy, so its servers are asked in its
    place. It has none while the network is down, and that is no error.
    """
    paths = watched(config)
    if not paths:
        return DefaultServers(list(config.upstream.servers), [])
    resolver = resolver or host_resolver(config, local)
    if resolver.kept:
        note = config.problem(("upstream", "resolv_conf"), describe(config, resolver))
        return DefaultServers(resolver.kept, [note])
    servers, notes = upstreams_of(config, files.read_foreign(paths[0]), str(paths[0]), local)
    has_stub = any(from_text(server.address) in RESOLVED_STUBS for server in servers)
    if has_stub and config.firewall.host and RESOLVED.exists():
        servers, notes = resolv_conf(files.read_foreign(RESOLVED), str(RESOLVED), config.listen, local)
        return DefaultServers(servers, notes, of_resolved=True)
    return DefaultServers(servers, notes)


def absence(path: Path) -> str:
    """Return the sentence that says what the daemon waits for, while a resolv.conf gives it no server."""
    try:
        text = files.read_foreign(path)
        if resolver_file.parse(text).nameservers:
            reason = "lists none that the proxy can ask"
        else:
            reason = files.NOT_UTF8 if "\0" in text else "lists none"
    except DocumentError:
        reason = "is missing or cannot be read"
    return f"waiting for a DNS server, because {path} {reason}; if the network is up, set `upstream.servers`"


def all_servers(config: Config, local: Collection[bytes]) -> list[ServerAddress]:
    """Return the default servers and those of the routes, each once."""
    routed = (server for servers in config.upstream.routes.values() for server in servers)
    return list(dict.fromkeys((*default_servers(config, local).servers, *routed)))


def server_addresses(config: Config, local: Collection[bytes]) -> set[bytes]:
    """Return the packed addresses of the default servers, or none if the files have none at present."""
    try:
        return {from_text(server.address) for server in default_servers(config, local).servers}
    except DocumentError:
        return set()


def resolver_users(config: Config) -> tuple[int, ...]:
    """Return the user IDs of `firewall.resolver_users`, apart from the users that do not exist yet."""
    found, _unknown = look_up_resolver_users(config)
    return found


def look_up_resolver_users(config: Config) -> tuple[tuple[int, ...], list[Problem]]:
    """Return the IDs of those users that exist now, and a problem for each other name. Blocking."""
    found, unknown = [], []
    for index, user in enumerate(config.firewall.resolver_users):
        try:
            found.append(user if isinstance(user, int) else pwd.getpwnam(user).pw_uid)
        except (KeyError, ValueError):
            message = f"there is no user {user!r}; `ps -eo user,comm` shows the user of the resolver"
            unknown.append(config.problem(("firewall", "resolver_users", index), message))
    return tuple(found), unknown
