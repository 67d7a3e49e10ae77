"""The versions of Linux that the parts of the firewall need."""

from __future__ import annotations

import os
import re
from typing import Final

NEEDED: Final = {"inside": (5, 10), "host": (5, 13), "units": (5, 13)}  # 5.13 for `socket cgroupv2`
OWNED_TABLES: Final = (6, 9)


def running() -> tuple[int, ...]:
    """Return the major and minor version of this kernel."""
    return tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))


def too_old(setting: str) -> str:
    """Return why this kernel is too old for a key of the section `firewall`, or ""."""
    major, minor = needed = NEEDED[setting]
    if running() >= needed:
        return ""
    return f"firewall.{setting} needs Linux {major}.{minor} or newer, but this host runs {os.uname().release}"


def wsl_advice() -> str:
    """Return which parts of the firewall the kernel of WSL 2 lacks, or "" on any other kernel."""
    if "microsoft" not in os.uname().release.lower():
        return ""
    return (
        "WSL 2 lacks CONFIG_NFT_FIB_INET before Linux 6.6.114, and modprobe cannot add it: run "
        "`wsl --update` in Windows. Restricting the host or a service also needs a kernel of your own, with "
        "CONFIG_NFT_SOCKET"
    )
