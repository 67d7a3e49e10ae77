"""Take listening sockets from systemd, tell it the state of the service, and ask it about units.

The protocols are those of sd_listen_fds(3), sd_notify(3) and sd_watchdog_enabled(3). Without systemd, no
function here does anything.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
from array import array
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Mapping, MutableMapping, Sequence

Properties: TypeAlias = dict[str, list[str]]

_SHOW_SECONDS = 30
FIRST = 3  # the file descriptor of the first socket, sd_listen_fds(3)
STORED = "stored"  # the name of the sockets that a previous process has left with systemd
_MOST_DESCRIPTORS = 253  # in one message, unix(7)


def has_passed_sockets(environment: Mapping[str, str] = os.environ) -> bool:
    """Tell whether `passed_sockets` has sockets to return."""
    return bool(_descriptors(environment, stored=False))


def passed_sockets(environment: MutableMapping[str, str] = os.environ) -> list[socket.socket]:
    """Return the sockets that a socket unit passed to this process; a second call returns none."""
    descriptors = _descriptors(environment, stored=False)
    for name in "LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES":
        environment.pop(name, None)
    return list(map(_adopt, descriptors))


def store_sockets(sockets: Sequence[socket.socket], environment: Mapping[str, str] = os.environ) -> None:
    """Leave sockets with systemd for the next process, in place of earlier ones, if the unit has room."""
    room = environment.get("FDSTORE", "")
    if room.isdecimal() and int(room) > 0:
        descriptors = [sock.fileno() for sock in sockets][: min(int(room), _MOST_DESCRIPTORS)]
        _send(f"FDSTOREREMOVE=1\nFDNAME={STORED}", (), environment)
        _send(f"FDSTORE=1\nFDNAME={STORED}\nFDPOLL=0", descriptors, environment)


def take_stored_sockets(environment: Mapping[str, str] = os.environ) -> list[socket.socket]:
    """Return the sockets of `store_sockets`, and have systemd close its copies.

    Call this once, and before `passed_sockets`.
    """
    sockets = list(map(_adopt, _descriptors(environment, stored=True)))
    if sockets:
        _send(f"FDSTOREREMOVE=1\nFDNAME={STORED}", (), environment)
    return sockets


def _descriptors(environment: Mapping[str, str], *, stored: bool) -> list[int]:
    if environment.get("LISTEN_PID") != str(os.getpid()):
        return []
    names = dict(enumerate(environment.get("LISTEN_FDNAMES", "").split(":"), FIRST))
    passed = range(FIRST, FIRST + int(environment["LISTEN_FDS"]))
    return [descriptor for descriptor in passed if (names.get(descriptor) == STORED) == stored]


def _adopt(descriptor: int) -> socket.socket:
    sock = socket.socket(fileno=descriptor)
    sock.setblocking(False)
    sock.set_inheritable(False)
    return sock


def notify(*states: str, environment: MutableMapping[str, str] = os.environ) -> None:
    """Send states such as `READY=1` to systemd."""
    _send("\n".join(states), (), environment)


def request_saving_boot_rules(environment: Mapping[str, str] = os.environ) -> None:
    """Create the file for which dnsproxy-save.path waits. Outside the service, nothing happens."""
    if directory := environment.get("RUNTIME_DIRECTORY"):
        Path(directory, "boot-rules-outdated").touch()


def _send(message: str, descriptors: Sequence[int], environment: Mapping[str, str]) -> None:
    address = environment.get("NOTIFY_SOCKET", "")
    if not address:
        return
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", descriptors))] if descriptors else []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.sendmsg(
            [message.encode()], rights, 0, "\0" + address[1:] if address.startswith("@") else address
        )


def watchdog_interval(environment: Mapping[str, str] = os.environ) -> float | None:
    """Return the seconds between two `WATCHDOG=1`: half of systemd's timeout. None if it has no watchdog."""
    process, microseconds = environment.get("WATCHDOG_PID", ""), environment.get("WATCHDOG_USEC", "")
    if process not in ("", str(os.getpid())) or not microseconds.isdecimal():
        return None
    return int(microseconds) / 2_000_000 or None


async def reassure_watchdog() -> None:
    """Tell systemd's watchdog that the event loop works, if there is a watchdog."""
    interval = watchdog_interval()
    while interval is not None:
        notify("WATCHDOG=1")
        await asyncio.sleep(interval)


def is_running() -> bool:
    """Tell whether systemd runs this machine, as sd_booted(3) does."""
    return os.path.isdir("/run/systemd/system")  # noqa: PTH112 - raises nothing


def is_started(unit: str) -> bool:
    """Tell whether a unit runs, without D-Bus. systemd keeps this link for the journal while it does."""
    return os.path.lexists(f"/run/systemd/units/invocation:{unit}")


def reload_stamp() -> int:
    """Return a number that changes with each `systemctl daemon-reload`, and sometimes without one."""
    try:
        # Each reload deletes and creates the generators' directories in this one.
        return os.stat("/run/systemd").st_mtime_ns  # noqa: PTH116
    except OSError:
        return 0


def words(shown: Properties, name: str) -> list[str]:
    """Return the entries of a property that is a list."""
    return " ".join(shown.get(name, ())).split()


def show(unit: str | list[str], names: Sequence[str]) -> Properties:
    """Return some properties of one or more units, each with its values; none if systemd cannot be asked."""
    found: Properties = {}
    if not is_running():
        return found
    units = [unit] if isinstance(unit, str) else unit
    command = ["systemctl", "show", *(f"--property={name}" for name in names), "--", *units]
    # With this variable, systemctl would report its own exit as that of our service.
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with suppress(OSError, subprocess.SubprocessError):
        text = subprocess.check_output(
            command, env=environment, stderr=subprocess.DEVNULL, timeout=_SHOW_SECONDS, errors="replace"
        )
        for line in text.splitlines():
            name, _, value = line.partition("=")
            found.setdefault(name, []).append(value)
    return found
