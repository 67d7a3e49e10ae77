"""The installed units as systemd reports them, and the files that their user cannot reach."""

from __future__ import annotations

import grp
import os
import pwd
import re
import shutil
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.config import STDOUT
from dnsproxy.dyndns import documents
from dnsproxy.dyndns.domain import PasswordPlace
from dnsproxy.errors import Problem
from dnsproxy.linux import cgroups, libc, systemd

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.config import Config

Unit: TypeAlias = dict[str, str]  # the properties of `systemctl show`

SERVICES: Final = "dnsproxy.service", "dnsproxy-dyndns.service"
ACTIVE: Final = "active", "reloading", "refreshing"
DYNAMIC_USER: Final = 61184  # the first ID that systemd gives to one; it owns no file of the operator
SYSTEMD_FOR_UNITS: Final = 238  # the first with TemporaryFileSystem=
UNIT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # as systemd sets it
HIDDEN: Final = {"ProtectHome": ("/home", "/root", "/run/user"), "PrivateTmp": ("/tmp", "/var/tmp")}
OWN: Final = {"StateDirectory": "/var/lib", "LogsDirectory": "/var/log", "RuntimeDirectory": "/run"}


def show(name: str) -> Unit:
    """Return the properties of a unit; none if systemd does not run."""
    if systemd.is_running():
        with suppress(OSError, subprocess.SubprocessError):
            text = subprocess.check_output(
                ["systemctl", "show", name], text=True, stderr=subprocess.DEVNULL, timeout=30
            )
            return dict(line.partition("=")[::2] for line in text.splitlines())
    return {}


def is_active(unit: Unit) -> bool:
    """Tell whether a unit is up, as `systemctl is-active` does. The daemon reloads after each policy edit."""
    return unit.get("ActiveState") in ACTIVE


def runs_with(files: Iterable[Path]) -> bool:
    """Tell whether the proxy's service is active, and has started after the last change of some files."""
    unit = show(SERVICES[0])
    if not is_active(unit):
        return False
    # After a suspend, this is too early, which costs only a restart.
    booted = time.time() - time.clock_gettime(libc.CLOCK_BOOTTIME)
    started = booted + int(unit["ExecMainStartTimestampMonotonic"]) / 1e6
    return all(file.exists() and file.stat().st_ctime < started for file in files)


def version() -> int | None:
    """Return the version of the systemd that runs this machine, or None if there is none."""
    number = re.search(r"\d+", show("--property=Version").get("Version", ""))
    return int(number[0]) if number else None


def too_old_for_units() -> str:
    """Return why the systemd that runs here is too old to restrict single services, or ""."""
    running = version()
    if running is None or running >= SYSTEMD_FOR_UNITS:
        return ""
    return f"restricting a service needs systemd {SYSTEMD_FOR_UNITS} or newer, but this host runs {running}"


def cannot_restrict_units() -> str:
    """Return why the kernel or systemd cannot restrict single services, or ""."""
    if version() is None:
        return "restricting a service needs systemd, which does not run here"
    return too_old_for_units() or cgroups.unsupported()


def finds_nft() -> bool:
    """Tell whether a unit can run `nft`."""
    return shutil.which("nft", path=UNIT_PATH) is not None


def is_hidden(path: Path) -> bool:
    """Tell whether the packaged units hide a path from the service."""
    folders = [folder for group in HIDDEN.values() for folder in group]
    return _is_below(path, folders) or _is_below(path.resolve(), folders)


def problems(path: Path, config: Config, texts: list[tuple[str, str]]) -> Iterator[Problem]:
    """Yield what root can use but the service with the settings at `path` cannot."""
    if os.geteuid() != 0:
        return
    unit = next((unit for unit in map(show, SERVICES) if settings_of(unit) == path.resolve()), None)
    if unit is None:
        return
    own = [f"{base}/{name}" for key, base in OWN.items() for name in unit.get(key, "").split()]
    optional = config.upstream.zone, config.state.preload, config.admin.token_file
    places = (domain.password for domain in documents.load(texts).domains)
    passwords = [place.name for place in places if isinstance(place, PasswordPlace) and place.kind == "file"]
    named = map(Path, (*passwords, *(file for file, _ in texts)))
    read = map(Path.absolute, (path, config.policy.directory, *named, *filter(None, optional)))
    yield from _unreadable(unit, [file for file in read if not _is_below(file, [*own, "/run/credentials"])])
    writable = [*own, *(folder.lstrip("-+") for folder in unit.get("ReadWritePaths", "").split())]
    for section, key in ("events", "file"), ("state", "directory"), ("admin", "socket"), ("policy", "saved"):
        file = getattr(getattr(config, section), key)
        if (
            unit.get("ProtectSystem") == "strict"
            and file not in (None, STDOUT)
            and not _is_below(file, writable)
        ):
            message = f"{unit['Id']} cannot write {file}: choose a path in {', '.join(writable)}"
            yield config.problem((section, key), message)


def settings_of(unit: Unit) -> Path | None:
    """Return the settings file that a service is started with."""
    found = re.search(r" (?:--config|-c)[ =](\S+)", unit.get("ExecStart", ""))
    return Path(found[1]).resolve() if found else None


def _unreadable(unit: Unit, files: list[Path]) -> Iterator[Problem]:
    hidden = [folder for key, group in HIDDEN.items() if unit.get(key) == "yes" for folder in group]
    modes = {file: os.R_OK | (os.X_OK if file.is_dir() else 0) for file in files if file.exists()}
    with _as_user_of(unit):
        denied = {file for file, mode in modes.items() if not os.access(file, mode, effective_ids=True)}
    for file in modes:
        if _is_below(file.resolve(), hidden):
            yield Problem(
                str(file), 0, 0, "", f"{unit['Id']} cannot access this directory: move it to /etc/dnsproxy"
            )
        elif file in denied and denied.isdisjoint(file.parents):
            message = (
                f"the user of {unit['Id']} cannot read it: make it and its parent directories readable "
                '(chmod a+rX), but for a password or a token, follow "Passwords" in docs/install.md'
            )
            yield Problem(str(file), 0, 0, "", message)


@contextmanager
def _as_user_of(unit: Unit) -> Iterator[None]:
    """Take the IDs of a service for a moment, so that the kernel judges, also by folders and ACLs."""
    name = unit.get("User") or "root"
    user, groups = DYNAMIC_USER, [DYNAMIC_USER]
    with suppress(KeyError):  # a dynamic user exists only while the service runs
        account = pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)
        user, groups = account.pw_uid, os.getgrouplist(account.pw_name, account.pw_gid)
    for group in f"{unit.get('Group', '')} {unit.get('SupplementaryGroups', '')}".split():
        with suppress(KeyError):
            groups.append(int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid)
    own_group, own_groups = os.getegid(), os.getgroups()
    try:
        os.setgroups(groups)
        os.setegid(groups[0])
        os.seteuid(user)
        yield
    finally:
        os.seteuid(0)
        os.setegid(own_group)
        os.setgroups(own_groups)


def _is_below(path: Path, folders: Iterable[str]) -> bool:
    return any(map(path.is_relative_to, folders))
