"""Stores the MAC addresses that the daemon has found for restricted endpoints (sources/machines.py).

After a boot the neighbour table is empty, so the next daemon and the rules of the boot begin with these.
"""

from __future__ import annotations

import json
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from dnsproxy.linux.systemd import request_saving_boot_rules
from dnsproxy.util.files import open_untrusted
from dnsproxy.util.replacing import replace_file

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

FILE: Final = "last-machines.json"  # in `state.directory`
VERSION: Final = 1
_LARGEST: Final = 1 << 20  # characters


def load(directory: Path | None) -> dict[bytes, bytes]:
    """Return the MAC address of each packed IP address. A missing or damaged file has none."""
    if directory is None:
        return {}
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        with open_untrusted(directory / FILE) as file:
            stored = json.loads(file.read(_LARGEST))
        if stored["version"] == VERSION:
            macs = {ip_address(address).packed: bytes.fromhex(mac) for address, mac in stored["macs"]}
            return {address: mac for address, mac in macs.items() if len(mac) == 6}
    return {}


def store(directory: Path | None, macs: Mapping[bytes, bytes]) -> None:
    """Bring the file in a state directory up to date. OSError if it cannot be written."""
    if directory is not None and macs != load(directory):
        rows = [(str(ip_address(address)), mac.hex()) for address, mac in macs.items()]
        replace_file(directory / FILE, json.dumps({"version": VERSION, "macs": rows}).encode(), 0o600)
        request_saving_boot_rules()
