"""The sockets of this network namespace, as /proc lists them."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.linux.flows import Direction
from dnsproxy.wire.addresses import unmapped

if TYPE_CHECKING:
    from collections.abc import Iterator

_ESTABLISHED, _LISTEN = "01", "0A"


class _Socket(NamedTuple):
    local: tuple[bytes, int]
    peer: tuple[bytes, int]
    state: str
    inode: str


def accepted() -> list[Direction]:
    """Return the TCP connections that servers of this host have accepted, as their clients opened them."""
    sockets = list(_listed("tcp"))
    listeners = {entry.local for entry in sockets if entry.state == _LISTEN}
    anywhere = {port for address, port in listeners if not any(address)}
    return [
        Direction(socket.IPPROTO_TCP, *entry.peer, *entry.local)
        for entry in sockets
        if entry.state == _ESTABLISHED and (entry.local in listeners or entry.local[1] in anywhere)
    ]


def bound_to(port: int, protocols: tuple[str, ...] = ("udp", "tcp")) -> set[bytes]:
    """Return the packed addresses at which a server has a port, for UDP or TCP."""
    return {entry.local[0] for protocol in protocols for entry in _servers(protocol, port)}


def listening_ports() -> set[int]:
    """Return the TCP ports on which a server listens."""
    return {entry.local[1] for entry in _listed("tcp") if entry.state == _LISTEN}


def inodes_at(port: int, *, stream: bool) -> set[str]:
    """Return the inodes of the TCP or UDP sockets that serve a port; none if /proc does not show them."""
    try:
        return {entry.inode for entry in _servers("tcp" if stream else "udp", port)}
    except OSError:
        return set()


def _servers(protocol: str, port: int) -> Iterator[_Socket]:
    at_port = (entry for entry in _listed(protocol) if entry.local[1] == port)
    return (entry for entry in at_port if protocol == "udp" or entry.state == _LISTEN)


def own_udp_ports() -> set[int]:
    """Return the ports of the UDP sockets of this process."""
    files = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            files.add(str(descriptor.readlink()))
    return {entry.local[1] for entry in _listed("udp") if f"socket:[{entry.inode}]" in files}


def _listed(protocol: str) -> Iterator[_Socket]:
    for table in (protocol, f"{protocol}6"):
        path = Path("/proc/thread-self/net", table)
        for words in map(str.split, path.read_text().splitlines()[1:] if path.exists() else ()):
            yield _Socket(_address(words[1]), _address(words[2]), words[3], words[9])


def _address(text: str) -> tuple[bytes, int]:
    """Read `0100007F:0016`: each word of the address is a number in the order of the machine."""
    digits, _, port = text.partition(":")
    words = (int(digits[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(digits), 8))
    return unmapped(b"".join(words)), int(port, 16)
