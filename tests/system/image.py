"""Images for the tests, as archives for `docker load` and `ctr images import`. No image registry is needed.

The project's image is built from the unchanged Dockerfile by a real Docker, in a box without a link. Its base
image is replaced by the same Debian release with Debian's Python, whose pip and apt ask a mirror in the box.
"""

import hashlib
import re
import shutil
import sys
import tomllib
from pathlib import Path

from system.box import Box, require, run, wait_for
from system.cache import CACHE, cached, debian, locked
from system.docker import Docker

TREE = Path(__file__).parents[2]
IMAGE = "dnsproxy:latest"
BUSYBOX = "localhost/busybox:1"
MIRROR = "http://127.0.0.1:8000"

DOCKERFILE = (TREE / "Dockerfile").read_text()
BASE, PYTHON, RELEASE = re.search(r"^FROM (python:([\d.]+)-slim-(\w+))", DOCKERFILE, re.MULTILINE).groups()
# This is the command with which the manual starts the image.
RUN = re.search(r"^docker run (.*\\\n)*.*", (TREE / "docs" / "install.md").read_text(), re.MULTILINE)[0]


def busybox_image(name=BUSYBOX, *programs):
    """Return the archive of an image with busybox, other static programs, and `ok` in /www/index.html."""
    require("busybox", *programs)
    script = Path(__file__).with_name("busybox-image.sh")

    def make(folder):
        run("sh", "-c", '"$@" >image.tar', "sh", script, name, *programs, cwd=folder)

    return cached("busybox", (script.read_text(), name, programs), make) / "image.tar"


def project_image():
    """Return the archive of IMAGE, built from the working tree."""
    ignore = (TREE / ".dockerignore").read_text()
    roots = [TREE / line[1:] for line in ignore.splitlines() if line.startswith("!")]
    context = [
        (path.relative_to(TREE), path.read_bytes())
        for root in roots
        for path in (root, *sorted(root.rglob("*")))
        if path.is_file() and "__pycache__" not in path.parts
    ]
    return cached("image", (DOCKERFILE, ignore, context), _build) / "image.tar"


def _build(folder):
    root = debian(RELEASE, "python3", "python3-venv", "python-is-python3", "ca-certificates")
    debs, wheels = _debs(root), _wheels()
    builder = CACHE / "image" / "builder"  # It keeps Docker's layers, so the next build is short.
    with locked(builder.with_suffix(".lock")), Box(builder) as box:
        box.sh(f"mkdir /run/mirror; ln -s {debs} /run/mirror/debs; ln -s {wheels} /run/mirror/wheels")
        box.start("mirror", sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", "/run/mirror")
        docker = Docker(box, bridge="none", iptables=False)
        if not box.succeeds("docker", "image", "inspect", BASE):
            box.write("/run/base/etc/pip.conf", f"[global]\nno-index = true\nfind-links = {MIRROR}/wheels/\n")
            box.write("/run/base/etc/apt/sources.list.d/mirror.list", f"deb [trusted=yes] {MIRROR}/debs ./\n")
            unused = "--exclude=./{etc/apt/sources.list,var/lib/apt/lists,usr/share/{doc,locale,info}}"
            files = f"-C {root} . -C /run/base ./etc/pip.conf ./etc/apt/sources.list.d/mirror.list"
            path = "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin"
            box.sh(f"tar -c {unused} {files} | docker import -c '{path}' - {BASE}", timeout=600)
        wait_for(lambda: box.sh("ss -Hltn sport 8000"), "the mirror")
        docker("build", "--network", "host", "--force-rm", "--tag", IMAGE, TREE, timeout=1200)
        docker("save", "--output", folder / "image.tar", IMAGE, timeout=600)
        docker("image", "prune", "--force", "--filter", "until=24h", timeout=600)
        box.stop("dockerd")


def _wheels():
    """Return a folder with the locked dependencies and the build backend, for the Python of the image."""
    lock = TREE / "requirements" / "runtime.txt"
    backend = tomllib.loads((TREE / "pyproject.toml").read_text())["build-system"]["requires"]

    def make(folder):
        download = (sys.executable, "-m", "pip", "download", "--only-binary=:all:", "--dest", folder)
        run(*download, "--python-version", PYTHON, "--requirement", lock, *backend, timeout=600)

    return cached("wheels", (PYTHON, lock.read_text(), backend), make)


def _debs(root):
    """Return a flat apt repository with all that the Dockerfile installs."""
    packages = sorted(" ".join(re.findall(r"--no-install-recommends ([\w .+-]+)", DOCKERFILE)).split())

    def make(folder):
        copy = folder / "root"
        run("cp", "-a", root, copy, timeout=600)
        run("chroot", copy, "apt-get", "update", timeout=600)
        run("chroot", copy, "apt-get", "install", "-dy", "--no-install-recommends", *packages, timeout=600)
        with (folder / "Packages").open("w") as index:
            for number, deb in enumerate(list(copy.glob("var/cache/apt/archives/*.deb"))):
                content = deb.read_bytes()
                index.write(run("dpkg-deb", "--field", deb).stdout)
                index.write(f"Filename: ./{number}.deb\nSize: {len(content)}\n")
                index.write(f"SHA256: {hashlib.sha256(content).hexdigest()}\n\n")
                deb.rename(folder / f"{number}.deb")
        shutil.rmtree(copy)

    return cached("debs", (root, packages), make)
