"""Asks this host's Avahi for a multicast DNS name, at the socket that the C library's module uses."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

SOCKET: Final = "/run/avahi-daemon/socket"
PID_FILE: Final = "/run/avahi-daemon/pid"
UNIT: Final = "avahi-daemon.service"
PATIENCE: Final = 2.0  # seconds; Avahi repeats its question after one


def is_running() -> bool:
    """Tell whether Avahi runs. A connection to its socket would make systemd start it."""
    return os.access(PID_FILE, os.F_OK)


def resolve(name: str) -> bytes:
    """Return the packed IPv4 address of a name without blanks, or b"" if nobody answers."""
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(PATIENCE)
        connection.connect(SOCKET)
        connection.sendall(f"RESOLVE-HOSTNAME-IPV4 {name}\n".encode())
        status, *_, address = connection.recv(1024).decode().split()
        if status == "+":
            return ip_address(address).packed
    return b""
