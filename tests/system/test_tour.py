"""docs/tour.md, typed into a terminal. After each test, the machine has to be as it was before."""

import os
import re
import select
import subprocess
import sys
import termios
import time
from contextlib import closing
from difflib import unified_diff
from itertools import takewhile

import pytest
from helpers.guides.guide_end import assert_ends_well
from system.box import require, wait_for
from system.image import TREE

pytestmark = pytest.mark.long

PAGE = (TREE / "docs/tour.md").read_text()
(START, GREETING), *STEPS = [
    step.split("\n", 1)
    for block in re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL)
    for step in re.split(r"(?m)^\$ ", block)[1:]
]
CLONE = "/opt/my clone"
OUTSIDE, INSIDE = "machine$ ", "tour$ "
# A user may mount /proc only where no part of it is covered. That holds on a real machine, but not in a box.
AS_NOBODY = "unshare --mount-proc setpriv --reuid=65534 --regid=65534 --clear-groups"
LONGEST_STEP = 420  # seconds; the second update of the record takes five minutes
STATE = """
    nft list ruleset; ip address; ip route; lsns -o ns,type; cat /proc/mounts /proc/sys/net/ipv4/ip_forward
    find /etc /opt /run /var /dev/shm -printf '%p %s %T@\n' | sort
"""


class Terminal:
    """A window with a shell in the clone."""

    def __init__(self, box):
        ours, theirs = os.openpty()
        termios.tcsetwinsize(ours, (50, 120))
        variables = f"PS1={OUTSIDE}", "TERM=dumb", "HISTFILE=", "DNSPROXY_SOCKET=/run/dnsproxy/admin.sock"
        # Tests that run in the background ignore SIGINT, and the shell would inherit that.
        environment = "env", "--default-signal", f"--chdir={CLONE}", *variables
        command = *box.enter, *environment, "setsid", "--ctty", "--wait", "bash", "--norc"
        self._shell = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs)
        os.close(theirs)
        self._device = os.fdopen(ours, "r+b", buffering=0)
        self._unread = ""
        self.read_until(OUTSIDE)

    def type(self, keys):
        self._device.write(keys.encode())

    def read_until(self, text):
        deadline = time.monotonic() + LONGEST_STEP
        while text not in self._unread:
            assert OUTSIDE not in self._unread, f"the tour has ended: {self._unread}"
            assert time.monotonic() < deadline, f"no {text!r} after {self._unread!r}"
            if select.select([self._device], [], [], 1)[0]:
                self._unread += self._device.read(4096).decode().replace("\r", "")
        before, _, self._unread = self._unread.partition(text)
        return before

    def output(self, prompt=INSIDE):
        """Return what the next command prints, without the echo of that command."""
        return self.read_until(prompt).partition("\n")[2]

    def run(self, command, prompt=INSIDE):
        self.type(f"{command}\n")
        return self.output(prompt)

    def close(self):
        self._device.close()
        self._shell.wait(60)


def comparable(output):
    """Leave out times, erased lines, and the spacing, which differs between versions of nft."""
    output = re.sub(r"[\d:]{8} waiting for .*? {20,}", "", output)
    return re.sub(r"\bin \d+ (s|h)\b|\b\d+ s ago\b|just now", "TIME", output).split()


@pytest.fixture
def machine(box):
    """A box with a clone, and with a dnsproxy of its own that has the usual port and socket."""
    require("nft", "dig", "openssl", "setpriv", "ps")
    # These stand for `make venv`, and run the clone's own copy of the package.
    python = f"#!/bin/sh\nPYTHONPATH='{CLONE}' exec '{sys.executable}'"
    box.write(f"{CLONE}/.venv/bin/python", f'{python} "$@"\n')
    box.write(f"{CLONE}/.venv/bin/dnsproxy", f'{python} -m dnsproxy "$@"\n')
    box.write("/etc/dnsproxy/dnsproxy.yaml", "{upstream: {servers: [127.0.0.2]}, state: {directory: null}}")
    box.sh(f"""
        tar -C '{TREE}' --exclude=__pycache__ -c config dnsproxy | tar -C '{CLONE}' -x
        chmod +x '{CLONE}'/.venv/bin/*; chmod -R a+rX '{CLONE}'
        cp -r '{CLONE}/config/demo.d' /etc/dnsproxy/policies.d
        # A box shares /tmp with the host. With this overlay, its own writes show up in /run.
        mkdir -m 1777 /run/tmp /run/tmp.work
        mount -t overlay -o lowerdir=/tmp,upperdir=/run/tmp,workdir=/run/tmp.work overlay /tmp
    """)
    box.start("service", "dnsproxy", "run")
    wait_for(lambda: '"ready"' in box.log("service"), "the machine's own daemon")
    processes, state = box.run("ps", "-eo", "comm").stdout, box.sh(STATE)
    yield box
    wait_for(lambda: box.run("ps", "-eo", "comm").stdout == processes, "the end of the tour's processes", 30)
    after = box.sh(STATE)
    assert after == state, "\n".join(unified_diff(state.splitlines(), after.splitlines(), n=0, lineterm=""))


