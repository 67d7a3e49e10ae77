"""The network and the process of a sandbox."""

import hashlib
import json
import os
import pty
import select
import shlex
import signal
import struct
import subprocess
from pathlib import Path

import pytest
from helpers.sandbox.exec_host import DEAD
from helpers.sandbox.exec_peers import OTHER, SIX, WWW, payload
from system.box import wait_for

from dnsproxy.sandbox.addresses import GATEWAY, UPLINK

ALL = "--allow=*.example.test"
REFUSED, RESET = "ConnectionRefusedError", "ConnectionResetError"


def family(pid):
    """Return a process and its descendants, the oldest first."""
    children = " ".join(path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    return [pid, *(member for child in children.split() for member in family(int(child)))]


def state(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except OSError:
        return "Z"


# --- The network


def test_real_clients_work_by_a_list_and_by_what_was_learned(host):
    job = f"""
        rm -rf clone; git clone -q git.example.test:repo clone; cat clone/hello
        curl -sS --cacert ca.pem https://six.example.test/repo/hello
        {host.quoted_python} -m pip -q download --no-deps --no-index --cert ca.pem -d clone \
            -f https://www.example.test/wheels/ dnsproxy
        test -s clone/dnsproxy-*.whl
        redis-cli -h db.example.test echo hello
        {host.quoted_python} exec_peers.py 'udp www.example.test 7000'
    """
    for option in ALL, "--learn=egress.yaml", "--policy=egress.yaml":
        done = host.exec(option, "--", "sh", "-ec", job)
        assert (done.returncode, done.stdout) == (0, "hello\n" * 4), done.stderr
        assert "refused" not in done.stderr


def test_all_else_is_refused_and_no_denied_name_reaches_the_upstream(host):
    earlier = len(host.queries.read_text())  # other tests allow the name
    elsewhere = (OTHER, SIX, "127.0.0.1", "::1", "192.0.2.2", GATEWAY[0], UPLINK[0])
    probes = {
        "tcp www.example.test 7000": "hello",
        "tcp www.example.test 22": REFUSED,
        "tcp other.test 7000": "gaierror",
        "tls www.example.test neighbour.example.test": RESET,
        **{f"tcp {address} 7000": REFUSED for address in elsewhere},
        **{f"udp {OTHER} {port}": "OSError" for port in (67, 547, 7000)},
    }
    host.probe("--allow www.example.test:7000 --allow www.example.test:443", probes)
    for transport in "+tcp", "+notcp":
        assert "NXDOMAIN" in host.exec("dig", transport, f"@{OTHER}", "other.test").stdout
    assert "other.test" not in host.queries.read_text()[earlier:].lower()


def test_twenty_runs_at_once_get_their_answers_and_save_their_settings(host):
    script = (
        "curl -sS --cacert ../ca.pem https://www.example.test/repo/hello; git config branch.$0.rebase true"
    )
    host.must("git", "init", "-q", "crowded")
    command = "env", "-C", "crowded", *host.dnsproxy(ALL, "--write=.", "sh", "-ec", script)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    runs = [subprocess.Popen(host.enter(*command, number), text=True, **pipes) for number in range(20)]
    assert [each.communicate(timeout=300)[0] for each in runs] == ["hello\n"] * 20
    assert host.must("git", "-C", "crowded", "config", "--list").count(".rebase=true") == 20


def test_the_tls_check_can_be_turned_off(host):
    probes = {"tls www.example.test neighbour.example.test": "TLSv1.3", "udp www.example.test 443": "hello"}
    assert host.probe("--allow www.example.test --no-tls-check", probes) == []


def test_a_closed_port_looks_closed(host):
    assert not host.probe(ALL, {f"{kind} www.example.test 7999": REFUSED for kind in ("connect", "udp")})


def test_a_dead_ipv6_address_falls_back_to_ipv4(host):
    name = "dual.example.test"
    curl = f"curl -sv --cacert ca.pem --resolve {name}:443:[{DEAD}],{WWW} https://{name}/repo/hello"
    done = host.exec(ALL, "sh", "-c", f"getent ahosts {name} >&2; {curl}")
    assert done.stdout == "hello\n"
    assert f"Trying [{DEAD}]" in done.stderr
    assert "refused" not in done.stderr


def test_data_sent_just_before_the_end_arrives(host):
    assert not host.probe(ALL, {"leave www.example.test": "None"})
    wait_for((host.home / hashlib.sha256(payload()).hexdigest()).exists, "all data", 30)


@pytest.mark.parametrize("count", [20, 100])
def test_each_refused_port_is_an_entry(host, count):
    ports = list(range(8000, 8000 + count))
    lines = host.probe("--report ports.json", {f"tcp {OTHER} {port}": REFUSED for port in ports})
    assert [line.split()[-1] for line in lines[1:]] == [f"{OTHER}:{port}/tcp" for port in ports]
    assert [row["port"] for row in json.loads((host.home / "ports.json").read_text())["refused"]] == ports


def test_flows_are_limited_and_dns_outlives_the_limit(host):
    probes = {"flows www.example.test 300": "300"}
    probes |= {"hold www.example.test 200": "100", "udp six.example.test 7000": "hello"}
    (line,) = host.probe(ALL, probes, before=("prlimit", "--nofile=500"))
    assert "at most 100" in line


def test_stuck_connections_neither_block_nor_spoil_others(host):
    assert not host.probe(ALL, {"crowd www.example.test": "True"})


def test_a_sandbox_inside_a_sandbox_has_what_both_allow(host):
    probes = {"tcp www.example.test 7000": "hello", "tcp six.example.test 7000": "gaierror"}
    host.probe(ALL, probes, before=host.dnsproxy("--allow=www.example.test"))


def test_a_file_sandbox_works_inside(host):
    bwrap = f"bwrap --ro-bind / / --dev /dev --bind {host.home} {host.home} --new-session"
    assert not host.probe(f"{ALL} -- {bwrap}", {"tcp www.example.test 7000": "hello"})


# --- The process


def test_the_command_finds_what_it_would_find_without_us(host):
    script = """id; pwd; env | sort; cat; ulimit -n; umask; ls /proc/self/fd
        exec grep -E '^(CapEff|SigIgn|SigBlk)' /proc/self/status"""
    caller = ("sh", "-c", 'trap "" HUP; ulimit -Sn 900; PATH=/nowhere exec "$@" 7</dev/null', "-")
    command = ("/bin/sh", "-c", f"PATH=/usr/bin; {script}")
    direct = host.run(*caller, *command, stdin="input\n")
    inside = host.run(*caller, *host.dnsproxy(*command), stdin="input\n")
    assert "uid=4321" in direct.stdout
    assert (inside.stdout, inside.stderr) == (direct.stdout, "")


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("sh -c 'exit 7'", 7, ""),
        ("sh -c 'kill -9 $$'", -9, ""),
        ("nothing", 127, "nothing: No such file"),
        ("example.org -- true", 127, "repeat the option before it"),
        ("'echo hello'", 127, "as separate words"),
        ("''", 127, "No such file"),
        ("./ca.pem", 126, "Permission denied"),
        ("", 125, "Missing argument"),
        ("--allow 'a b' echo ran", 125, "--allow 'a b': "),
        ("--policy none.yaml echo ran", 125, "none.yaml: "),
        ("--learn ca.pem echo ran", 125, "ca.pem"),
        ("--report /etc/report.json echo ran", 125, "/etc is not a writable"),
        ("--socket '' echo ran", 125, "not a Unix socket"),
    ],
)
def test_exit_codes(host, line, code, message):
    done = host.exec(*shlex.split(line))
    assert (done.returncode, done.stdout) == (code, "")
    assert message in done.stderr


