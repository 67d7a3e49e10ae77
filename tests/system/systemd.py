"""Debian under a real systemd, in a box, with the working tree installed as the manual does it."""

import sys
import tomllib
from pathlib import Path

from system.box import require, run, wait_for
from system.cache import cached, debian

TREE = Path(__file__).parents[2]
RELEASE, PYTHON = "bookworm", "3.11"
PACKAGES = (
    "systemd-sysv", "dbus", "nftables", "iproute2", "python3-venv", "systemd-resolved", "libnss-resolve",
    "dnsmasq-base",
)  # fmt: skip
DNSPROXY = "/opt/dnsproxy/bin/dnsproxy"
ROOT = "/run/machine/root"  # in the box
PIP = "env -i /opt/dnsproxy/bin/pip -q install --no-index --find-links /wheels"


def _overlay(lower, upper, work):
    options = f"lowerdir={lower},upperdir={upper},workdir={work}"
    return f"mkdir -p {ROOT} {upper} {work}; mount -t overlay overlay -o {options} {ROOT}"


def _dependencies(box, base):
    """Return a layer with /opt/dnsproxy, which has all but the project itself."""
    lock = TREE / "requirements" / "runtime.txt"
    backend = tomllib.loads((TREE / "pyproject.toml").read_text())["build-system"]["requires"]

    def make(folder):
        download = (
            sys.executable,
            "-m",
            "pip",
            "download",
            "--only-binary=:all:",
            "--python-version",
            PYTHON,
        )
        run(*download, "--dest", folder / "layer/wheels", "--requirement", lock, *backend, timeout=600)
        script = f"""
            {_overlay(base, folder / "layer", folder / "work")}
            chroot {ROOT} /usr/bin/python3 -m venv /opt/dnsproxy
            chroot {ROOT} sh -c '{PIP} /wheels/*'
            umount {ROOT}
        """
        box.sh(script, timeout=600)

    return cached("machine", (base, lock.read_text(), backend), make) / "layer"


class Machine:
    """One machine in a box. Its files outlive `halt`; its network and its firewall rules do not.

    Each of `links` is an interface of the machine, whose other end has the same name in the box. `connect()`
    sets these ends up, during each boot. The units are installed and not enabled. systemd-networkd and
    systemd-resolved run; `offline("systemctl", "disable", ...)` changes that.

    Unless it is `installed`, the machine has nothing of dnsproxy but a wheel in /root.
    """

    def __init__(self, box, links=("wan",), connect=lambda: None, *, installed=True):
        require("systemd-nspawn")
        self._box, self._links, self._connect = box, links, connect
        self._boots = 0
        base = debian(RELEASE, *PACKAGES)
        layers = f"{_dependencies(box, base)}:{base}"
        install = f"""
            chroot {ROOT} {PIP} --no-deps --no-build-isolation /src
            cp config/systemd/* {ROOT}/etc/systemd/system
        """
        leave_wheel = f"""
            chroot {ROOT} {PIP.replace("install", "wheel")} --no-deps --no-build-isolation -w /root /src
            printf '[global]\\nno-index=yes\\nfind-links=/wheels\\n' >{ROOT}/etc/pip.conf
            rm -r {ROOT}/src {ROOT}/opt/dnsproxy
        """
        box.sh(f"""
            {_overlay(layers, "/run/machine/changes", "/run/machine/work")}
            cd {TREE}; mkdir {ROOT}/src; cp -r dnsproxy config pyproject.toml README.md {ROOT}/src
            {install if installed else leave_wheel}
            ln -sf ../run/systemd/resolve/stub-resolv.conf {ROOT}/etc/resolv.conf
        """)
        self.offline("systemctl", "enable", "systemd-networkd", "systemd-resolved")
        self.offline("systemctl", "mask", "timers.target", "console-getty.service")

    def write(self, path, text):
        """Write a file, whether the machine runs or not."""
        self._box.write(ROOT + path, text)

    def network(self, link, *settings):
        """Configure an interface by lines of a [Network] section."""
        lines = ("[Match]", f"Name={link}", "[Network]", "IPv6AcceptRA=no", "IPv6DuplicateAddressDetection=0")
        self.write(f"/etc/systemd/network/10-{link}.network", "\n".join((*lines, *settings, "")))

    def offline(self, *command):
        return self._box.run("chroot", ROOT, *command)

    def boot(self):
        self._boots += 1
        links = " ".join(f"--network-veth-extra={link}:{link}" for link in self._links)
        # A cgroup2 tree of its own, so the host needs neither systemd nor version 2 controllers.
        script = f"""
            mount -t cgroup2 none /sys/fs/cgroup
            mkdir /sys/fs/cgroup/boot{self._boots}; echo 0 >/sys/fs/cgroup/boot{self._boots}/cgroup.procs
            exec systemd-nspawn -qbD {ROOT} --private-network {links} --register=no --keep-unit \
                --resolv-conf=off --console=read-only
        """
        self._nspawn = self._box.start("machine", "unshare", "--mount", "sh", "-ec", script)
        self._wait(lambda: self._box.succeeds("ip", "link", "show", self._links[-1]), "the links")
        self._connect()
        self._wait(lambda: self.succeeds("systemctl", "is-active", "multi-user.target"), "the boot")

    def halt(self):
        self._box.stop("machine")
        wait_for(lambda: not self._box.succeeds("ip", "link", "show", self._links[0]), "the links to go")

    def reboot(self):
        self.halt()
        self.boot()

    def _wait(self, condition, what):
        wait_for(lambda: self._nspawn.poll() is not None or condition(), what)
        assert self._nspawn.poll() is None, self._box.log("machine")

    def run(self, *command, **options):
        """Run a command as root. It stays outside of the machine's control groups."""
        enter = 'pid=$(cat /run/box-machine.pid); exec nsenter -at $(cat /proc/$pid/task/$pid/children) "$@"'
        return self._box.run("sh", "-c", enter, "sh", *command, **options)

    def succeeds(self, *command):
        return self.run(*command, check=False).returncode == 0

    def program(self, *command):
        """Run a command in a unit of its own, as `firewall.host` sees programs."""
        return self.run("systemd-run", "--quiet", "--wait", "--pipe", "--collect", *command, check=False)

    def journal(self, unit="dnsproxy"):
        return self.run("journalctl", "--boot", "--output=cat", "--unit", unit).stdout
