"""The host's addresses: from a real kernel in a network namespace, and where netlink is denied."""

from __future__ import annotations

import errno
import os
import shlex
import socket
import subprocess
import sys
import threading
from textwrap import dedent

import pytest
from helpers import needs
from helpers.netns import network_namespace
from helpers.patience import PATIENCE

from dnsproxy.linux import host, netlink, rtnetlink
from dnsproxy.wire import addresses

A, B = frozenset({b"\x0a\x00\x00\x01"}), frozenset({b"\x0a\x00\x00\x02"})

# Denies AF_NETLINK as systemd's RestrictAddressFamilies does: socket() fails with EAFNOSUPPORT.
DENY_NETLINK = """
    import ctypes, platform, struct
    number = {"x86_64": 41, "aarch64": 198}[platform.machine()]
    program = [
        (0x20, 0, 0, 0), (0x15, 0, 3, number),         # the system call: socket?
        (0x20, 0, 0, 16), (0x15, 0, 1, 16),            # its first argument: AF_NETLINK?
        (0x06, 0, 0, 0x00050000 | 97),                 # EAFNOSUPPORT
        (0x06, 0, 0, 0x7FFF0000),                      # allow
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
    filter = ctypes.create_string_buffer(struct.pack("HxxxxxxP", len(program), ctypes.addressof(code)))
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.prctl(38, 1, 0, 0, 0) == 0             # PR_SET_NO_NEW_PRIVS
    assert libc.prctl(22, 2, filter, 0, 0) == 0        # PR_SET_SECCOMP, SECCOMP_MODE_FILTER
"""

WATCH = """
    import uvloop
    from contextlib import aclosing
    from dnsproxy.wire import addresses; from dnsproxy.linux import host

    async def main():
        async with aclosing(host.changes(lambda text: print("SAY", text))) as found:
            async for seen in found:
                print(*sorted(map(addresses.to_text, seen)) or ["none"], flush=True)
                if not step():
                    return

    def run():
        uvloop.run(main())
"""


def run(script: str, *prefix: str) -> list[str]:
    """Run a script in a process of its own, warnings as errors, and return what it printed."""
    command = [*prefix, sys.executable, "-W", "error", "-c", script]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=PATIENCE, env=environment
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.kernel
def test_each_change_of_the_addresses_is_seen():
    steps = """
        import subprocess
        changes = [
            "ip link set lo up",
            "ip address add 192.0.2.9/32 dev lo",
            "ip address add 2001:db8::9/128 dev lo",
            "ip address add 192.0.2.1 peer 192.0.2.2 dev lo",
            # an event that changes no address, and later one that does
            "ip address change 192.0.2.9/32 dev lo valid_lft 999 preferred_lft 999 && sleep 0.3 && "
            "ip address del 192.0.2.9/32 dev lo",
        ]
        def step():
            if changes:
                subprocess.Popen(changes.pop(0), shell=True)
                return True
        run()
    """
    assert run(dedent(WATCH) + dedent(steps), "unshare", "--net") == [
        "none",
        "127.0.0.1 ::1",
        "127.0.0.1 192.0.2.9 ::1",
        "127.0.0.1 192.0.2.9 2001:db8::9 ::1",
        "127.0.0.1 192.0.2.1 192.0.2.9 2001:db8::9 ::1",
        "127.0.0.1 192.0.2.1 2001:db8::9 ::1",
    ]