@pytest.mark.parametrize(
    ("victim", "number", "code"),
    [(0, signal.SIGTERM, 3), (0, signal.SIGHUP, -1), (0, signal.SIGKILL, -9), (1, signal.SIGKILL, 125)],
)
def test_no_process_is_left_after_a_signal(host, victim, number, code):
    with host.started("trap 'exit 3' TERM; setsid sleep 300 & echo; wait") as process:
        members = family(process.pid)
        assert len(members) == 4  # two of ours
        os.kill(members[victim], number)
        assert process.wait(60) == code
        wait_for(lambda: set(map(state, members)) == {"Z"}, "the end of all processes", 30)


@pytest.mark.parametrize("woken", [0, 2])
def test_we_stop_and_go_on_with_the_command(host, woken):
    with host.started("echo; kill -STOP $$; exit 4") as process:
        wait_for(lambda: state(process.pid) == "T", "the stop", 30)
        os.kill(family(process.pid)[woken], signal.SIGCONT)
        assert process.wait(60) == 4


def test_a_stop_works_with_over_a_thousand_inherited_descriptors(host):
    opening = 'ulimit -n 2048; for fd in {3..1030}; do eval "exec $fd</dev/null"; done; exec "$@"'
    with host.started("echo; kill -STOP $$; exit 4", before=("bash", "-c", opening, "bash")) as process:
        wait_for(lambda: state(process.pid) in "TZ", "the stop", 30)
        process.send_signal(signal.SIGCONT)
        assert process.wait(60) == 4, process.stderr.read()


