"""The configuration files of which the command gets a changed copy, so that its programs work as outside."""

from __future__ import annotations

import grp
import os
import pwd
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

_PASSWD, _GROUP = Path("/etc/passwd"), Path("/etc/group")
_SSH_CONFIG, _SSH_INCLUDES = Path("/etc/ssh/ssh_config"), Path("/etc/ssh/ssh_config.d")
_CONTROL_PATH: Final = re.compile(rb"^\s*controlpath\b", re.IGNORECASE | re.MULTILINE)
_INCLUDE: Final = re.compile(rb"^\s*include\b", re.IGNORECASE | re.MULTILINE)


def accounts() -> dict[Path, bytes]:
    """Return /etc/passwd and /etc/group with the user's entries, if only a directory service has those.

    The service is out of the command's reach, like every socket. So call this in the host's namespaces.
    """
    entries = {}
    with suppress(KeyError):
        user = pwd.getpwuid(os.getuid())
        entries[_PASSWD] = [user.pw_name, "x", *map(str, user[2:])]
    with suppress(KeyError):
        entries[_GROUP] = [grp.getgrgid(os.getgid()).gr_name, "x", str(os.getgid()), ""]
    copies = {}
    for path, fields in entries.items():
        lines = _read(path).splitlines()
        known_ids = {field for line in lines for field in line.split(b":")[2:3]}
        if lines and fields[2].encode() not in known_ids:
            line = ":".join(re.sub(r"[:\n]", " ", field) for field in fields)
            copies[path] = b"\n".join([*lines, os.fsencode(line), b""])
    return copies


def ssh_configuration(*, shares_master: bool) -> dict[Path, bytes]:
    """Return the files of ssh that have to differ. `shares_master`: the user has shared a ControlPath."""
    includes = {path: _read(path) for path in _SSH_INCLUDES.glob("*.conf") if os.access(path, os.R_OK)}
    # Root's files belong to nobody in the sandbox, and ssh refuses to include such a file.
    copies = dict(includes) if os.getuid() else {}
    if shares_master:
        return copies
    # A master outside would carry the command's connections. The first value of an option counts.
    own_master = b"ControlPath /run/user/%d/ssh-%%C\n" % os.getuid()
    system = _read(_SSH_CONFIG)
    if system and any(map(_CONTROL_PATH.search, (system, *includes.values()))):
        copies[_SSH_CONFIG] = own_master + system
    with suppress(KeyError):
        path = Path(pwd.getpwuid(os.getuid()).pw_dir, ".ssh/config")  # ssh does not read $HOME
        text = _read(path)
        if _CONTROL_PATH.search(text) or _INCLUDE.search(text):
            copies[path] = own_master + text
    return copies


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
