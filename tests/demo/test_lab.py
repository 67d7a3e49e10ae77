"""The lab: real namespaces, and that nothing of them survives."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from helpers.patience import PATIENCE, wait_for

from dnsproxy.demo import lab
from dnsproxy.demo.lab import Lab, require
from dnsproxy.errors import DnsproxyError

kernel = pytest.mark.kernel

SURVIVOR = """
import time
from dnsproxy.demo.lab import Lab
with Lab() as lab:
    left, right = lab.namespace("left"), lab.namespace("right")
    lab.link(left, right, ["10.1.0.2/24"], ["10.1.0.1/24"])
    left.popen("sh", "-c", "sleep 1000 & setsid sh -c 'trap \\"\\" TERM; sleep 1000 & wait' & wait")
    print(lab.directory, left.inode, right.inode, flush=True)
    time.sleep(1000)
"""


def inhabitants(inode: int) -> list[int]:
    """The processes in a network namespace."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "ns/net").stat().st_ino == inode:
                found.append(int(process.name))
    return found


@contextlib.contextmanager
def survivor():
    """A process with a lab; killed at the end if the test has not done it."""
    with subprocess.Popen(
        [sys.executable, "-c", SURVIVOR], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as script:
        try:
            yield script
        finally:
            script.kill()


@kernel
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM, signal.SIGINT])
def test_nothing_survives(end):
    with survivor() as script:
        directory, *inodes = script.stdout.readline().split()
        left, right = map(int, inodes)
        wait_for(lambda: len(inhabitants(left)) == 5, "a holder, two shells and two sleeps")
        assert inhabitants(right)
        script.send_signal(end)
        script.wait(PATIENCE)
    wait_for(lambda: not inhabitants(left) and not inhabitants(right), "the end of all processes")
    wait_for(lambda: not Path(directory).exists(), "the end of the directory")


@kernel
def test_an_exception_ends_everything_before_it_leaves():
    with contextlib.suppress(ZeroDivisionError), Lab() as lab:
        ns = lab.namespace("only")
        process = ns.popen("sleep", "1000")
        raise ZeroDivisionError
    assert process.returncode == -signal.SIGTERM
    assert not inhabitants(ns.inode)
    assert not lab.directory.exists()


@kernel
def test_a_namespace_sees_its_own_resolver_only():
    with Lab() as lab:
        first, second = lab.namespace("first"), lab.namespace("second")
        first.resolver("10.1.0.1", "fd00:1::1")
        own = first.run("cat", "/etc/resolv.conf").stdout
        assert own.splitlines()[:2] == ["nameserver 10.1.0.1", "nameserver fd00:1::1"]
        assert second.run("cat", "/etc/resolv.conf").stdout == Path("/etc/resolv.conf").read_text()


@kernel
def test_a_new_ipv6_address_takes_packets_although_its_route_comes_late(monkeypatch):
    route = "local fd00::1 dev wan table local"
    with Lab() as made:
        host = made.namespace("host")
        made.link(host, made.namespace("wan"), [], [])
        batch = host.batch

        def add_without_route(lines):
            batch(lines)
            wait_for(
                lambda: host.run("ip", "-6", "route", "del", *route.split(), check=False).returncode == 0
            )
            # The route comes back only if somebody waits for it.
            late_clock = SimpleNamespace(
                monotonic=time.monotonic, sleep=lambda _: batch([f"route add {route}"])
            )
            monkeypatch.setattr(lab, "time", late_clock)

        monkeypatch.setattr(host, "batch", add_without_route)
        host.address("wan", "fd00::1/64")
        assert host.run("ip", "route", "get", "fd00::1").stdout.startswith("local")


@kernel
def test_commands_keep_the_working_directory_and_failures_say_why(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Lab() as lab:
        ns = lab.namespace("only")
        assert ns.run("pwd").stdout == f"{tmp_path}\n"
        with pytest.raises(
            DnsproxyError, match="only: ip link set nowhere up: exit code 1: Cannot find device"
        ):
            ns.run("ip", "link", "set", "nowhere", "up")
        with pytest.raises(DnsproxyError, match=r"timed out after 0.1 s"):
            ns.run("sleep", "1000", timeout=0.1)
        assert ns.run("sh", "-c", "echo out; exit 3", check=False).returncode == 3


@kernel
def test_what_a_process_prints_goes_to_its_log():
    with Lab() as lab:
        ns = lab.namespace("only")
        ns.popen("sh", "-c", "echo first; echo >&2 second").wait()
        assert (lab.directory / "only-0.log").read_text() == "first\nsecond\n"


@kernel
def test_a_user_without_rights_becomes_root_of_a_namespace_or_learns_why_not():
    """uid 1000 of a user namespace has no rights, but still owns root's files: it can run the interpreter."""
    script = (
        "import sys\n"
        "from dnsproxy.demo.lab import Lab, as_root\n"
        "as_root([sys.executable, *sys.argv])\n"
        "with Lab() as lab: print(lab.namespace('only').run('ip', '-br', 'address').stdout)\n"
    )
    user = ["unshare", "--user", "--map-user=1000", "--map-group=1000", "--"]
    allowed = subprocess.run([*user, "unshare", "--user", "--map-root-user", "--net", "true"], check=False)
    with Lab() as lab:
        path = lab.directory / "script.py"
        path.write_text(script)
        environment = os.environ | {"PYTHONPATH": str(Path.cwd())}
        command = [*user, sys.executable, str(path)]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, check=False, timeout=PATIENCE
        )
    if allowed.returncode:
        assert "needs root, because this kernel does not let other users create namespaces" in done.stderr
    else:
        assert done.stderr == ""
        assert done.stdout.split()[:3] == ["lo", "UNKNOWN", "127.0.0.1/8"]


def test_missing_programs_are_named_with_their_packages():
    with pytest.raises(
        DnsproxyError, match="not installed: no-such-program; on Debian: apt install no-such-program"
    ):
        require("sh", "no-such-program")
    require("sh")


def test_waiting_ends():
    assert lab.wait_for(lambda: "found", timeout=0) == "found"
    with pytest.raises(DnsproxyError, match=r"timed out after 0.02 s waiting for rain"):
        lab.wait_for(lambda: None, timeout=0.02, what="rain")
