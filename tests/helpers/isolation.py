"""Keeps the tests away from the machine's firewall, connections and resolver, and from an installed dnsproxy.

That matters for root: even a daemon with `sets.backend: show` uses the connection table. A user who cannot
create namespaces cannot reach the firewall either. Then `private_default_paths` covers the files, and
`other_resolver` the sockets on port 53.
"""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from dnsproxy.explain.why.surroundings import SAVED
from dnsproxy.linux import libc, netns
from dnsproxy.sandbox import mounts
from dnsproxy.sources import inputs
from helpers import other_resolver

RESOLV_CONF = "nameserver 192.0.2.53\n"
EMPTIED_FOLDERS = (
    "/etc/dnsproxy",
    "/var/lib/dnsproxy",
    "/var/lib/dnsproxy-boot",
    "/var/lib/cni",
    "/var/cache/fontconfig",
)
MACHINES_PATHS = {
    ("state", "directory"): "/var/lib/dnsproxy",
    ("policy", "saved"): "/var/lib/dnsproxy/saved.d",
    ("upstream", "resolv_conf"): "/etc/resolv.conf",
}
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000


def isolate():
    """Give this thread, and all that it starts, its own loopback, /run and resolv.conf, if possible."""
    # Each test brings its own authority. Loading the machine's would take 0.1 s for every TLS client.
    os.environ["SSL_CERT_FILE"] = os.devnull
    if not _is_possible():
        other_resolver.hide()
        return
    libc.call("unshare", netns.NEWNET | netns.NEWNS)
    libc.call("mount", None, "/", None, MS_REC | MS_PRIVATE, None)  # or the machine would get our mounts
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    _hide_run()
    Path("/run/systemd").mkdir()  # for systemd-analyze
    for folder in EMPTIED_FOLDERS:
        if Path(folder).is_dir():
            libc.call("mount", "tmpfs", folder, "tmpfs", 0, "mode=755")
    for pattern in SAVED:
        for ruleset in filter(Path.is_file, Path("/etc").glob(pattern)):
            libc.call("mount", "/dev/null", ruleset, None, MS_BIND, None)


@pytest.fixture(autouse=True)
def private_default_paths(monkeypatch, tmp_path_factory):
    """Replace the machine's state folder and resolv.conf in the settings that a command reads."""
    folder = tmp_path_factory.mktemp("machine")
    (folder / "resolv_conf").write_text(RESOLV_CONF)
    read_settings = inputs.settings

    def read_with_private_paths(path):
        settings = read_settings(path)
        for (name, key), machines_own in MACHINES_PATHS.items():
            section = getattr(settings, name)
            if getattr(section, key) == Path(machines_own):
                settings = settings.model_copy(update={name: section.model_copy(update={key: folder / key})})
        return settings

    monkeypatch.setattr(inputs, "settings", read_with_private_paths)


def _hide_run():
    """Cover /run, apart from the checkout and the temporary folder, if they are there."""
    needed = {Path(__file__).resolve().parents[2], Path(tempfile.gettempdir()).resolve()}
    kept = {
        folder: os.open(folder, libc.O_PATH) for folder in sorted(needed) if Path("/run") in folder.parents
    }
    mounts.isolate(sockets=[], shared={})
    mounts.set_resolver(RESOLV_CONF)
    for folder, descriptor in kept.items():
        folder.mkdir(parents=True, exist_ok=True)
        libc.call("mount", f"/proc/self/fd/{descriptor}", folder, None, MS_BIND, None)
        os.close(descriptor)


def _is_possible():
    if shutil.which("unshare") is None:
        return False
    script = "ip link set lo up && mount -n --bind /dev/null /etc/resolv.conf"
    command = ["unshare", "--net", "--mount", "sh", "-c", script]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
