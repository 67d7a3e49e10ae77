"""A network in a box: network namespaces, links and processes, all of which end with this process.

    with Lab() as lab:
        client, router = lab.namespace("client"), lab.namespace("router")
        lab.link(client, router, ["10.1.0.2/24", "fd00:1::2/64"], ["10.1.0.1/24", "fd00:1::1/64"])
        client.route("default", "10.1.0.1")
        router.forward()
        client.run("ping", "-c1", "10.1.0.1")

Each namespace belongs to a holder process (`holder.py`), not to a file under /run/netns, so it ends with this
process, also after kill -9. Each has a mount namespace too, for a resolv.conf of its own. Needs root, or a
user namespace (`as_root`).
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from ipaddress import ip_interface
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from dnsproxy.demo import holder
from dnsproxy.errors import DnsproxyError, RightsError
from dnsproxy.linux.netns import inside

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from types import TracebackType

T = TypeVar("T")

PACKAGES = {
    "curl": "curl",
    "dig": "bind9-dnsutils",
    "ip": "iproute2",
    "nft": "nftables",
    "nsenter": "util-linux",
    "unshare": "util-linux",
}  # program -> its Debian package
_RTF_LOCAL = 0x8000_0000
_PATIENCE = 60.0  # seconds for what should end at once, but may run on a busy machine
_GRACE = 3.0  # seconds between SIGTERM and SIGKILL for a process of the lab
_PATH = os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin", "/sbin"))  # a user's own lacks the last two


def wait_for(predicate: Callable[[], T], timeout: float = 5.0, what: str = "a condition") -> T:
    """Poll until `predicate` returns something true, and return that; DnsproxyError after `timeout` s."""
    deadline = time.monotonic() + timeout
    while not (found := predicate()):
        if time.monotonic() > deadline:
            raise DnsproxyError(f"timed out after {timeout:g} s waiting for {what}")
        time.sleep(0.01)
    return found


def wait_until_local(*addresses: str) -> None:
    """Wait until this thread's network namespace takes packets for its new addresses.

    Even with `nodad`, the kernel adds the local route of an IPv6 address only after `ip` has returned. Until
    then, a program can send from the address, but gets no reply.
    """
    wanted = {ip_interface(text).packed.hex() for text in addresses if ":" in text}
    if wanted:
        wait_for(lambda: wanted <= _local_routes(), _PATIENCE, f"the local routes to {', '.join(addresses)}")


def _local_routes() -> set[str]:
    """Return the destinations of the local IPv6 routes, as hexadecimal digits."""
    destinations = set()
    for line in Path("/proc/thread-self/net/ipv6_route").read_text().splitlines():
        destination, *_, flags, _interface = line.split()
        if int(flags, 16) & _RTF_LOCAL:
            destinations.add(destination)
    return destinations


def require(*programs: str) -> None:
    """Raise DnsproxyError naming the packages of all programs that are not installed."""
    missing = [program for program in programs if not shutil.which(program, path=_PATH)]
    if missing:
        packages = " ".join(sorted({PACKAGES.get(program, program) for program in missing}))
        raise DnsproxyError(f"not installed: {', '.join(missing)}; on Debian: apt install {packages}")


def as_root(command: Sequence[str]) -> None:
    """Return if we are root; otherwise replace this process by `command` as root of a new user namespace.

    Raises RightsError where the kernel does not let users make namespaces.
    """
    if os.geteuid() == 0:
        return
    require("unshare")
    wrapped = ["unshare", "--user", "--map-root-user", "--net", "--mount", "--"]
    tried = subprocess.run(
        [*wrapped, "true"], env=_environment(), capture_output=True, text=True, check=False
    )
    if tried.returncode:
        raise RightsError(
            "needs root, because this kernel does not let other users create namespaces "
            f"({tried.stderr.strip()}). Run it with sudo, or check the sysctls user.max_user_namespaces, "
            "kernel.unprivileged_userns_clone and kernel.apparmor_restrict_unprivileged_userns"
        )
    os.execvpe(wrapped[0], [*wrapped, *command], _environment())


def _environment() -> dict[str, str]:
    return os.environ | {"PATH": _PATH}


class Namespace:
    """One network namespace, in which commands run and sockets are made.

    Made by `Lab.namespace`. `pid` is the holder, `inode` the number that the kernel gives the namespace.
    """

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.directory = directory
        self.processes: list[subprocess.Popen[str]] = []
        self._holder = _hold(name, directory)
        self.pid = self._holder.pid
        self.inode = Path(f"/proc/{self.pid}/ns/net").stat().st_ino

    def enter(self, *command: str) -> list[str]:
        """Return the arguments that run a command here, in the present working directory."""
        namespaces = f"/proc/{self.pid}/ns"
        entering = [f"--net={namespaces}/net", f"--mount={namespaces}/mnt"]
        return ["nsenter", *entering, "--", "env", f"--chdir={Path.cwd()}", *command]

    def run(
        self, *command: str, check: bool = True, timeout: float = _PATIENCE, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a command here to its end and return its output; with `check`, a failure is a DnsproxyError."""
        try:
            done = subprocess.run(
                self.enter(*command), env=_environment(), input=stdin, capture_output=True, text=True,
                timeout=timeout, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            raise DnsproxyError(f"{self.name}: {' '.join(command)}: timed out after {timeout:g} s") from error
        if check and done.returncode:
            said = (done.stderr or done.stdout).strip()
            raise DnsproxyError(f"{self.name}: {' '.join(command)}: exit code {done.returncode}: {said}")
        return done

    def popen(
        self, *command: str, log: Path | None = None, pass_fds: Sequence[int] = ()
    ) -> subprocess.Popen[str]:
        """Start a command here that the lab ends at its own end.

        Its output goes to `log`, by default NAMESPACE-COUNT.log in the lab's directory. A Ctrl-C on the
        terminal does not reach it, so that the lab can end it in order.
        """
        log = log or self.directory / f"{self.name}-{len(self.processes)}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                self.enter(*command), env=_environment(), text=True, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, pass_fds=pass_fds,
            )  # fmt: skip
        self.processes.append(process)
        return process

    def call(self, function: Callable[[], T]) -> T:
        """Call a function inside: `ns.call(lambda: socket.create_connection(...))`."""
        return inside(Path(f"/proc/{self.pid}/ns/net"), function)

    def sysctl(self, key: str, value: int) -> None:
        """Set a network setting of this namespace, such as `net.ipv4.ip_forward`."""
        path = Path("/proc/sys", *key.split("."))
        self.call(lambda: path.write_text(f"{value}\n"))

    def forward(self) -> None:
        """Make a router of it, for both families."""
        self.sysctl("net.ipv4.ip_forward", 1)
        self.sysctl("net.ipv6.conf.all.forwarding", 1)

    def route(self, destination: str, via: str) -> None:
        """Add a route; the family is that of `via`, so `default` works for both."""
        self.run("ip", "-6" if ":" in via else "-4", "route", "add", destination, "via", via)

    def address(self, interface: str, *addresses: str) -> None:
        """Add addresses with their prefix lengths to an interface; return when they are usable."""
        flags = {address: ["nodad"] if ":" in address else [] for address in addresses}
        self.batch(" ".join(["address add", text, "dev", interface, *flags[text]]) for text in addresses)
        self.call(lambda: wait_until_local(*addresses))

    def batch(self, lines: Iterable[str]) -> None:
        """Run several `ip` commands as one process."""
        self.run("ip", "-batch", "-", stdin="\n".join(lines))

    def resolver(self, *servers: str) -> None:
        """Give the namespace a resolv.conf of its own with these servers, and have libc ask only them.

        Without our own `hosts` line, libc could ask the host's systemd-resolved: its socket is in the file
        system, which network namespaces do not separate.
        """
        lines = [f"nameserver {server}" for server in servers]
        self._mount("/etc/resolv.conf", "\n".join([*lines, "options timeout:2 attempts:2", ""]))
        if Path("/etc/nsswitch.conf").exists():
            self._mount("/etc/nsswitch.conf", "hosts: files dns\n")

    def _mount(self, target: str, text: str) -> None:
        source = self.directory / f"{self.name}-{Path(target).name}"
        source.write_text(text)
        source.chmod(0o644)
        self.run("mount", "--bind", str(source), target)

    def close(self) -> None:
        """End all processes here: our own by SIGTERM, then the others, by closing the holder's input."""
        for process in reversed(self.processes):
            _end(process)
        self._holder.communicate()