@pytest.fixture
def terminal(machine):
    with closing(Terminal(machine)) as terminal:
        yield terminal


def test_the_tour_word_for_word(terminal):
    assert terminal.run(START) == GREETING
    for command, shown in STEPS:
        assert comparable(terminal.run(command)) == comparable(shown), command

    status, why = re.findall(r"`(dnsproxy .*?)`", PAGE)
    assert "your firewall rules restrict 2 endpoints" in terminal.run(status)
    assert "de.wiki.test" in terminal.run(why)
    log = terminal.run("cat dnsproxy.log")
    assert_ends_well("tour.md", lambda *words: terminal.run(f"dnsproxy {' '.join(words)}"), log)
    assert terminal.run("exit", OUTSIDE) == "exit\n"


def test_an_ordinary_user_pastes_the_first_steps_at_once_beside_another_tour(machine, terminal):
    if not machine.succeeds(*AS_NOBODY.split(), f"{CLONE}/.venv/bin/dnsproxy", "version"):
        pytest.skip("only root can read this Python")
    quick_steps = list(takewhile(lambda step: not step[0].startswith("await"), STEPS))
    with closing(Terminal(machine)) as other:
        assert other.run(START) == GREETING
        assert terminal.run(f"{AS_NOBODY} {START}") == GREETING
        terminal.type("".join(f"{command}\n" for command, _ in quick_steps))
        for command, shown in quick_steps:
            assert comparable(terminal.output()) == comparable(shown), command
    # Both windows are closed without `exit`, and one of them with open connections.


def test_ctrl_c_ends_the_start_or_a_wait_and_nothing_else(machine, terminal):
    terminal.type(f"{START}\n")
    wait_for(lambda: machine.succeeds("pgrep", "-f", "http.server"), "the first server")
    terminal.type("\x03")
    terminal.read_until(OUTSIDE)

    assert terminal.run(START) == GREETING
    terminal.run("connect laptop video.test")
    terminal.type("await never true\n")
    wait_for(lambda: machine.succeeds("pgrep", "-fx", "sleep 2"), "the wait")
    terminal.read_until('waiting for "never" from true')
    terminal.type("\x03")
    terminal.read_until(INSIDE)

    assert "198.51.100.99:80" in terminal.run("on laptop ss -tn state established")
    assert terminal.run("connect runner en.wiki.test") == "198.51.100.1: connected\n"


@pytest.mark.parametrize("file", ["/etc/resolv.conf", "/run/systemd/resolve/stub-resolv.conf"])
def test_programs_that_read_resolv_conf_ask_the_proxy(box, file):
    box.sh(f"mkdir -p /opt/config; cp -a '{TREE}/config/tour' /opt/config; ln -s '{sys.prefix}' /opt/.venv")
    box.write(file, "nameserver 127.0.0.53\n")
    if file != "/etc/resolv.conf":
        box.run("ln", "-sf", file, "/etc/resolv.conf")

    tour = box.run("setsid", "--wait", f"/opt/{START}", input="on laptop getent hosts en.wiki.test\n")

    assert "198.51.100.1" in tour.stdout
    assert box.sh("cat /etc/resolv.conf") == "nameserver 127.0.0.53\n"


def test_a_missing_program_or_right_is_named(box):
    box.sh(f"mkdir -p /opt/config; cp -a '{TREE}/config/tour' /opt/config")

    def complaint(*wrapper):
        result = box.run(*wrapper, f"/opt/{START}", check=False, input="")
        assert result.returncode == 1
        return result.stderr

    assert "Run `make venv` in /opt." in complaint()
    box.run("ln", "-s", sys.prefix, "/opt/.venv")
    assert "--privileged" in complaint("setpriv", "--bounding-set=-sys_admin")
    box.sh("mkdir /opt/bin; ln -s $(type -P realpath dirname ip unshare) /opt/bin")
    assert "apt install bind9-dnsutils openssl" in complaint("env", "PATH=/opt/bin")
