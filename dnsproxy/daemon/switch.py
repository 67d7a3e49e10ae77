"""The switch of `dnsproxy firewall off --all`: a file that only root can write, and that outlives a boot.

Everything that would close traffic looks at it first: the daemon, the gates, and the units of a boot. It is
a file, because neither the settings nor the admin socket can be relied on in an emergency.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

FILE: Final = Path("/var/lib/dnsproxy-boot/switched-off")
# With this empty chain, a daemon confirms that the rules in its table refuse nothing.
CONFIRMATION: Final = "dnsproxy/switched-off"
PERIOD: Final = 0.5  # seconds between two looks at the file


def is_off() -> bool:
    """Tell whether all restrictions of this machine are switched off."""
    return os.path.exists(FILE)  # noqa: PTH110 - raises nothing


async def follow(apply: Callable[[], None]) -> None:
    """Have a daemon look at the switch again and again."""
    while True:
        await asyncio.sleep(PERIOD)
        apply()
