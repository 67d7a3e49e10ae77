"""Opening the sockets that clients ask, with one clear sentence for each way in which that fails."""

from __future__ import annotations

import errno
import socket
from contextlib import suppress
from typing import Any, Final

from dnsproxy.errors import DnsproxyError, NetworkError, RightsError
from dnsproxy.wire.addresses import with_port

# From asm-generic/socket.h. They need CAP_NET_ADMIN and may exceed the limits in net.core.
SO_SNDBUFFORCE: Final = 32
SO_RCVBUFFORCE: Final = 33
SO_MEMINFO: Final = 55
SK_MEMINFO_DROPS: Final = 8  # linux/sock_diag.h
BUFFER: Final = 4 * 1024 * 1024  # octets; a burst of some thousand datagrams waits here, not at the client
# For three seconds, the kernel keeps each reply to an address on the link that no machine answers for. With
# the usual buffer of 200 KB, 90 such replies a second would hold up all others.
UNDELIVERED: Final = 32 * 1024 * 1024

LARGEST_QUERY: Final = 4_096  # octets, over UDP and TCP; a query is a name and an OPT record

_PROTOCOLS: Final = {socket.SOCK_DGRAM: "UDP", socket.SOCK_STREAM: "TCP"}
_TOOLS: Final = {socket.SOCK_DGRAM: "ss -lunp", socket.SOCK_STREAM: "ss -ltnp"}


def resolve(host: str, port: int, kind: socket.SocketKind) -> tuple[socket.AddressFamily, Any]:
    """Return family and sockaddr of an address in text, `fe80::1%eth0` included, or raise NetworkError."""
    try:
        found = socket.getaddrinfo(host, port, type=kind, flags=socket.AI_NUMERICHOST)
    except socket.gaierror as error:
        raise NetworkError(
            f"{with_port(host, port)}: {host!r} is not an IP address that this host supports "
            f"({error.strerror})"
        ) from error
    family, _, _, _, address = found[0]
    return family, address


def bound(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    """Return a non-blocking socket bound to exactly this address.

    An IPv6 socket takes IPv6 only, so that `[::]:53` and `0.0.0.0:53` can stand side by side.
    Raises NetworkError or RightsError.
    """
    family, address = resolve(host, port, kind)
    # The loop of asyncio sets TCP_NODELAY only on connections of a socket that names its protocol.
    protocol = socket.IPPROTO_TCP if kind == socket.SOCK_STREAM else 0
    sock: socket.socket | None = None
    try:
        sock = socket.socket(family, kind, protocol)
        sock.setblocking(False)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind == socket.SOCK_STREAM:  # connections of the last run in TIME_WAIT do not hold the port
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(address)
    except OSError as error:
        if sock is not None:
            sock.close()
        raise _refusal(host, port, kind, error) from error
    return sock


def bound_to_free_port(host: str, attempts: int = 20) -> tuple[socket.socket, socket.socket]:
    """Return a datagram and a stream socket on one port, which the system chooses. Raises like `bound`."""
    streams = bound(host, 0, socket.SOCK_STREAM)
    try:
        return bound(host, streams.getsockname()[1], socket.SOCK_DGRAM), streams
    except NetworkError:  # The port is free only for TCP.
        streams.close()
        if attempts <= 1:
            raise
    return bound_to_free_port(host, attempts - 1)


def is_missing(host: str) -> bool:
    """Tell whether an address cannot be bound because this host lacks it, or the interface of its zone."""
    try:
        family, address = resolve(host, 0, socket.SOCK_DGRAM)
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(address)
    except NetworkError:
        return True
    except OSError as error:
        return error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV)
    return False


def _refusal(host: str, port: int, kind: socket.SocketKind, error: OSError) -> DnsproxyError:
    where = f"{_PROTOCOLS[kind]} {with_port(host, port)}"
    name = errno.errorcode.get(error.errno or 0, str(error.errno))
    match error.errno:
        case errno.EADDRINUSE:
            return NetworkError(
                f"{where} is already in use ({name}), possibly by another resolver such as systemd-resolved "
                f"or dnsmasq; `{_TOOLS[kind]}` shows which. Stop it, or listen on another address or port."
            )
        case errno.EACCES | errno.EPERM:
            return RightsError(
                f"cannot listen on {where} ({name}): ports below 1024 need root or CAP_NET_BIND_SERVICE. "
                "Grant it, or listen on a higher port such as 5300."
            )
        case errno.EADDRNOTAVAIL if host != "::1":
            return NetworkError(
                f"cannot listen on {where} ({name}): this host has no such address; `ip address` lists its "
                "addresses."
            )
        case errno.EADDRNOTAVAIL | errno.EAFNOSUPPORT:
            return NetworkError(
                f"cannot listen on {where} ({name}): this host has no IPv6; remove that address from "
                "`listen` in the settings."
            )
    return NetworkError(f"cannot listen on {where} ({name}): {error.strerror}")


def enlarge(sock: socket.socket) -> None:
    """Give a socket large buffers: beyond the system's limits where we may, up to them where not."""
    for force, ask, size in (
        (SO_RCVBUFFORCE, socket.SO_RCVBUF, BUFFER),
        (SO_SNDBUFFORCE, socket.SO_SNDBUF, UNDELIVERED),
    ):
        try:
            sock.setsockopt(socket.SOL_SOCKET, force, size)
        except PermissionError:
            with suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, ask, size)


def buffer_state(sock: socket.socket) -> tuple[int, int, int]:
    """Return the used octets of a socket's receive buffer, its size, and the number of dropped datagrams."""
    reply = sock.getsockopt(socket.SOL_SOCKET, SO_MEMINFO, 4 * (SK_MEMINFO_DROPS + 1))
    numbers = memoryview(reply).cast("I")
    # qemu, which runs images of another architecture, passes on only the first number.
    if len(numbers) <= SK_MEMINFO_DROPS:
        return 0, BUFFER, 0
    return numbers[0], numbers[1], numbers[SK_MEMINFO_DROPS]


def make_transparent(sock: socket.socket) -> None:
    """Let a socket of either family answer from addresses that this host does not have."""
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)


def is_transparent(sock: socket.socket) -> bool:
    """Tell whether `make_transparent` was called for a socket."""
    return bool(sock.getsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT))
