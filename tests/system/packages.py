"""The files of `make dist`, and packages of Debian for machines that have no network."""

import re
import sys
from pathlib import Path

from system.box import require, run
from system.cache import cached, debian
from system.systemd import PACKAGES, TREE

from dnsproxy import __version__

NAME = "dnsproxy-egress"
NEWER = f"{__version__}+1"
# In a box. Docker would speak plain HTTP to a loopback address.
REGISTRY_ADDRESS = "192.0.2.1"
REGISTRY = f"{REGISTRY_ADDRESS}:5000"
RELEASE_SETTINGS = f"REGISTRY={REGISTRY}", "REPOSITORY=Owner/DNSProxy"
IMAGE = f"{REGISTRY}/owner/dnsproxy"
INPUTS = "dnsproxy", "tools/release", "config", "docs", "requirements", "pyproject.toml", "Makefile"


def release():
    """Return the folder that `make dist` has filled from the working tree."""
    require("helm", "uv", "dpkg-deb", "aarch64-linux-gnu-strip", "x86_64-linux-gnu-strip")
    return _built("dist")


def _built(target):
    contents = [
        (path.relative_to(TREE), path.read_bytes())
        for root in map(TREE.joinpath, INPUTS)
        for path in (root, *sorted(root.rglob("*")))
        if path.is_file() and "__pycache__" not in path.parts
    ]

    def make(folder):
        settings = f"DIST={folder}", f"VENV={sys.prefix}", *RELEASE_SETTINGS
        run("make", target, *settings, cwd=TREE, timeout=900)

    return cached(target, contents, make)


def deb(architecture=None):
    """Return the release's package for an architecture, or else the one that `make deb` builds."""
    if architecture is None:
        (package,) = _built("deb").glob("*.deb")
        return package
    return release() / f"{NAME}_{__version__}_{architecture}.deb"


def newer_deb():
    """Return the same package with the version NEWER, which its program reports too."""
    package = deb()

    def make(folder):
        root = folder / "root"
        run("dpkg-deb", "--raw-extract", package, root)
        for file in root / "DEBIAN/control", root / f"usr/lib/{NAME}/site/dnsproxy/__init__.py":
            file.write_text(
                re.sub(rf"(?i)(version\W.*|version__ = .){__version__}", rf"\g<1>{NEWER}", file.read_text())
            )
        run("dpkg-deb", "-Znone", "--build", root, folder / "newer.deb")
        run("rm", "-r", root)

    return cached("newer-deb", package, make) / "newer.deb"


def released_deb(release):
    """Return a package with the program of a release. Its libraries and dpkg's scripts are today's."""
    package = deb()

    def make(folder):
        root = folder / "root"
        site, control = root / f"usr/lib/{NAME}/site", root / "DEBIAN/control"
        run("dpkg-deb", "--raw-extract", package, root)
        run("rm", "-r", site / "dnsproxy", root / "DEBIAN/md5sums")
        run("tar", "--extract", "--file", release.source, "--directory", site)
        control.write_text(re.sub("(?m)^Version: .*", f"Version: {release.version}", control.read_text()))
        run("dpkg-deb", "-Znone", "--root-owner-group", "--build", root, folder / "released.deb")
        run("rm", "-r", root)

    return cached(f"deb-{release.version}", (package, release.commit), make) / "released.deb"


def python_of_trixie():
    """Return a folder with the packages that take the tests' Debian 12 to the Python of Debian 13."""
    base = debian("bookworm", *PACKAGES)
    return cached(
        "python-debs", base, lambda folder: _download(folder, base, "trixie", "python3", "python3-venv")
    )


def arm64_root():
    """Return the files of the packages that ours depends on, for arm64."""
    base = debian("bookworm", *PACKAGES)

    def make(folder):
        debs = folder / "debs"
        _download(debs, base, "bookworm", "python3", "libstdc++6", architecture="arm64")
        for package in debs.glob("*.deb"):
            run("dpkg-deb", "--extract", package, folder / "root")
        run("rm", "-r", debs)

    return cached("arm64", base, make) / "root"


def _download(folder, base, suite, *packages, architecture=None):
    """Fetch what `base` lacks for some packages, from its mirror. For another architecture, it lacks all."""
    state = folder / "apt"
    (state / "lists/partial").mkdir(parents=True)
    (state / "sources.list").write_text(
        (base / "etc/apt/sources.list").read_text().replace("bookworm", suite)
    )
    (state / "status").write_text("" if architecture else (base / "var/lib/dpkg/status").read_text())
    settings = {
        "Dir::Etc::sourcelist": state / "sources.list",
        "Dir::Etc::sourceparts": Path("/dev/null"),
        "Dir::Etc::trustedparts": base / "etc/apt/trusted.gpg.d",
        "Dir::State": state,
        "Dir::State::status": state / "status",
        "Dir::Cache": state,
        "Dir::Cache::archives": folder,
        "APT::Sandbox::User": "root",
    }
    if architecture:
        settings |= {"APT::Architecture": architecture, "APT::Architectures": architecture}
    apt = "apt-get", *(f"-o{key}={value}" for key, value in settings.items())
    run(*apt, "update", timeout=600)
    run(*apt, "install", "--download-only", "--yes", "--no-install-recommends", *packages, timeout=600)
    run("rm", "-r", state)
