"""Why a sandbox cannot start on this system, and what to do about it."""

from __future__ import annotations

import errno
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux.version import wsl_advice

if TYPE_CHECKING:
    from collections.abc import Iterator

_MODPROBE = (
    "The kernel needs these parts; load them with `sudo modprobe -a veth nf_tables nft_ct nft_fib_inet "
    "nft_limit nft_log nfnetlink_log nft_chain_nat nft_nat nft_reject_inet nft_meta_bridge nft_tproxy`."
)
MODULES = f"{wsl_advice()}.\n{_MODPROBE}" if wsl_advice() else _MODPROBE
_CONTAINER = (
    "In Docker, add `--security-opt seccomp=unconfined --security-opt apparmor=unconfined --security-opt "
    "systempaths=unconfined`, or restrict the whole container with the daemon on its host."
)
_APPARMOR = """\
AppArmor restricts user namespaces here. Save this as /etc/apparmor.d/dnsproxy:
  abi <abi/4.0>,
  profile dnsproxy "{launcher}" flags=(unconfined) {{ userns, }}
and load it with `sudo apparmor_parser -r /etc/apparmor.d/dnsproxy`. On a CI runner it is simpler to run
  sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0"""


@contextmanager
def step(action: str) -> Iterator[None]:
    """Turn an OSError of one step of the start into an error with the remedy."""
    try:
        yield
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        raise DnsproxyError(
            f"cannot {action}: {where}{error.strerror}\n{remedy(error.errno)}".strip()
        ) from None


def remedy(number: int | None, proc: Path = Path("/proc")) -> str:
    """Return the advice for an errno, by what `proc` says about this system; empty if there is none."""
    if number == errno.ENOSPC:
        return (
            "The limit on namespaces is reached. Raise the sysctls user.max_user_namespaces, "
            "user.max_net_namespaces, user.max_pid_namespaces and user.max_mnt_namespaces."
        )
    if number in (errno.ENOENT, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT, errno.EAFNOSUPPORT):
        return MODULES
    if number in (errno.EINVAL, errno.ENOSYS):
        return "This requires Linux with user, network and PID namespaces (CONFIG_USER_NS, _NET_NS, _PID_NS)."
    if number not in (errno.EPERM, errno.EACCES, errno.EROFS):
        return ""
    # A container sees the sysctls of its host, so its own signs count first.
    mounts = (line.split()[4] for line in _read(proc / "self/mountinfo").splitlines())
    if any(path.startswith("/proc/") and not path.endswith(("/binfmt_misc", "/nfsd")) for path in mounts):
        return f"Parts of /proc are covered, as in a container. {_CONTAINER}"
    if _read(proc / "sys/kernel/apparmor_restrict_unprivileged_userns") == "1":
        launcher = shutil.which("dnsproxy") if sys.argv[0].endswith(".py") else sys.argv[0]  # python -m
        return _APPARMOR.format(launcher=Path(launcher or "/usr/bin/dnsproxy").resolve())
    if _read(proc / "sys/kernel/unprivileged_userns_clone") == "0":
        return "Allow user namespaces with `sudo sysctl -w kernel.unprivileged_userns_clone=1`."
    if "Seccomp:\t2" in _read(proc / "self/status"):
        return f"A seccomp filter forbids it. {_CONTAINER} Under systemd, remove RestrictNamespaces=."
    return "A chroot or a security module forbids it. Run it outside the chroot, or see the audit log."


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
