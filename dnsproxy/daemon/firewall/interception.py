"""What the daemon needs to intercept DNS: its own ports, and the settings as the rules take them."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from ipaddress import ip_address
from itertools import chain
from socket import AF_INET, AF_INET6, SOCK_DGRAM, SOCK_STREAM, socket
from typing import TYPE_CHECKING, NamedTuple

import structlog

from dnsproxy.errors import DnsproxyError
from dnsproxy.firewall.settings import SERVER_PORT, SPARE_PORT, TRANSPARENT_PORTS
from dnsproxy.linux.host import LOOPBACK
from dnsproxy.proxy.transport.sockets import bound, make_transparent
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.sources.inputs import query_limits
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT, RESOLVED_STUBS, from_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from contextlib import AsyncExitStack

    from dnsproxy.config import Config, SocketAddress

ATTEMPTS = 5  # to find a port that is free for both protocols and families

log = structlog.get_logger("dnsproxy")


class OwnPorts(NamedTuple):
    """The ports that the firewall redirects to (firewall/intercept.py), and their sockets."""

    server: int = SERVER_PORT
    spare: int = SPARE_PORT
    sockets: Sequence[socket] = ()
    transparent: tuple[int, ...] = ()


def open_ports(config: Config, handed: Sequence[socket], stack: AsyncExitStack) -> OwnPorts:
    """Bind the ports for redirected queries, or take them from the former instance."""
    if not config.firewall.governs:
        return OwnPorts(0, 0)
    configured = {listener.port for listener in config.listen}
    former = [sock for sock in handed if sock.family in (AF_INET, AF_INET6) and _port(sock) not in configured]
    groups = []
    for port in (SERVER_PORT, SPARE_PORT, *transparent_ports(config)):
        sockets = [sock for sock in former if _port(sock) == port] or _bind_preferring(port)
        groups.append([stack.enter_context(sock) for sock in sockets])
    for sock in chain.from_iterable(groups[2:]):
        make_transparent(sock)
    server, spare, *transparent = (_port(group[0]) for group in groups)
    return OwnPorts(server, spare, list(chain.from_iterable(groups)), tuple(transparent))


def transparent_ports(config: Config) -> tuple[int, ...]:
    """Return the usual ports for queries that come without NAT, if the settings ask for that."""
    return TRANSPARENT_PORTS if config.firewall.transparent else ()


def _port(sock: socket) -> int:
    return int(sock.getsockname()[1])


def _bind_preferring(port: int) -> list[socket]:
    try:
        return _bind(port)
    except DnsproxyError:
        log.warning(
            "a port for redirected DNS is in use, or needs CAP_NET_BIND_SERVICE; using another", port=port
        )
    for _ in range(ATTEMPTS - 1):
        with suppress(DnsproxyError):
            return _bind(0)
    return _bind(0)


def _bind(port: int) -> list[socket]:
    """Return sockets on one port of all addresses. 0: the kernel chooses it."""
    wildcards = ["0.0.0.0"]
    with suppress(OSError), socket(AF_INET6):  # unless the kernel has no IPv6
        wildcards.append("::")
    sockets = []
    with ExitStack() as opened:
        for address in wildcards:
            for kind in (SOCK_DGRAM, SOCK_STREAM):
                sockets.append(opened.enter_context(bound(address, port, kind)))
                port = _port(sockets[0])
        opened.pop_all()
    return sockets


def dns_settings(
    config: Config, listeners: Iterable[SocketAddress], upstreams: Iterable[str], *, of_resolved: bool = False
) -> DnsSettings:
    """Return the settings for the rules. `of_resolved`: the `upstreams` are those of systemd-resolved."""
    servers = frozenset(map(from_text, upstreams))
    on_port_53 = frozenset(from_text(address) for address, port in listeners if port == DNS_PORT)
    return DnsSettings(
        intercept_all=config.dns.intercept == "all",
        servers=frozenset(map(from_text, config.dns.servers)),
        any_server=config.dns.any_server,
        unfiltered=frozenset(map(names.from_text, config.dns.unfiltered)),
        upstreams=servers,
        judges_host=config.firewall.host,
        upstream_mark=config.upstream.mark,
        # systemd-resolved picks a link's server by the domain. That stays so, unless routes of ours do it.
        host_servers=servers if of_resolved and not config.upstream.routes else frozenset(),
        listeners=on_port_53,
        pods_follow_policy=config.kubernetes is not None and config.kubernetes.port_53 == "policy",
        own_resolvers=_own_resolvers(config, on_port_53) - servers,
        limits=query_limits(config),
    )


def _own_resolvers(config: Config, listeners: frozenset[bytes]) -> frozenset[bytes]:
    """Return the addresses in a resolv.conf that lead back to the proxy: systemd-resolved's, and its own."""
    if not config.firewall.host:
        return frozenset()
    # Without a mark the proxy cannot pass a name on to systemd-resolved, which may know it from a VPN.
    stubs = () if config.dns.servers and not config.upstream.mark else RESOLVED_STUBS
    named = (address for address in listeners if any(address) and not ip_address(address).is_link_local)
    behind_wildcard = (address for address in LOOPBACK if bytes(len(address)) in listeners)
    return frozenset((*stubs, *named, *behind_wildcard))
