"""A sandbox on a machine where somebody works: other sessions, programs under /run, a changing network."""

import json
from contextlib import contextmanager

import pytest
from helpers.sandbox.exec_peers import WWW
from system.box import require, run, wait_for

ALL = "--allow=*.example.test"


def answer(process):
    """Let a script go on behind its `read`, and return its next line."""
    process.stdin.write("\n")
    process.stdin.flush()
    return process.stdout.readline().strip()


@contextmanager
def server(host, place, start, stop):
    """Run a server in the background, outside or in another sandbox."""
    if place == "outside":
        run(*host.enter("sh", "-ec", f"{start} >/dev/null 2>&1"))
        try:
            yield
        finally:
            host.run("sh", "-c", stop)
    else:
        with host.started(f"{start} >/dev/null && echo && read; {stop}", ALL) as process:
            yield
            process.communicate("\n", 60)


@pytest.mark.parametrize("place", ["outside", "in another sandbox"])
def test_ssh_does_not_get_out_through_a_master_and_gets_its_own(host, place):
    config = "printf 'ControlMaster auto\\nControlPath ~/.ssh/%%h\\nControlPersist 100\\n' >.ssh/config"
    run(*host.enter("sh", "-ec", config))
    login, by_option = "ssh git.example.test", "ssh -S ~/by-option git.example.test"
    start = f"{{ {login} true; {by_option} true; }} 2>/dev/null"
    stop = f"{login} -O exit; {by_option} -O exit"
    try:
        with (
            host.started(f"echo; read; {login} echo later 2>&1") as earlier,
            server(host, place, start, stop),
        ):
            assert "Could not resolve" in answer(earlier)
            assert host.exec("sh", "-c", f"{login} echo out; {by_option} echo out").stdout == ""
            own = host.exec(ALL, "sh", "-ec", f"{login} echo in; {login} -O check")
            assert (own.stdout, "Master running" in own.stderr) == ("in\n", True)
    finally:
        (host.home / ".ssh/config").unlink()


@pytest.mark.parametrize("place", ["outside", "in another sandbox"])
def test_tmux_starts_its_own_server(host, place):
    require("tmux")
    script = "tmux new -ds inner cat && echo $(tmux ls -F '#S')"
    with (
        host.started(f"echo; read; {script}") as earlier,
        server(host, place, "tmux new -ds outer cat", "tmux kill-server"),
    ):
        assert answer(earlier) == "inner"
        assert host.exec("sh", "-c", script).stdout == "inner\n"


def test_doctor_leaves_no_folder_for_tmux(host):
    require("tmux")
    temporary = host.must("mktemp", "--directory", "--tmpdir=.").strip()

    doctor = host.run("env", f"TMUX_TMPDIR={temporary}", host.python, "-m", "dnsproxy", "doctor")

    assert "`dnsproxy exec` can start a command" in doctor.stdout
    assert host.must("ls", "-A", temporary) == ""


def test_programs_and_the_working_disk_stay_in_run_without_their_sockets(host):
    # The first folder of PATH is a link to a version of a program, as the version manager fnm makes it.
    host.near.run("sh", "-ec", f"""
        mkdir -p /run/user/4321/shells /run/tools/bin /run/secrets /run/media/disk {host.home}/v20/bin
        mount -n -t tmpfs disk /run/media/disk; mkdir /run/media/disk/project
        for file in /run/secrets/token /run/media/disk/beside; do basename $file >$file; done
        printf '#!/bin/sh\\necho $0\\n' | tee /run/tools/bin/tool >{host.home}/v20/node.sh
        chmod +x /run/tools/bin/tool {host.home}/v20/node.sh; ln -s ../node.sh {host.home}/v20/bin/node
        ln -s {host.home}/v20 /run/user/4321/shells/1
    """)  # fmt: skip
    sockets = "/run/tools/bin/daemon", "/run/secrets/daemon", "/run/media/disk/daemon"
    probes = " ".join(f"'unix {path}'" for path in sockets)
    script = f"node; tool; cat ../beside /run/secrets/token; {host.quoted_python} ~/exec_peers.py {probes}"
    caller = (
        "env",
        "-C",
        "/run/media/disk/project",
        "PATH=/run/user/4321/shells/1/bin:/run/tools/bin:/usr/bin",
    )
    # The kernel lists only the last socket under its path. The others are found in their folders.
    options = "--port", "0", "--unixsocket", sockets[2], "--unixsocketperm", "666", "--save", ""
    host.serve(host.near, "ready to accept", "redis-server", *options)
    with host.listen(sockets[0]), host.listen(sockets[1]):
        plain = host.run(*caller, *host.dnsproxy("sh", "-c", script)).stdout.split()
        sharing = host.run(*caller, *host.dnsproxy("--share=/run/secrets", "sh", "-c", script)).stdout.split()
    found, refused = (
        ["/run/user/4321/shells/1/bin/node", "/run/tools/bin/tool", "beside"],
        "ConnectionRefusedError",
    )
    assert plain == [*found, refused, "FileNotFoundError", refused]
    assert sharing == [*found, "token", refused, refused, refused]


