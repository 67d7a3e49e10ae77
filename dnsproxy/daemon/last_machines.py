"""Stores what only the daemon knows about the devices, so that the rules of a boot can close them too.

That is the MAC addresses that it has found (sources/machines.py), and the endpoints that were added by a
command (sources/api.py). After a boot the neighbour table is empty, so the next daemon needs the former too.
"""

from __future__ import annotations

import json
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DocumentError
from dnsproxy.linux.systemd import request_saving_boot_rules
from dnsproxy.sources.api import read_endpoint
from dnsproxy.util.files import read_untrusted
from dnsproxy.util.replacing import replace_file

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from dnsproxy.rules.endpoints import Endpoint

FILE: Final = "last-machines.json"  # in `state.directory`
VERSION: Final = 1
_DAMAGE: Final = ValueError, LookupError, TypeError, RecursionError


class KnownMachines(NamedTuple):
    """The content of the file."""

    macs: Mapping[bytes, bytes]  # by packed IP address
    added: Mapping[str, bool]  # each Endpoint document as JSON, and whether it was added only for a time

    def added_endpoints(self) -> dict[Endpoint, bool]:
        """Return each added endpoint, and whether it is timed. A damaged document spoils no others."""
        endpoints = {}
        for text, is_timed in self.added.items():
            with suppress(DocumentError, *_DAMAGE):
                endpoint = read_endpoint(json.loads(text))
                if not endpoint.is_local:  # No command adds units or users, so such a document is forged.
                    endpoints[endpoint] = is_timed
        return endpoints


def load(directory: Path | None) -> KnownMachines:
    """Return what a state directory knows. A missing or damaged file knows nothing."""
    if directory is not None:
        with suppress(OSError, *_DAMAGE):
            stored = json.loads(read_untrusted(directory / FILE))
            if stored["version"] == VERSION:
                macs = {ip_address(address).packed: bytes.fromhex(mac) for address, mac in stored["macs"]}
                whole_macs = {address: mac for address, mac in macs.items() if len(mac) == 6}
                return KnownMachines(whole_macs, dict(stored["added"]))
    return KnownMachines({}, {})


def store(directory: Path | None, known: KnownMachines) -> None:
    """Bring the file in a state directory up to date. OSError if it cannot be written."""
    if directory is not None and known != load(directory):
        macs = [(str(ip_address(address)), mac.hex()) for address, mac in known.macs.items()]
        content = {"version": VERSION, "macs": macs, "added": known.added}
        replace_file(directory / FILE, json.dumps(content).encode(), 0o600)
        request_saving_boot_rules()
