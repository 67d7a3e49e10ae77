"""Debian under a real systemd, in a box, with the working tree installed as the manual does it."""

import re
import sys
import tomllib
from pathlib import Path

from helpers.guides.guide_end import assert_ends_well
from system.box import require, run, wait_for
from system.cache import INSTALL, WITH_MIRROR, cached, debian
from system.image import busybox_image

TREE = Path(__file__).parents[2]
PACKAGES = (
    "systemd-sysv", "dbus", "nftables", "iproute2", "python3-venv", "systemd-resolved", "libnss-resolve",
    "dnsmasq-base",
)  # fmt: skip
DNSPROXY = "/opt/dnsproxy/bin/dnsproxy"
ROOT = "/run/machine/root"  # in the box
_FIRST_PROCESS = "$(pid=$(cat /run/box-machine.pid); cat /proc/$pid/task/$pid/children)"
# In the box, these words before a command run it in the machine.
ENTER = "sh", "-c", f'exec nsenter -at {_FIRST_PROCESS} "$@"', "sh"
PIP = "env -i /opt/dnsproxy/bin/pip -q install --no-index --find-links /wheels"


def _overlay(lower, upper, work):
    options = f"lowerdir={lower},upperdir={upper},workdir={work}"
    return f"mkdir -p {ROOT} {upper} {work}; mount -t overlay overlay -o {options} {ROOT}"


def _dependencies(box, base, python):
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
            python,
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


def _more_packages(base, packages):
    """Return a layer with further packages. That is much quicker than another Debian that has them."""

    def make(folder):
        script = f"""
            resolv_conf=$(cat /etc/resolv.conf); mount -t tmpfs tmpfs /run
            {_overlay(base, folder / "layer", folder / "work")}
            mount -t tmpfs tmpfs {ROOT}/run; mkdir -p {ROOT}/run/systemd/resolve
            echo "$resolv_conf" >{ROOT}/run/systemd/resolve/stub-resolv.conf
            chroot {ROOT} sh -euc "$@"
        """
        run(*WITH_MIRROR, "bash", "-euc", script, "bash", INSTALL, "sh", *packages, timeout=600)

    return cached("packages", (base, packages), make) / "layer"