def _hold(name: str, directory: Path) -> subprocess.Popen[str]:
    """Start a holder and return it when its namespace exists."""
    package_parent = str(Path(holder.__file__).parents[2])
    code = f"import sys; sys.path.append(sys.argv[1]); from {holder.__name__} import main; main(sys.argv[2])"
    script = [sys.executable, "-I", "-S", "-c", code, package_parent, str(directory)]
    process = subprocess.Popen(
        ["unshare", "--mount", "--", *script], env=_environment(), text=True, start_new_session=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    if process.stdout.readline() != "ready\n":
        said = process.communicate()[1].strip()
        raise RightsError(
            f"cannot create the network namespace {name} ({said}): this needs CAP_SYS_ADMIN and "
            "CAP_NET_ADMIN; run as root, and in a container use --privileged"
        )
    return process


def _end(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
    try:
        process.wait(_GRACE)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


class Lab:
    """The namespaces of one experiment, by name, and a directory that is removed with them."""

    def __init__(self) -> None:
        require("unshare", "nsenter", "ip")
        self.directory = Path(tempfile.mkdtemp(prefix="dnsproxy-lab-"))
        self.namespaces: dict[str, Namespace] = {}

    def __enter__(self) -> Lab:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def namespace(self, name: str) -> Namespace:
        """Make a namespace with its loopback interface up and duplicate address detection off."""
        made = self.namespaces[name] = Namespace(name, self.directory)
        for key in ("all", "default"):
            made.sysctl(f"net.ipv6.conf.{key}.accept_dad", 0)
        made.run("ip", "link", "set", "lo", "up")
        return made

    def link(
        self, left: Namespace, right: Namespace, to_left: Sequence[str], to_right: Sequence[str]
    ) -> None:
        """Join two namespaces by a cable, with the addresses (`192.0.2.1/24`) of either end.

        The interface in each has the name of the other, so that the output of `ip` and `nft` reads well.
        """
        pair = f"link add {right.name} type veth peer name {left.name} netns {right.pid}"
        left.batch([pair, f"link set {right.name} up"])
        right.run("ip", "link", "set", left.name, "up")
        left.address(right.name, *to_left)  # after both ends are up: otherwise IPv6 stays deaf for a second
        right.address(left.name, *to_right)

    def close(self) -> None:
        """End every process of the lab and remove its namespaces and its directory."""
        for namespace in reversed(self.namespaces.values()):
            namespace.close()
        self.namespaces.clear()
        shutil.rmtree(self.directory, ignore_errors=True)
