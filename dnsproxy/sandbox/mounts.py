"""The command's view of the file system: the host's, without its Unix sockets.

Network namespaces do not separate sockets that have a path. Behind them are programs that would use the
network for the command: nscd, systemd-resolved, Docker, D-Bus.
"""

from __future__ import annotations

import os
import stat
import struct
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc
from dnsproxy.sandbox.resolver import RESOLV_CONF

if TYPE_CHECKING:
    from collections.abc import Iterable

_RUN, _SSH_INCLUDES = Path("/run"), Path("/etc/ssh/ssh_config.d")
_NOSUID_NODEV_NOEXEC, _RECURSIVE_BIND = 0xE, 0x5000  # MS_*, linux/mount.h
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446  # Landlock's system calls
_REFER, _RESOLVE_UNIX = 1 << 13, 1 << 16  # LANDLOCK_ACCESS_FS_*


def host_sockets() -> set[Path]:
    """Return the Unix sockets of the present network namespace, and those that are mounted from others."""
    bound = (line.partition(b" /")[2] for line in Path("/proc/net/unix").read_bytes().splitlines())
    paths = {Path("/", os.fsdecode(path)) for path in bound if path}
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        root, place = line.split()[3:5]
        if root != b"/":  # a bind mount; a look at the others could wait for a file server
            paths.add(Path(os.fsdecode(place.decode("unicode_escape").encode("latin-1"))))
    return paths


def mount_proc() -> None:
    """Show only the processes of the present PID namespace."""
    libc.call("mount", "proc", "/proc", "proc", _NOSUID_NODEV_NOEXEC, None)


def hide(sockets: Iterable[Path], shared: Iterable[Path], resolv_conf: str) -> None:
    """Empty /run, cover all `sockets` but the `shared` ones, and replace resolv.conf."""
    directory, resolver = Path.cwd(), RESOLV_CONF.resolve()
    kept = [directory] if _RUN in directory.parents else []  # such as a disk under /run/media
    kept += [place for path in shared for place in (path.resolve(), path.absolute())]
    handles = {path: os.open(path, os.O_PATH) for path in kept}
    for path in sockets:
        # If a folder above the working directory is closed, a relative path may still reach the socket.
        for route in path, Path(os.path.relpath(path)):
            with suppress(FileNotFoundError):  # its server has just removed it
                if _is_socket(route) and route.resolve() not in handles:
                    libc.call("mount", "/dev/null", route, None, _RECURSIVE_BIND, None)
    _empty_run()
    for path, handle in handles.items():
        _bind(Path(f"/proc/self/fd/{handle}"), path.resolve())
        os.close(handle)
    _replace(resolver, resolv_conf.encode())
    if os.getuid():  # root's files belong to nobody here, and ssh refuses to include such a file
        for path in _SSH_INCLUDES.glob("*.conf"):
            if os.access(path, os.R_OK):
                _replace(path, path.read_bytes())
    if directory.is_relative_to(_RUN):  # or relative paths would lead into the host's /run
        os.chdir(directory)


def _is_socket(path: Path) -> bool:
    try:
        return stat.S_ISSOCK(path.stat().st_mode)
    except OSError:  # the command cannot use this path either
        return False


def _empty_run() -> None:
    """Keep only the symbolic links: NixOS finds all programs through one."""
    links = {path: path.readlink() for path in _RUN.iterdir() if path.is_symlink()}
    libc.call("mount", "tmpfs", _RUN, "tmpfs", 0, "mode=755")
    for path in _RUN / "lock", _RUN / f"user/{os.getuid()}":
        path.mkdir(0o700, parents=True)
    for path, target in links.items():
        with suppress(FileExistsError):
            path.symlink_to(target)


def _replace(path: Path, content: bytes) -> None:
    copy = _RUN / "dnsproxy-exec" / path.relative_to("/")
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_bytes(content)
    copy.chmod(0o644)
    _bind(copy, path)


def _bind(source: Path, target: Path) -> None:
    if not target.exists():
        if not target.is_relative_to(_RUN):
            raise DnsproxyError(f"{target} does not exist, so the command cannot get its own: create it")
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            target.mkdir()
        else:
            target.touch()
    libc.call("mount", source, target, None, _RECURSIVE_BIND, None)


def restrict_sockets(shared: Iterable[Path]) -> None:
    """Have Landlock refuse every Unix socket from outside, also a later one. It forbids mounts too."""
    try:
        ruleset = libc.call("syscall", _CREATE_RULESET, struct.pack("Q", _RESOLVE_UNIX | _REFER), 8, 0)
    except OSError:
        raise DnsproxyError("--strict-sockets needs Landlock 9 (Linux 7.1): leave the option out") from None
    # Without REFER, no file could move to another directory.
    for access, path in (_REFER, Path("/")), *((_RESOLVE_UNIX, path) for path in shared):
        libc.call("syscall", _ADD_RULE, ruleset, 1, struct.pack("=Qi", access, os.open(path, os.O_PATH)), 0)
    libc.call("syscall", _RESTRICT_SELF, ruleset, 0)