class Machine:
    """One machine in a box. Its files outlive `halt`; its network and its firewall rules do not.

    Each of `links` is an interface of the machine, whose other end has the same name in the box. `connect()`
    sets these ends up, during each boot. The units are installed and not enabled. systemd-networkd and
    systemd-resolved run; `offline("systemctl", "disable", ...)` changes that.

    Unless it is `installed`, the machine has nothing of dnsproxy but a wheel in /root.
    """

    release, packages = "bookworm", PACKAGES
    more_packages = ()  # for a few tests, which share the Debian of others
    services = "systemd-networkd", "systemd-resolved"
    nspawn_options = ""

    def __init__(self, box, links=("wan",), connect=lambda: None, *, installed=True):
        require("systemd-nspawn")
        self._box, self._links, self._connect = box, links, connect
        self._boots = 0
        base = debian(self.release, *self.packages)
        python = (base / "usr/bin/python3").readlink().name.removeprefix("python")
        layers = f"{_dependencies(box, base, python)}:{base}"
        if self.more_packages:
            layers = f"{_more_packages(base, self.more_packages)}:{layers}"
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
        self.offline("systemctl", "enable", *self.services)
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

    def boot(self, target="multi-user.target"):
        self._boots += 1
        links = " ".join(f"--network-veth-extra={link}:{link}" for link in self._links)
        # A cgroup2 tree of its own, so the host needs neither systemd nor version 2 controllers.
        script = f"""
            mount -t cgroup2 none /sys/fs/cgroup
            mkdir /sys/fs/cgroup/boot{self._boots}; echo 0 >/sys/fs/cgroup/boot{self._boots}/cgroup.procs
            exec systemd-nspawn -qbD {ROOT} --private-network {links} --register=no --keep-unit \
                --resolv-conf=off --console=read-only {self.nspawn_options}
        """
        self._nspawn = self._box.start("machine", "unshare", "--mount", "sh", "-ec", script)
        self._wait(lambda: self._box.succeeds("ip", "link", "show", self._links[-1]), "the links")
        self._connect()
        self._wait(lambda: self.succeeds("systemctl", "is-active", target), "the boot")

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
        return self._box.run(*ENTER, *command, **options)

    def succeeds(self, *command):
        return self.run(*command, check=False).returncode == 0

    def program(self, *command):
        """Run a command in a unit of its own, as `firewall.host` sees programs."""
        return self.run("systemd-run", "--quiet", "--wait", "--pipe", "--collect", *command, check=False)

    def sh(self, script, code=0):
        """Run commands as root does after a login, and return all their output."""
        self.write("/root/script", script)
        done = self.program("bash", "-e", "/root/script")
        print(f"# {script}\n{done.stdout}{done.stderr}")
        assert done.returncode == code, self.journal()
        return done.stdout + done.stderr

    def follow(self, page, heading, **placeholders):
        """Run the commands under a heading of the manual."""
        text = re.split(f"\n##+ {re.escape(heading)}\n", (TREE / "docs" / page).read_text())[1]
        section = re.split("\n##+ ", text)[0]
        (script,) = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
        for word, value in placeholders.items():
            script = script.replace(word, value)
        return self.sh(script)

    def assert_ends_well(self, page, *mentioned, unit="dnsproxy"):
        """Check the end of a guide, with the log of the daemon that runs now."""
        invocation = self.show("InvocationID", unit)
        log = self.sh(f"journalctl --sync; journalctl --output=cat _SYSTEMD_INVOCATION_ID={invocation}")
        assert "[info" in log

        def dnsproxy(*words):
            return self.program("dnsproxy", *words).stdout

        assert_ends_well(page, dnsproxy, log, mentioned, has_proxy=unit == "dnsproxy")

    def init(self, arguments):
        """Run `init`, and then the steps that it prints."""
        return self.take_steps(self.sh(f"dnsproxy init {arguments}"))

    def take_steps(self, output):
        """Run the steps in the output of `init`."""
        return self.sh(output.partition("\nNext:\n")[2].partition("\n\n")[0])

    def show(self, key, unit="dnsproxy"):
        return self.run("systemctl", "show", "--value", "-p", key, unit).stdout.strip()

    def wait_until_all_is_well(self):
        """The daemon starts before the network, so its status may name a missing address at first."""
        wait_for(
            lambda: self.show("StatusText") in ("enforcing", "nothing restricted"),
            "a status without a problem",
            15,
        )

    def journal(self, unit="dnsproxy"):
        return self.run("journalctl", "--boot", "--output=cat", "--unit", unit).stdout


class Server(Machine):
    """Debian 13 with sshd, ufw, Docker, Podman and dnsmasq's program.

    Docker starts at boot, as its package arranges. ufw is off until `ufw enable`, and Podman's API until
    `systemctl enable --now podman.socket`. `load_busybox` gives an engine the image `BUSYBOX`.

    Docker and ufw drop forwarded packets that are not Docker's, so Podman's containers and the clients of a
    router need a rule such as `ufw route allow in on INTERFACE`, as they do on a real machine.
    """

    release = "trixie"
    packages = (
        *PACKAGES, "ufw", "iptables", "procps", "docker.io", "docker-cli", "podman", "netavark",
        "aardvark-dns", "bind9-dnsutils", "curl", "ca-certificates", "openssh-server",
    )  # fmt: skip
    # The engines stack overlays, which the machine's own overlay cannot carry. runc needs keys and BPF.
    nspawn_options = (
        "--bind=/var/lib/machine/docker:/var/lib/docker --bind=/var/lib/machine/podman:/var/lib/containers "
        "--system-call-filter='@keyring bpf'"
    )

    def __init__(self, box, *arguments, **options):
        super().__init__(box, *arguments, **options)
        box.sh(f"mkdir -p /var/lib/machine/{{docker,podman}}; cp {busybox_image()} {ROOT}/root/busybox.tar")
        # Debian 13 has Docker 26. The unit of Docker 28 has this line too.
        self.write("/etc/systemd/system/docker.service.d/order.conf", "[Unit]\nAfter=nss-lookup.target\n")
        # Tests that share a machine can start Docker more often than the three times a minute of its unit.
        self.write("/etc/systemd/system/docker.service.d/starts.conf", "[Unit]\nStartLimitIntervalSec=0\n")
        # The machine's control groups have no controllers, and it may not raise its limits.
        self.write(
            "/etc/containers/containers.conf",
            '[containers]\npids_limit = 0\ndefault_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]\n',
        )

    def load_busybox(self, engine="docker"):
        done = self.program(engine, "load", "--input", "/root/busybox.tar")
        assert done.returncode == 0, done.stderr
