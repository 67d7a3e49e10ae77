"""`dnsproxy exec` on a machine that is slow, busy, small, or whose servers bind to its name."""

import json
import re
from contextlib import contextmanager
from importlib.util import find_spec

import pytest
from helpers.sandbox.exec_host import Host
from helpers.sandbox.exec_peers import WWW

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel
PROBE = "exec_peers.py", "tcp www.example.test 7000"
# Each write to the sets waits, once the command has begun.
SLOW_KERNEL = """
import asyncio, os, sys, dnsproxy.cli
from dnsproxy.nftables.sets import NftSets
commit, seconds = NftSets.commit, float(sys.argv.pop(1))
async def slowly(*arguments, **named):
    await asyncio.sleep(seconds * os.path.exists("begun"))
    return await commit(*arguments, **named)
NftSets.commit = slowly
dnsproxy.cli.main()
"""
SERVER = """
import socket
name = socket.gethostname()
server = socket.create_server((name, 7100))
print("bound", flush=True)
socket.create_connection((name, 7100))
print("connected")
"""


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        yield Host.with_account(lab)


def with_slow_kernel(host, seconds, script):
    (host.home / "begun").unlink(missing_ok=True)
    options = *host.dnsproxy()[3:], "--allow=www.example.test", "--report=slow.json"
    return host.run(host.python, "-c", SLOW_KERNEL, seconds, *options, "sh", "-c", f"touch begun; {script}")


def test_an_answer_waits_for_a_slow_kernel(host):
    done = with_slow_kernel(host, 1.5, "RES_OPTIONS=attempts:1 getent ahostsv4 www.example.test.")
    assert (done.stdout.split()[:1], done.stderr) == ([WWW], "")


def test_a_client_that_gives_up_first_gets_a_line_in_the_report(host):
    done = with_slow_kernel(host, 4, "RES_OPTIONS='attempts:1 timeout:2' getent ahostsv4 www.example.test.")
    assert (done.returncode, done.stdout) == (2, "")
    assert "allowed, but a lookup failed:\n  www.example.test  " in done.stderr
    (row,) = json.loads((host.home / "slow.json").read_text())["failed"]
    assert row == {"type": "name", "name": "www.example.test", "count": 1, "reason": "unanswered"}


@contextmanager
def changed(host, path, text):
    former = host.near.run("cat", path).stdout
    host.near.run("sh", "-c", 'printf %s "$0" >"$1"', text, path)
    try:
        yield
    finally:
        host.near.run("sh", "-c", 'printf %s "$0" >"$1"', former, path)


def test_an_error_of_the_dns_server_is_reported_and_is_no_refusal(host):
    host.serve(host.near, "started", "dnsmasq", "-dRhz", "-C/dev/null", "-a127.0.0.54")  # it refuses all
    options = "--allow=www.example.test", "--fail-on-refusal", "--summary=failed.md"
    with changed(host, "/etc/resolv.conf", "nameserver 127.0.0.54\n"):
        done = host.exec(*options, host.python, *PROBE)
    assert (done.returncode, done.stdout) == (0, "gaierror\n")
    assert done.stderr.endswith("  www.example.test  the DNS server answered with an error\n")
    assert "| `www.example.test` | the DNS server answered" in (host.home / "failed.md").read_text()


@pytest.mark.parametrize("options", [[], ["--write", "repo"]])
def test_it_starts_without_run(host, options):
    root = host.home.parent.with_name(f"{host.home.parent.name}-root")
    script = """
        mount -n -t tmpfs -o mode=755 root "$0"
        for path in /*; do
            if [ -L $path ]; then cp -P $path "$0"
            elif [ -d $path ] && [ $path != /run ] && [ $path != /etc ]; then
                mkdir "$0$path"; mount -n --rbind $path "$0$path"
            fi
        done
        mkdir "$0/etc" "$0/old"; cp -L /etc/resolv.conf /etc/nsswitch.conf /etc/hosts "$0/etc"
        cd "$0"; pivot_root . old; umount -nl /old; exec "$@"
    """
    command = host.dnsproxy("--allow=www.example.test", *options, host.python, *PROBE)
    user = *host.user, "env", "-i", "-C", str(host.home), "PATH=/usr/bin"
    root.mkdir()
    try:
        done = host.near.run("unshare", "-m", "sh", "-ec", script, str(root), *user, *command, check=False)
    finally:
        root.rmdir()
    assert (done.stdout, done.stderr) == ("hello\n", "")


@pytest.mark.parametrize("line", ["192.0.2.2 machine.test NAME", ""])
def test_a_server_binds_to_the_machines_name(host, line):
    name = host.must("uname", "-n").strip()
    with changed(host, "/etc/hosts", f"127.0.0.1 localhost\n{line.replace('NAME', name)}\n"):
        done = host.exec(host.python, "-c", SERVER)
    assert (done.stdout, done.stderr) == ("bound\nconnected\n", "")


def test_an_allowed_machine_is_still_reached_by_its_name(host):
    name = host.must("uname", "-n").strip()
    python = host.quoted_python
    script = f"{python} -c '{SERVER}' 2>/dev/null; {python} exec_peers.py 'tcp {name} 7000'"
    with changed(host, "/etc/hosts", f"192.0.2.2 {name}\n"):
        assert host.exec("--allow=192.0.2.2:7000", "sh", "-c", script).stdout == "bound\nhello\n"
    with changed(host, "/etc/hosts", ""):
        assert host.must(*host.dnsproxy(f"--allow={name}.lan.test", "cat", "/etc/hosts")) == ""  # DNS decides


def test_a_plain_run_imports_nothing_that_it_does_not_need(host):
    command = host.dnsproxy("--allow=www.example.test", host.python, "-E", *PROBE)
    done = host.run(command[0], "-v", *command[1:])
    modules = set(re.findall(r"^import '(\S+)'", done.stderr, re.MULTILINE))
    assert (done.stdout, "dnsproxy.cli.exec" in modules) == ("hello\n", True)
    ours = "cli.why", "cli.state", "dyndns.models", "explain.why.causes", "sandbox.git.guard"
    unneeded = {"idna", *(f"dnsproxy.{name}" for name in ours)}
    assert all(map(find_spec, unneeded))
    assert not modules & unneeded


def test_a_module_that_the_command_leaves_is_not_imported_later(host):
    script = 'echo \'open("../imported", "w")\' >yaml.py'
    host.must("mkdir", "planting")
    done = host.run(
        "env", "-C", "planting", *host.dnsproxy("--write=.", "--learn=new.yaml", "sh", "-c", script)
    )
    assert (done.returncode, (host.home / "imported").exists()) == (0, False)
    again = host.run("env", "-C", "planting", *host.dnsproxy("--write=.", "--policy=new.yaml", "true"))
    assert (again.returncode, (host.home / "imported").exists()) == (0, False)
