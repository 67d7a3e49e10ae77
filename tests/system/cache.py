"""What takes long to make is kept between runs, outside the tree: in ~/.cache/dnsproxy, safe to delete."""

import fcntl
import hashlib
import os
import shutil
from pathlib import Path

from system.box import require, run

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "dnsproxy"
KEPT = 6  # versions of one kind


def cached(kind, inputs, make):
    """Return a folder that `make(folder)` has filled, once for these inputs. Parallel runs take turns."""
    versions = CACHE / kind
    versions.mkdir(parents=True, exist_ok=True)
    folder = versions / hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]
    done = folder.with_suffix(".done")
    with (versions / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            make(folder)
        done.touch()
        for unused in sorted(versions.glob("*.done"), key=os.path.getmtime)[:-KEPT]:
            unused.unlink()
            shutil.rmtree(unused.with_suffix(""))
    return folder


def debian(release, *packages):
    """Return the root folder of a minimal Debian with these packages. It is shared: do not write to it."""
    require("debootstrap")

    def make(root):
        options = ("--variant=minbase", f"--include={','.join(packages)}")
        run("unshare", "--mount", "debootstrap", *options, release, root, timeout=1200)
        run("chroot", root, "apt-get", "clean")

    return cached("debian", (release, packages), make)
