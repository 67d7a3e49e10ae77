"""What a test needs of the machine. Each function tries it, and skips the test with the reason."""

import shutil
import socket
import subprocess
from functools import cache

import pytest


def programs(*names):
    if missing := [name for name in names if shutil.which(name) is None]:
        pytest.skip(f"not installed: {' '.join(missing)} (tools/parts has the packages)")


def command(purpose, *words):
    """Skip unless a command succeeds. It runs only once in a process."""
    programs(words[0])
    done = _run(words)
    if done.returncode:
        pytest.skip(f"cannot {purpose}: {done.stderr.strip() or f'exit code {done.returncode}'}")


def kernel():
    """What the marker `kernel` stands for."""
    command("create namespaces, which takes root", "unshare", "--net", "--mount", "true")
    programs("ip", "nft", "nsenter", "setpriv")
    command("use nftables", "unshare", "--net", "nft", "add table inet probe")
    command(
        "change network settings", "unshare", "--net", "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"
    )
    for kind in "veth", "bridge":
        command(f"create a {kind} link", "unshare", "--net", "ip", "link", "add", "type", kind)


def rule(text, hook):
    """Skip if this kernel is too old for a rule of nftables."""
    table = f"table inet probe {{ chain probe {{ type filter hook {hook} priority 0; {text}; }}; }}"
    command(f"use `{text}` at the hook {hook}", "unshare", "--net", "nft", table)


def sandbox():
    """The namespaces of `dnsproxy exec`."""
    options = "--user", "--map-root-user", "--net", "--pid", "--fork", "--mount-proc"
    command("create a user namespace with its own /proc", "unshare", *options, "true")


def loopback(address):
    """Skip if the address is IPv6 and there is no ::1, as in many containers."""
    if ":" not in address:
        return
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError as error:
        pytest.skip(f"cannot use the address ::1: {error.strerror}")


@cache
def _run(words):
    return subprocess.run(words, capture_output=True, text=True, check=False)
