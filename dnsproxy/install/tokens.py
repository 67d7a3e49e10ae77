"""Keeps the tokens and Secrets in /etc/dnsproxy from the other users of the machine.

The service has a dynamic user, which cannot read a file of mode 600. A credential would not follow a reload.
So the service gets a group. That closes the whole folder, whose mode no editor changes.

A first `init` closes the folder before anything secret is in it. Users may rely on reading the folder of an
older installation, so `init` and `doctor` print the steps for that only if it has something to hide.
"""

from __future__ import annotations

import grp
import re
import shlex
import stat
import subprocess
from pathlib import Path
from typing import Final

from dnsproxy import config
from dnsproxy.install import setups

GROUP: Final = "dnsproxy-files"
_PUBLIC_PATHS: Final = "", "/dns-query"  # of upstream servers; any other path may name an account
_CLOSE: Final = f"groupadd -fr {GROUP} && chgrp {GROUP} /etc/dnsproxy && chmod 750 /etc/dnsproxy"
_FOR_THE_SERVICE: Final = re.compile(r"dnsproxy |systemctl .*dnsproxy").match
_STEP: Final = f"{_CLOSE}   # the files may have a token"


def may_have_token(settings: config.Config) -> bool:
    """Tell whether the settings have a URL or the argument of a hook that may hold a token."""
    paths = (server.path for _, server in config.upstreams(settings))
    urls = settings.notices.hook_url, settings.dyndns.hook_url, settings.dyndns.heartbeat_url
    arguments = *settings.notices.hook_command[1:], *settings.dyndns.hook_command[1:]
    return any(urls) or any(path not in _PUBLIC_PATHS for path in paths) or any(arguments)


def protect(setup: setups.Setup, root: Path, *, is_first: bool) -> None:
    """Add the drop-in and the step to a set-up whose folder has to be closed."""
    text = setup.files.get(setups.SETTINGS)
    # A drop-in may be there without its group, as after a restore on another machine.
    has_drop_in = any((root / _drop_in(unit)).exists() for unit in (setups.PROXY_UNIT, setups.DYNDNS_UNIT))
    if not (is_first or has_drop_in or (text and may_have_token(config.read(text, setups.SETTINGS)))):
        return
    if text:
        unit = setups.DYNDNS_UNIT if setups.DYNDNS_UNIT in setup.files else setups.PROXY_UNIT
        if not (root / _drop_in(unit)).exists():  # Otherwise it may have the user's edits.
            setup.files[_drop_in(unit)] = setups.fill("private.conf")
    if not is_closed(root):
        # The steps for other programs come first. The service needs the group from its next start on.
        own = (number for number, step in enumerate(setup.steps) if _FOR_THE_SERVICE(step))
        setup.steps.insert(next(own, 0), _STEP)


def close_now(setup: setups.Setup) -> None:
    """Take the step of `protect` on this machine. If it fails, it stays among the steps.

    The service does not start without its group, so a script that skips the printed steps needs this.
    """
    folder = Path("/", setups.SETTINGS).parent
    if folder.stat().st_gid != 0:  # The user has prepared it for a group, which would lose its access.
        return
    if _STEP in setup.steps and subprocess.run(["/bin/sh", "-c", _CLOSE], check=False).returncode == 0:
        setup.steps.remove(_STEP)
        setup.notes.append(f"only root and the group {GROUP} may read /etc/dnsproxy")


def delete_group() -> str:
    """Delete the group after its folder has gone. Return the line for the user."""
    if subprocess.run(["/bin/sh", "-c", f"groupdel {GROUP}"], check=False).returncode:
        return f"warning: the group {GROUP} could not be deleted: run `groupdel {GROUP}`"
    return f"deleted the group {GROUP}"


def steps(unit: str) -> list[str]:
    """Return the commands that close the folder of the installed service with this path."""
    lines = shlex.join(setups.fill("private.conf").splitlines())
    return [
        _CLOSE,
        f"mkdir -p /{unit}.d",
        f"printf '%s\\n' {lines} >/{_drop_in(unit)}",
        "systemctl daemon-reload",
        f"systemctl restart {unit.rpartition('/')[2]}",
    ]


def _drop_in(unit: str) -> str:
    return f"{unit}.d/private.conf"


def is_closed(root: Path) -> bool:
    """Tell whether only root and our group may read the folder of the settings."""
    try:
        status = (root / setups.SETTINGS).parent.stat()
        return status.st_gid == grp.getgrnam(GROUP).gr_gid and not status.st_mode & stat.S_IRWXO
    except (OSError, KeyError):
        return False