OVERRUN = """
    import errno, socket, subprocess
    from dnsproxy.linux import host

    ours, stop = socket.socketpair()
    found = host._follow(stop, buffer=1)  # the kernel makes it a few events
    next(found)
    lines = ["address add 192.0.2.2/32 dev lo", "address del 192.0.2.2/32 dev lo"] * 300
    subprocess.run(["ip", "-batch", "-"], input="\\n".join(lines), text=True, check=True)
    try:
        next(found)
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


@pytest.mark.kernel
def test_events_that_come_faster_than_they_are_read_are_an_error():
    assert run(dedent(OVERRUN), "unshare", "--net") == ["ENOBUFS"]


def followed(*steps):
    """Keep following where each attempt reports addresses or raises errors; return all that was reported."""
    reported, left = [], list(steps)
    ours, stop = socket.socketpair()

    def follow(_):
        while left:
            step = left.pop(0)
            if isinstance(step, Exception):
                raise step
            yield step

    with ours:
        host._keep_following(stop, reported.append, follow, retry=0.0)
    return reported


def test_lost_events_only_cause_another_reading():
    assert followed(A, OSError(errno.ENOBUFS, "lost"), B) == [A, B]


def test_an_error_is_reported_once_until_a_reading_succeeds():
    errors = [RuntimeError(f"try {number}") for number in range(4)]
    assert followed(errors[0], errors[1], A, errors[2], errors[3], B) == [errors[0], A, errors[2], B]


@pytest.mark.kernel
def test_one_reading_finds_both_families():
    script = "from dnsproxy.wire import addresses; from dnsproxy.linux import host; "
    script += "print(*sorted(map(addresses.to_text, host.read())))"
    python = shlex.join([sys.executable, "-c", script])
    up = f"ip link set lo up && ip address add 192.0.2.9/32 dev lo && exec {python}"
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        ["unshare", "--net", "sh", "-c", up], capture_output=True, text=True, check=True, env=environment
    )
    assert done.stdout == "127.0.0.1 192.0.2.9 ::1\n"


@pytest.mark.kernel
def test_the_link_of_an_address_is_known_if_no_router_and_no_tunnel_is_between():
    needs.command("create a tunnel", "unshare", "--net", "ip", "tuntap", "add", "mode", "tun")
    with network_namespace():
        for command in (
            "link add br0 type bridge", "address add 192.0.2.1/24 dev br0", "link set br0 up",
            "address add 2001:db8::1/64 dev br0 nodad", "route add default via 192.0.2.254",
            "tuntap add tun0 mode tun", "address add 10.0.0.1/24 dev tun0", "link set tun0 up",
        ):  # fmt: skip
            subprocess.run(["ip", *command.split()], check=True)
        targets = (
            "192.0.2.9",
            "2001:db8::9",
            "192.0.2.1",
            "198.51.100.1",
            "10.0.0.9",
            "fe80::9",
            "2001:db9::1",
        )
        found = [host.link_of(addresses.from_text(each)) for each in targets]
    assert found == ["br0", "br0", "", "", "", "", ""]


def test_without_netlink_there_is_loopback_and_one_word_about_it():
    steps = """
        def step():
            return False
        run()
        print(host.read() == host.LOOPBACK)
    """
    printed = run(dedent(DENY_NETLINK) + dedent(WATCH) + dedent(steps))
    assert printed[1:] == ["127.0.0.1 ::1", "True"]
    assert printed[0].startswith("SAY cannot read the addresses of this host ([Errno 97]")
    assert "only loopback addresses are treated as this host" in printed[0]
    assert "Allow AF_NETLINK" in printed[0]


async def test_closing_ends_the_thread():
    before = set(threading.enumerate())  # those of earlier tests may end at any time
    found = host.changes(pytest.fail)
    assert bytes((127, 0, 0, 1)) in await anext(found)
    (thread,) = set(threading.enumerate()) - before
    await found.aclose()
    assert not thread.is_alive()


def test_addresses_of_other_protocols_are_not_addresses_of_this_host():
    mctp = 45  # its addresses have one octet
    reader, kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    with reader, kernel:
        for family, packed in ((mctp, b"\x08"), (socket.AF_INET, b"\x0a\0\0\1")):
            kernel.send(
                netlink.message(netlink.Request(20, 0, family, bytes(4) + netlink.attribute(2, packed)), 1)
            )
        kernel.send(netlink.message(netlink.Request(netlink.DONE, 0, 0, b""), 1))
        assert [rtnetlink.local_address(entry) for _, entry in rtnetlink.address_entries(reader)] == [
            b"\x0a\0\0\1"
        ]
