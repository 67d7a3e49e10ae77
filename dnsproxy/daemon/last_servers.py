"""Stores the servers that resolv.conf listed last, for the time when that file points at the proxy."""

from __future__ import annotations

import json
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DocumentError
from dnsproxy.linux.uplinks import Gateway
from dnsproxy.util import files
from dnsproxy.util.replacing import replace_file

if TYPE_CHECKING:
    from pathlib import Path

FILE: Final = "last-servers.json"
VERSION: Final = 1


class LastServers(NamedTuple):
    """The addresses of some DNS servers, and the gateway of the network in which they were listed."""

    addresses: tuple[str, ...] = ()
    gateway: Gateway | None = None


def load(directory: Path | None) -> LastServers:
    """Return the servers in a state directory. A missing or damaged file has none."""
    if directory is None:
        return LastServers()
    with suppress(DocumentError, ValueError, LookupError, TypeError):
        stored = json.loads(files.read_text(directory / FILE))
        if stored["version"] == VERSION:
            gateway = None
            if stored["gateway"]:
                address, mac = stored["gateway"]
                gateway = Gateway(str(ip_address(address)), mac)
            return LastServers(tuple(str(ip_address(server)) for server in stored["addresses"]), gateway)
    return LastServers()


def store(directory: Path | None, servers: LastServers) -> None:
    """Bring the file in a state directory up to date. OSError if it cannot be written."""
    if directory is None or servers == load(directory):
        return
    path = directory / FILE
    try:
        replace_file(path, json.dumps({"version": VERSION, **servers._asdict()}).encode(), 0o600)
    except OSError:
        with suppress(OSError):  # The next start must not bring outdated servers back.
            path.unlink()
        raise
