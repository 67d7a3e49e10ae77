"""What a command of an ordinary user cannot reach: sockets, the sandbox itself, and its control."""

import os
import sysconfig
from contextlib import ExitStack
from pathlib import Path

import pytest
from helpers.sandbox.exec_host import USER, Host, ask, outside, probe, shell
from helpers.sandbox.exec_peers import OTHER, WWW

from dnsproxy.demo.lab import Lab

REFUSED = "ConnectionRefusedError"
STRANGER = ("setpriv", "--reuid=4322", "--regid=4322", "--clear-groups")
pytestmark = pytest.mark.kernel


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        yield Host.with_account(lab)


def test_a_sandbox_does_not_listen_to_nftables(host):
    """A listener in any namespace makes a large transaction of the host take gigabytes."""
    with shell(host) as process:
        ask(process, "echo started")
        sockets = map(str.split, Path(f"/proc/{process.pid}/net/netlink").read_text().splitlines())
        assert {groups for _, protocol, _, groups, *_ in sockets if protocol == "12"} == {"00000000"}


def test_one_port_of_the_host_can_be_shared(host):
    probes = dict.fromkeys(("tcp 127.0.0.1 7000", "tcp ::1 7000", "udp 127.0.0.1 7000"), "hello")
    host.probe("--host-port 7000", probes | {"connect 127.0.0.1 7003": REFUSED})


@pytest.mark.exhaustive
def test_a_shared_port_looks_open_without_a_server(host):
    """The manual therefore advises a script to wait for a reply."""
    connect = "bash", "-c", "</dev/tcp/127.0.0.1/7999"
    assert host.run(*connect).returncode == 1
    assert host.run(*host.dnsproxy("--host-port", "7999", *connect)).returncode == 0


@pytest.mark.exhaustive
def test_the_sockets_of_the_host_are_closed_until_they_are_shared(host):
    closed = {"/run/mock.sock": "FileNotFoundError", f"{host.home}/agent": REFUSED, "@mock": REFUSED}
    probes = {f"unix {path}": result for path, result in closed.items()}
    with ExitStack() as stack:
        for path in closed:
            stack.enter_context(host.listen(path))
        assert host.run(host.python, "exec_peers.py", *probes).stdout == "connected\n" * 3
        host.probe("", probes)
        for path in list(closed)[:2]:
            host.probe(f"--socket {path}", probes | {f"unix {path}": "connected"})
        assert "mock.sock" not in host.run("env", "-C", "/run/resolve", *host.dnsproxy("ls", "..")).stdout


def test_a_socket_that_only_a_relative_path_reaches_is_closed(host):
    """As after `sudo -u` in a folder below /root."""
    closed = host.home / "closed"
    closed.mkdir(0o700)
    (closed / "project").mkdir()
    start = "env", "-i", "-C", str(closed / "project"), "PATH=/usr/bin:/bin", *USER
    probe = host.python, f"{host.home}/exec_peers.py", "unix agent"
    with host.listen(f"{closed}/project/agent"):
        assert host.near.run(*start, *probe).stdout == "connected\n"
        assert host.near.run(*start, *host.dnsproxy(*probe)).stdout == f"{REFUSED}\n"


@pytest.mark.exhaustive
def test_strict_sockets_closes_later_ones_too(host):
    if tuple(map(int, os.uname().release.split(".")[:2])) < (7, 1):
        assert "needs Landlock" in host.exec("--strict-sockets", "true").stderr
        return
    script = f"echo; read; {host.quoted_python} exec_peers.py 'unix shared' 'unix later'"
    with (
        host.listen(f"{host.home}/shared"),
        host.started(script, "--strict-sockets", "--socket=shared") as process,
        host.listen(f"{host.home}/later"),
    ):
        assert process.communicate("\n", 60)[0] == "connected\nPermissionError\n"


def test_the_library_of_our_own_python_can_be_hidden(host):
    """It may be in a hidden folder, such as ~/.local. Whatever the sandbox imports late would be missing."""
    done = host.exec("--hide", sysconfig.get_path("stdlib"), "echo", "ran")
    assert (done.returncode, done.stdout) == (0, "ran\n"), done.stderr


def test_the_command_cannot_change_the_sandbox(host):
    changes = ("nft add table t", "ip link del eth0", "unshare -Urm umount -l /run", "cat /proc/1/environ")
    script = "".join(f"{change} >&2 && echo {change}\n" for change in changes) + "echo $$; echo /proc/[0-9]*"
    own, listed = host.exec("sh", "-c", script).stdout.splitlines()
    assert set(listed.split()) == {"/proc/1", f"/proc/{own}"}


@pytest.mark.exhaustive
def test_neither_the_command_nor_another_user_can_allow_anything(host):
    request = "POST /v1/exec/allow?entry=other.test HTTP/1.0"
    client = (
        "import socket; s = socket.socket(socket.AF_UNIX); s.connect('\\0dnsproxy-exec/4321/guarded'); "
        f"s.send(b'{request}\\r\\n\\r\\n'); print(s.recv(100).split()[1].decode())"
    )
    with shell(host, "--name=guarded") as process:
        inside = ask(process, f"{host.quoted_python} -m dnsproxy allow other.test --exec guarded")
        assert "has no sandbox named guarded here" in inside
        assert host.near.run(*STRANGER, host.python, "-c", client).stdout == "403\n"
        assert probe(host, process, "tcp other.test 7000") == "gaierror"
        second = host.exec("--name=guarded", "echo", "ran")
        assert (second.returncode, second.stdout, "already running" in second.stderr) == (125, "", True)
        assert host.near.run(*USER, host.python, "-c", client).stdout == "200\n"


@pytest.mark.exhaustive
def test_no_entry_from_outside_lifts_a_denial(host):
    with shell(host, "--deny=**.example.test", f"--deny={OTHER}:7000", "--name=denying") as process:
        for entry in "www.example.test:7000", "*.example.test", f"{OTHER}:7000/tcp":
            done = outside(host, "allow", entry, "--exec", "denying")
            assert (done.returncode, "it is denied by --deny" in done.stderr) == (2, True), done.stderr
        assert outside(host, "allow", "**.test", "--exec", "denying").returncode == 0
        assert probe(host, process, "tcp www.example.test 7000") == "gaierror"
        assert probe(host, process, "udp other.test 67") == "hello"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--publish 7000", "cannot publish port 7000: Address already in use"),
        ("--publish 8000 --host-port 8000", "both --publish and --host-port"),
        ("--publish 99999", "invalid port '99999'"),
        ("--name a/b", "invalid name 'a/b'"),
        ("--write none", "does not exist"),
        ("--strict-write", "needs --write"),
        ("--hide /etc", "the sandbox needs it"),
        ("--write . --report planted", "is a link in a directory that the command can change"),
    ],
)
def test_bad_options_run_nothing(host, options, message):
    host.must("ln", "-sf", "ca.pem", "planted")
    done = host.exec(*options.split(), "echo", "ran")
    assert (done.returncode, done.stdout) == (125, "")
    assert message in done.stderr


def test_learning_opens_no_dns_server_that_the_command_has_chosen(host):
    dig = "dig", "+short", "+tries=1", f"@{OTHER}", "www.example.test"
    assert WWW in host.must(*host.dnsproxy("--learn", "own-server.yaml", *dig))
    learned = (host.home / "own-server.yaml").read_text()
    assert "www.example.test" in learned
    assert OTHER not in learned
