"""What `dnsproxy init` finds out about this machine. No packet is sent for it."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from dnsproxy.config import resolv_conf
from dnsproxy.linux import host, interfaces, sockets
from dnsproxy.observe.judge import ANY_PUBLIC
from dnsproxy.wire.addresses import DNS_PORT, to_text

# Interfaces of container engines, and tunnels that are more often a way out than a network of clients.
NOT_A_LAN: Final = ("docker*", "br-????????????", "podman*", "cni*", "veth*", "tun*", "wg*", "tailscale*")
ENGINE_SOCKETS: Final = Path("/run/docker.sock"), Path("/run/podman/podman.sock")


@dataclass(frozen=True)
class Machine:
    """The facts that first settings depend on."""

    addresses: dict[str, list[str]]  # the IPv4 addresses of every interface but loopback
    uplinks: frozenset[str]  # the interfaces of the default routes
    resolvers: tuple[str, ...]  # from resolv.conf
    dns_listeners: frozenset[str] = frozenset()  # the addresses whose port 53 is taken
    engine_group: int | None = None  # of the container engine's socket

    def lans(self) -> list[str]:
        """Return the interfaces that look like a network of clients. Without an uplink, nobody can tell."""
        return [
            name
            for name, addresses in self.addresses.items()
            if self.uplinks
            and name not in self.uplinks
            and not interfaces.matches(name, NOT_A_LAN)
            and any(ip_address(address).is_private for address in addresses)
        ]

    def serves_dns(self, address: str) -> bool:
        """Tell whether another program has port 53 of an address."""
        return not self.dns_listeners.isdisjoint((address, "0.0.0.0", "::"))


def inspect() -> Machine:
    """Look at this machine."""
    names = dict(socket.if_nameindex())
    addresses: dict[str, list[str]] = {name: [] for name in names.values() if name != "lo"}
    with host.open_netlink() as reader:
        for head, attributes in host.entries(reader):
            name = names.get(int.from_bytes(head[4:8], sys.byteorder), "")
            if head[0] == socket.AF_INET and name in addresses:
                addresses[name].append(to_text(host.own(attributes)))
    return Machine(
        addresses=addresses,
        uplinks=frozenset(filter(None, map(interfaces.towards, ANY_PUBLIC.values()))),
        resolvers=_resolvers(Path("/etc/resolv.conf")),
        dns_listeners=frozenset(map(to_text, sockets.bound_to(DNS_PORT))),
        engine_group=_engine_group(),
    )


def _resolvers(path: Path) -> tuple[str, ...]:
    with suppress(OSError):
        servers, _ = resolv_conf(path.read_text(errors="replace"), str(path), (), ())
        return tuple(server.address for server in servers)
    return ()


def _engine_group() -> int | None:
    for path in ENGINE_SOCKETS:
        with suppress(OSError):
            return path.stat().st_gid
    return None
