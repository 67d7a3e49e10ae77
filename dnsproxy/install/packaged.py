"""The service at an upgrade and at the removal of the Debian package. Each step yields lines for the user.

The units come from `init`, not from the package. Those that run another installation are left alone.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.install import removal, service, setups
from dnsproxy.install.switching import RUNNING
from dnsproxy.util.files import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT: Final = Path("/")
COMMAND: Final = Path("/usr/bin/dnsproxy")
_PROGRAM_OF_UNIT: Final = re.compile(
    r"^ExecStart=(/\S*/dnsproxy|'/[^']*/dnsproxy'|/\S*/python[\d.]* -m dnsproxy) (?:run|dyndns)\b",
    re.MULTILINE,
)


def unit_files() -> list[Path]:
    """Return the files of our services, and their drop-ins."""
    folder = ROOT / setups.UNITS
    found = *folder.glob("dnsproxy*.service"), *folder.glob("dnsproxy*.service.d/*.conf")
    return sorted(path for path in found if path.is_file())


def programs_of_units() -> list[str]:
    """Return the installations that the units start, each as the command that stands there."""
    programs = []
    for path in unit_files():
        programs += _PROGRAM_OF_UNIT.findall(read_text(path))
    return programs


def own_programs() -> set[str]:
    """Return the commands by which a unit can start this installation."""
    return {shlex.join(setups.installed_program()), str(COMMAND)}


def restart() -> Iterator[str]:
    """Restart the services that run this program. A problem is a warning, since the package is in place."""
    for name in service.SERVICES:
        unit = service.show(name)
        if unit.get("ActiveState") not in RUNNING or not _is_ours(unit):
            continue
        # The old process has the last files that were good. A new one would leave the clients without DNS.
        check = [*setups.installed_program(), "check", f"--config={removal.settings_file(unit)}"]
        if subprocess.run(check, stdout=subprocess.DEVNULL, check=False).returncode:
            yield (
                f"warning: {name} still runs the previous program, because of the errors above: fix them, "
                f"and run `systemctl restart {name}`"
            )
        # Unlike systemctl, this command asks the administrator's policy-rc.d.
        elif subprocess.run(["deb-systemd-invoke", "try-restart", name], check=False).returncode:
            yield (
                f"warning: {name} did not start again: `journalctl -u {name}` has the reason, and "
                "`dnsproxy firewall off` gives the clients their DNS back"
            )


def remove() -> Iterator[str]:
    """Undo all that would need the program later. DnsproxyError if the machine cannot do without it."""
    if removal.has_service() and own_programs().isdisjoint(programs_of_units()):
        yield "the service does not run this package's program, so it stays as it is"
        return
    yield from removal.retire()
    if removal.has_service():
        yield "only a purge deletes the settings and the state"


def _is_ours(unit: service.Unit) -> bool:
    return any(f"argv[]={program} " in unit.get("ExecStart", "") for program in own_programs())
