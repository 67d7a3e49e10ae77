"""The drop-ins with which `dnsproxy init unit` moves a service into the slice of its endpoint."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.install.setups import UNITS
from dnsproxy.linux import resolved_copy
from dnsproxy.rules import units

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.linux.nss import Helpers

NAME: Final = "dnsproxy.conf"
HEADER: Final = "# `dnsproxy init unit` writes this file anew. Put your own settings into another drop-in.\n"
_HIDE_RESOLVED: Final = f"""\
# systemd-resolved would look names up for this service, and the proxy could not tell who asks.
BindReadOnlyPaths=-{resolved_copy.COPY}:{resolved_copy.ORIGINAL}
"""
_HIDE_NSCD: Final = """\
# nscd would look names up for this service, and the proxy could not tell who asks.
InaccessiblePaths=-/run/nscd
"""


def path_of(unit: str) -> str:
    """Return the path of a unit's drop-in, below the root."""
    return f"{UNITS}/{unit}.d/{NAME}"


def for_service(key: str, helpers: Helpers) -> str:
    """Return the drop-in for a service of an endpoint, which hides the `helpers` from it."""
    gate = units.gate_name(key)
    # The folder of nscd can be hidden only when it exists.
    earlier = f"{gate} dnsproxy.service nscd.service" if helpers.nscd else f"{gate} dnsproxy.service"
    text = f"{HEADER}[Unit]\nRequires={gate}\nAfter={earlier}\n"
    if helpers.resolve:
        text += f"Wants={resolved_copy.UNIT}\nAfter={resolved_copy.UNIT}\n"
    text += f"\n[Service]\nSlice={units.slice_name(key)}\n"
    if helpers.resolve:
        text += _HIDE_RESOLVED
    if helpers.nscd:
        text += _HIDE_NSCD
    return text


def for_socket(key: str) -> str:
    """Return the drop-in for a socket unit. A packet counts for the slice in which its socket was made."""
    return f"{HEADER}[Socket]\nSlice={units.slice_name(key)}\n"


def written(root: Path) -> list[Path]:
    """Return the drop-ins that `init unit` has written below a root."""
    paths = sorted((root / UNITS).glob(f"*.d/{NAME}"))
    return [
        path
        for path in paths
        if path.is_file() and "Slice=system-dnsproxy-" in path.read_text(errors="replace")
    ]
