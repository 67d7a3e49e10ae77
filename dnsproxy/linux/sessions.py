"""The login sessions that `su` and its kin open. pam_systemd(8) moves them out of their service."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import cgroups

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.linux.unit_commands import Command

PAM_FOLDERS: Final = Path("/etc/pam.d"), Path("/usr/lib/pam.d")
LIBRARIES: Final = Path("/usr")
_PROGRAMS: Final = "su", "runuser", "sudo"
_OPTION_WITH_VALUE: Final = re.compile(r"-[flmpP]*[sgGw]|--shell|--group|--supp-group")
_COMMAND_OPTION: Final = re.compile(r"-[flmpP]*c|--command|--session-command")


class Session(NamedTuple):
    """The program that opens a session, and the name or the number of its user; "" if that is not known."""

    program: str
    user: str
    is_certain: bool = True


def opened_by(command: Command) -> Session | None:
    """Return the session that a command opens on this machine, if root runs it."""
    program, arguments, _, is_certain = command
    user = _user_option(arguments)
    if program == "gitlab-runner" and user:  # Its shell executor starts each job with su.
        program = pam_service = "su"
        is_certain = False  # The runner may have only other executors.
    elif program not in _PROGRAMS or not arguments:
        return None
    elif program == "sudo":
        pam_service = "sudo-i" if {"-i", "-iu", "--login"}.intersection(arguments[:3]) else "sudo"
    elif program == "runuser" and user:
        pam_service = "runuser"
    else:
        user = _user_of_su(arguments)
        pam_service = f"{program}-l" if {"-", "-l", "-lc", "--login"}.intersection(arguments) else program
    if not _registers_session(pam_service, set()):
        return None
    return Session(program, user, is_certain)


def _user_option(arguments: Sequence[str]) -> str:
    """Return the value of the option --user. Options behind -c or -- belong to another program."""
    own = re.split(r" (?:-c|--) ", " ".join(arguments))[0]
    found = re.search(r"(?:^| )(?:-i?u |--user[ =])(\S+)", own)
    return found[1] if found else ""


def _user_of_su(arguments: Sequence[str]) -> str:
    remaining = iter(arguments)
    for word in remaining:
        if _COMMAND_OPTION.fullmatch(word):
            # systemd does not show where the command ends, but a user behind it is the last word.
            behind = list(remaining)[1:]
            return behind[-1] if behind else ""
        if _OPTION_WITH_VALUE.fullmatch(word):
            next(remaining, None)
        elif not word.startswith("-"):
            return word
    return ""


def _registers_session(pam_service: str, seen: set[str]) -> bool:
    """Tell whether a service of PAM, or one that it includes, uses pam_systemd."""
    if pam_service in seen:
        return False
    seen.add(pam_service)
    text = ""
    for folder in PAM_FOLDERS:
        with suppress(OSError):
            text = text or (folder / pam_service).read_text(errors="replace")
    if re.search(r"(?m)^\s*-?session\s[^#\n]*pam_systemd\.so", text):
        places = "lib*/security/pam_systemd.so", "lib/*/security/pam_systemd.so"
        return any(any(LIBRARIES.glob(place)) for place in places)
    included = re.findall(r"(?m)^\s*(?:@include|session\s+(?:include|substack))\s+(\S+)", text)
    return any(_registers_session(name, seen) for name in included)


def running() -> Iterator[tuple[str, Session]]:
    """Yield each open session with the unit that has started it. The daemon's /proc hides them all."""
    top = cgroups.root()
    if top is None:
        return
    for scope in top.glob("user.slice/user-*.slice/session-*.scope"):
        uid = scope.parent.stem.removeprefix("user-")
        for pid in _read(scope / "cgroup.procs").split():
            status = re.match(r"(?s)Name:\t(\S+)\n.*\nPPid:\t(\d+)", _read(Path("/proc", pid, "status")))
            if status and status[1] in _PROGRAMS:
                group = _read(Path("/proc", status[2], "cgroup")).partition("0::/")[2].strip()
                yield cgroups.unit_of(Path(group)), Session(status[1], uid)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:  # The process or the session has ended.
        return ""