def test_a_user_from_a_directory_service_exists(host):
    # nss-systemd knows this user from a folder that the sandbox does not have.
    record = {"userName": "user", "uid": 4321, "gid": 4321, "homeDirectory": str(host.home)}
    script = """
        cp /etc/passwd /etc/nsswitch.conf /run; sed -i /:4321:/d /etc/passwd
        echo 'passwd: files systemd' >>/etc/nsswitch.conf
        mkdir -p /run/userdb; echo "$0" >/run/userdb/user.user; ln -sf user.user /run/userdb/4321.user
    """
    host.near.run("sh", "-ec", script, json.dumps(record))
    try:
        done = host.exec(ALL, "sh", "-ec", "id -un; ssh git.example.test echo in")
    finally:
        host.near.run("cp", "/run/passwd", "/run/nsswitch.conf", "/etc")
    assert done.stdout == "user\nin\n", done.stderr


@pytest.mark.parametrize(
    ("change", "server_address"),
    [
        ("cat /run/vpn.conf >/etc/resolv.conf", "127.0.0.61"),
        ("cp /run/vpn.conf /run/resolve/new; mv /run/resolve/new /run/resolve/stub.conf", "127.0.0.62"),
        ("cp /run/vpn.conf /etc/new; mv /etc/new /etc/resolv.conf", "127.0.0.63"),
        ("ln -sf /run/vpn.conf /etc/resolv.conf", "127.0.0.64"),
    ],
    ids=["written", "its target replaced", "replaced", "another link"],
)
def test_resolv_conf_is_followed(host, change, server_address):
    options = "-dqRhz", "-C/dev/null", f"-a{server_address}", "--local=/#/"
    host.serve(host.near, "started", "dnsmasq", *options, f"--host-record=wiki.vpn.test,{WWW}")
    script = "echo; while read; do getent ahostsv4 wiki >/dev/null && echo found || echo missing; done"
    vpn = f"nameserver {server_address}\nsearch vpn.test"
    host.near.run("sh", "-ec", f"cp /etc/resolv.conf /run/former; echo '{vpn}' >/run/vpn.conf")
    try:
        with host.started(script, "--allow=wiki.vpn.test") as process:
            assert answer(process) == "missing"
            host.near.run("sh", "-ec", change)
            wait_for(lambda: answer(process) == "found", "the new server and search domain", 60)
    finally:
        restore = "cp /run/former /run/resolve/stub.conf; ln -sf /run/resolve/stub.conf /etc/resolv.conf"
        host.near.run("sh", "-ec", restore)


def test_two_runs_at_once_have_distinct_process_ids(host):
    script = "echo; read; echo $$ $(sh -c 'echo $$')"
    with host.started(script) as first, host.started(script) as second:
        numbers = [*answer(first).split(), *answer(second).split()]
    assert len(set(numbers)) == 4


def test_ssh_reads_the_files_of_root_that_its_settings_include(host):
    """A stand-in for Fedora, whose drop-in includes a link to the system's choice of ciphers."""
    layout = """
        mkdir -p /etc/crypto-policies/back-ends; cd /etc/crypto-policies
        printf 'Ciphers aes256-ctr\\ninclude = missing "with space.*"  # relative\\n' >default.txt
        ln -s ../default.txt back-ends/openssh.config
        echo 'ConnectTimeout 77' >'/etc/ssh/with space.conf'
        printf 'Match final all\\n\\tInclude %s\\n' $PWD/back-ends/* >/etc/ssh/ssh_config.d/ciphers.conf
    """
    host.near.run("sh", "-ec", layout)
    try:
        done = host.exec("ssh", "-G", "git.example.test")
    finally:
        host.near.run("rm", "/etc/ssh/ssh_config.d/ciphers.conf")
    assert {"ciphers aes256-ctr", "connecttimeout 77"} <= set(done.stdout.splitlines()), done.stderr


@pytest.mark.parametrize(
    "layout",
    [
        "echo 'Include ~/.ssh/more' >config; echo Include /etc/ssh/company >more",
        "ln -s /etc/ssh/company config",
    ],
)
def test_ssh_reads_the_files_of_root_in_the_settings_of_the_user(host, layout):
    host.near.run("sh", "-ec", "echo ConnectTimeout 78 >/etc/ssh/company")
    run(*host.enter("sh", "-ec", f"cd .ssh; {layout}"))
    try:
        done = host.exec("ssh", "-G", "git.example.test")
    finally:
        (host.home / ".ssh/config").unlink()
    assert "connecttimeout 78" in done.stdout.splitlines(), done.stderr
