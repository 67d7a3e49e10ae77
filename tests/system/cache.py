"""What takes long to make is kept between runs, outside the tree: in ~/.cache/dnsproxy, safe to delete."""

import fcntl
import hashlib
import os
import shutil
import time
from contextlib import contextmanager
from pathlib import Path

from system.box import require, run

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "dnsproxy"
KEPT = 10  # versions of one kind
UNSTABLE = "sid"

UPDATE = "apt-get -o Acquire::Languages=none update"
# Runs in a Debian's root folder. It enables the services of the packages, but starts none.
INSTALL = f"""
    export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8
    mount -t proc proc /proc
    printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
    {UPDATE}
    apt-get -o Dpkg::Options::=--force-unsafe-io install --yes --no-install-recommends "$@"
    apt-get clean
    rm /usr/sbin/policy-rc.d
"""
# Unlike a box, these namespaces reach the package mirror.
WITH_MIRROR = "unshare", "--mount", "--pid", "--kill-child"


@contextmanager
def locked(path):
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def cached(kind, inputs, make):
    """Return a folder that `make(folder)` has filled, once for these inputs, also in parallel runs."""
    versions = CACHE / kind
    versions.mkdir(parents=True, exist_ok=True)
    folder = versions / hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]
    done = folder.with_suffix(".done")
    with locked(folder.with_suffix(".lock")):
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            make(folder)
        done.touch()
    with locked(versions / "lock"):
        for unused in sorted(versions.glob("*.done"), key=os.path.getmtime)[:-KEPT]:
            unused.unlink()
            shutil.rmtree(unused.with_suffix(""))
    return folder


def debian(release, *packages):
    """Return the root folder of a minimal Debian with these packages. It is shared: do not write to it."""
    if release == UNSTABLE:
        return _unstable(packages)

    def make(root):
        run("cp", "--archive", "--no-target-directory", _bootstrapped(release), root, timeout=600)
        shutil.copy("/etc/resolv.conf", root / "etc")
        run(*WITH_MIRROR, "chroot", root, "sh", "-euc", INSTALL, "sh", *packages, timeout=1200)

    return cached("debian", (release, packages), make)


def _unstable(packages):
    """Return this week's Debian unstable. It installs from the index that debootstrap has just fetched."""

    def make(root):
        _bootstrap(UNSTABLE, root)
        install = INSTALL.replace(UPDATE, "")
        run(*WITH_MIRROR, "chroot", root, "sh", "-euc", install, "sh", *packages, timeout=1200)

    return cached("debian", (UNSTABLE, time.strftime("%G-%V"), packages), make)


def _bootstrapped(release):
    return cached("bootstrap", release, lambda root: _bootstrap(release, root))


def _bootstrap(release, root):
    require("debootstrap")
    run("unshare", "--mount", "debootstrap", "--variant=minbase", release, root, timeout=1200)
    run("chroot", root, "apt-get", "clean")
