"""The switch of `dnsproxy firewall off --all`: a file that only root can write, and that outlives a boot.

Everything that would close traffic looks at it first: the daemon, the gates, and the units of a boot. It is
a file, because neither the settings nor the admin socket can be relied on in an emergency.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.util.beat import beat

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.namemanager.elements import TableId

FILE: Final = Path("/var/lib/dnsproxy-boot/switched-off")
UNTIL_BOOT: Final = Path("/run/dnsproxy-switched-off")  # in its place, if the disk is full or read-only
# With this empty chain, a daemon confirms that the rules in its table refuse nothing.
CONFIRMATION: Final = "dnsproxy/switched-off"
PERIOD: Final = 1.0  # seconds between two looks at the file


def is_off() -> bool:
    """Tell whether all restrictions of this machine are switched off."""
    return os.path.exists(FILE) or os.path.exists(UNTIL_BOOT)  # noqa: PTH110 - raises nothing


def clear() -> None:
    """Delete the files of the switch."""
    for path in FILE, UNTIL_BOOT:
        if path.exists():  # On a read-only disk, even deleting a missing file fails.
            path.unlink()


async def follow(apply: Callable[[], None]) -> None:
    """Have a daemon look at the switch again and again."""
    while True:
        await beat(PERIOD)
        apply()


async def confirm_without_firewall(table: TableId, has_followed: Callable[[], bool]) -> None:
    """Hold an abstract socket while a daemon is switched off. One that only fills sets has no chains."""
    while True:
        await beat(PERIOD)
        if not has_followed():
            continue
        # The name is taken while the instance that this one replaces still runs.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sign:
            sign.bind(_socket_name(table))
            while has_followed():
                await beat(PERIOD)


def is_confirmed_without_firewall(table: TableId) -> bool:
    """Tell whether the daemon that fills the sets of a table denies no name."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_socket_name(table)) == 0


def _socket_name(table: TableId) -> str:
    return f"\0dnsproxy off {table[1]}"