def test_a_signal_to_the_whole_group_leaves_the_report(host):
    with host.started("getent hosts other.test; echo; read") as process:
        os.killpg(process.pid, signal.SIGTERM)
        assert process.wait(60) == -signal.SIGTERM
        assert "--allow other.test" in process.stderr.read()


def test_closed_standard_streams_do_not_change_the_exit_code(host):
    command = host.dnsproxy("sh", "-c", "getent hosts other.test; exit 3")
    assert host.run("sh", "-c", 'exec "$@" <&- >&- 2>&-', "-", *command).returncode == 3


def test_job_control_in_a_terminal(host):
    ours = shlex.join(host.dnsproxy())
    dialogue = [
        ("", "outer>"), (f"{ours} sh -c 'tty; exec sed s/a/b/g'\n", "/dev/pts/"), ("\x1a", "Stopped"),
        ("fg\n", "sed"), ("aaa\n", "bbb"), ("\x03", "outer>"), ("echo =$?\n", "=130"),
        (f"({ours} env PS1=in'ner>' bash --norc; echo =$?; sed 's/a/c/g;q')\n", "inner>"),
        ("sed s/a/d/g\naaa\n", "ddd"), ("\x1a", "Stopped"), ("fg\n", "sed"), ("aaa\n", "ddd"),
        ("\x03", "inner>"), ("exit 4\n", "=4"), ("aaa\n", "ccc"),
    ]  # fmt: skip
    terminal, theirs = pty.openpty()
    command = host.enter("PS1=outer>", "setsid", "--ctty", "bash", "--norc")
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs), os.fdopen(terminal):
        os.close(theirs)
        for keys, expected in dialogue:
            os.write(terminal, keys.encode())
            seen = ""
            while expected not in seen:
                assert select.select([terminal], [], [], 30)[0], (keys, seen)
                seen += os.read(terminal, 4096).decode()


# --- Where it cannot start


@pytest.mark.parametrize(
    ("confinement", "remedy"),
    [
        ("--ro-bind /dev/null /proc/uptime", "systempaths=unconfined"),
        ("--unshare-user --disable-userns", "user.max_user_namespaces"),
    ],
)
def test_it_names_the_remedy_and_does_not_run_the_command(host, confinement, remedy):
    confined = ("bwrap", "--dev-bind", "/", "/", *confinement.split())
    done = host.run(*confined, *host.dnsproxy("echo", "ran"))
    assert (done.returncode, done.stdout) == (125, "")
    assert remedy in done.stderr
    rows = json.loads(host.run(*confined, host.python, "-m", "dnsproxy", "doctor", "-cnone", "-ojson").stdout)
    assert [remedy in row["hint"] for row in rows if row["check"] == "exec"] == [True]


def test_a_seccomp_filter_against_unshare_is_recognised(host):
    unshare = {"x86_64": 272, "aarch64": 97}[os.uname().machine]
    # Load the number of the call; answer this one with EPERM, and allow the others.
    program = (0x20, 0, 0, 0), (0x15, 0, 1, unshare), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)
    (host.home / "filter").write_bytes(b"".join(struct.pack("HBBI", *step) for step in program))
    confined = ("sh", "-c", 'exec bwrap --dev-bind / / --seccomp 9 "$@" 9<filter', "-")
    done = host.run(*confined, *host.dnsproxy("echo", "ran"))
    assert (done.returncode, done.stdout) == (125, "")
    assert "A seccomp filter" in done.stderr


@pytest.mark.parametrize("part", ["veth", "limit", "tproxy"])
def test_a_missing_kernel_part_is_recognised(host, part):
    misspelling = (  # the kernel is asked for a part that it does not have
        "import socket, dnsproxy.cli; send = socket.socket.send\n"
        f"socket.socket.send = lambda sock, data: send(sock, data.replace(b'{part}', b'{part.upper()}'))\n"
        "dnsproxy.cli.main()"
    )
    done = host.run(host.python, "-c", misspelling, "exec", "echo", "ran")
    assert (done.returncode, done.stdout) == (125, "")
    assert "modprobe" in done.stderr
    assert "Traceback" not in done.stderr
