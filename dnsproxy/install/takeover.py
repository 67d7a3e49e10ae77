"""Moves an installation by pip to this program. Settings and state are the same for both, and stay."""

from __future__ import annotations

import re
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy import __version__
from dnsproxy.install import packaged, setups, switching, writing
from dnsproxy.util import schemas
from dnsproxy.util.files import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator

LINK: Final = Path("/usr/local/bin/dnsproxy")  # the manual has it made for an installation by pip


def from_pip() -> Iterator[str]:
    """Put this program's path into the units, and yield what the user should know."""
    others = sorted(set(packaged.programs_of_units()) - packaged.own_programs())
    for program in others:
        if newer := _newer_version(program):
            yield (
                f"the service keeps running {program}, because its version {newer} is newer than this "
                f"package's; install the package of {newer} to take it over"
            )
            return
    if others:
        _rewrite_units(others)
        switching.systemctl("daemon-reload")
        with suppress(OSError):  # Only editors need the link.
            schemas.link(packaged.ROOT)
    for program in others:
        yield (
            f"the service now uses this package instead of {program}, with the same settings and state; "
            "you can delete that installation once the service has restarted"
        )
    # The link comes before the package's command in PATH. Scripts and shells know it, so it stays.
    if LINK.is_symlink() and str(LINK.readlink()) in (*others, setups.PROGRAM):
        LINK.unlink()
        LINK.symlink_to(packaged.COMMAND)
        yield f"{LINK} now leads to {packaged.COMMAND}"
    elif LINK.exists() and LINK.resolve() != packaged.COMMAND.resolve():
        yield f"warning: {LINK} hides this package's command: uninstall or delete it"


def _newer_version(program: str) -> str | None:
    """Return the version of a program if it is above ours, since we may not be able to read its state."""
    try:
        command = [*shlex.split(program), "version"]
        version = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL, timeout=60)
    except (OSError, subprocess.SubprocessError):  # It is gone, or an upgrade of Python has broken it.
        return None
    version = version.removeprefix("dnsproxy").strip()
    return version if _numbers(version) > _numbers(__version__) else None


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def _rewrite_units(programs: list[str]) -> None:
    """Change nothing but the program, so that the user's edits stay."""
    own = setups.installed_program()
    changed = {}
    for path in packaged.unit_files():
        before = text = read_text(path)
        for program in programs:
            # A longer path, such as that of a script dnsproxy-notify, is another program.
            whole_program = rf"(?<![\w./]){re.escape(program)}(?![\w./-])"
            text = re.sub(whole_program, lambda _: shlex.join(own), text)
            # A condition has only the first word of `python -m dnsproxy`.
            text = text.replace(f"Executable={shlex.split(program)[0]}\n", f"Executable={own[0]}\n")
        if text != before:
            changed[path] = text
    writing.write_new(changed, private=(), replaced=changed)
