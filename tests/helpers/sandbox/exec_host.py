"""A host for `dnsproxy exec`: a stub resolver on its loopback, its own /run, and servers one link away."""

import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import trustme

from dnsproxy.demo.lab import wait_for
from helpers import needs
from helpers.sandbox import exec_peers
from helpers.sandbox.exec_peers import ADDRESSES, ECH_KEY, OTHER, SIX, WWW

PRIVATE = ("--private", "203.0.113.0/24", "--private", "2001:db8::/32")
USER = ("setpriv", "--reuid=4321", "--regid=4321", "--clear-groups")
PUBLIC = "93.184.216.34"  # of the sites in the README, which need no --private
BEHIND = "2a00:1:2:3::10"  # public, in the network that a test puts behind the host
DEAD = "2001:db8:2::10"  # the far side drops its packets
COMMIT = "git -c user.name=test -c user.email=test@example.test commit -q"
ACCOUNT = """
    echo "user:*:4321:4321::$0:/bin/sh" >>/etc/passwd; echo user:x:4321: >>/etc/group
    chown -R 4321:4321 "$0"; rm -f /etc/gitconfig
"""
CONTENT = f"""
    mkdir .ssh; echo '# none' >.ssh/known_hosts
    git init -q repo; cd repo; echo hello >hello; git add .; {COMMIT} -m hello
"""
# A folder above the checkout or above Python may be closed to other users, as /root is.
OPEN_THE_WAY = f"""
    exec 3<"$0" 4<"$1" 5<"$2"
    open() {{
        [ "$1" = / ] || open "$(dirname "$1")"
        mkdir -p "$1"; {shlex.join(USER)} test -x "$1" || mount -n -t tmpfs -o mode=755 way "$1"
    }}
    show() {{ open "$2"; [ "$2" -ef "$1" ] || mount -n --no-canonicalize --rbind "$1" "$2"; }}
    show /proc/self/fd/3 "$0"; show /proc/self/fd/4 "$1"; show /proc/self/fd/5 "$2"
"""


class Host:
    """`user` is put before each command, and `python` has dnsproxy installed."""

    def __init__(self, lab, python=sys.executable, user=()):
        needs.sandbox()
        needs.programs("dnsmasq")
        self.python, self.user = str(python), user
        self.quoted_python = shlex.quote(self.python)  # for scripts, since the path may have a space
        self.home = lab.directory / "home"
        self.home.mkdir()
        lab.directory.chmod(0o755)
        self.near, self.far = lab.namespace("near"), lab.namespace("far")
        lab.link(self.near, self.far, ["192.0.2.2/24", "2001:db8::2/64"], ["192.0.2.1/24", "2001:db8::1/64"])
        self.far.address("near", *ADDRESSES, PUBLIC)
        self.far.run("ip", "route", "add", "blackhole", DEAD)
        for router in "192.0.2.1", "2001:db8::1":
            self.near.route("default", router)
        self._start_resolver()
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.home / "ca.pem")
        certificate = authority.issue_cert("*.example.test", "example.com", "example.org")
        certificate.private_key_and_cert_chain_pem.write_to_path(self.home / "server.pem")
        shutil.copy(exec_peers.__file__, self.home)
        for namespace, addresses in (self.far, ADDRESSES), (self.near, ["127.0.0.1"]):
            self.serve(namespace, "ready", self.python, "exec_peers.py", "serve", *addresses)

    @classmethod
    def with_account(cls, lab, python=sys.executable):
        """Return a host whose commands run as an ordinary user, who has a repository in the home folder."""
        needs.programs("git")
        host = cls(lab, python, USER)
        for namespace in host.near, host.far:
            namespace.run("sh", "-ec", ACCOUNT, str(host.home))
        host.near.run("sh", "-ec", OPEN_THE_WAY, str(Path(__file__).parents[3]), sys.prefix, sys.base_prefix)
        host.must("sh", "-ec", CONTENT)
        return host

    def _start_resolver(self):
        """Set it up as systemd-resolved does, with /etc/resolv.conf as a link into /run."""
        script = """
            mount -n -t tmpfs -o mode=755 run /run; mkdir /run/etc /run/work /run/resolve
            mount -n -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work etc /etc
            printf 'nameserver 127.0.0.53\nsearch lan.test\n' >/run/resolve/stub.conf
            ln -sf /run/resolve/stub.conf /etc/resolv.conf
            echo 'hosts: files dns' >/etc/nsswitch.conf
        """
        for namespace in self.near, self.far:
            namespace.run("sh", "-ec", script)
        records = [f"{name}.example.test,{WWW}" for name in ("www", "git", "db", "neighbour")]
        records += [f"six.example.test,{SIX}", f"dual.example.test,{WWW},{DEAD}", f"other.test,{OTHER}"]
        records += [f"example.com,example.org,{PUBLIC}", f"behind.example.test,{BEHIND}"]
        records += ["dev.example.com,127.0.0.1", "blocked.example.com,0.0.0.0", f"wiki.lan.test,{WWW}"]
        records.append("listed.example.com,127.0.0.2")
        options = ("-dqRhz", "-C/dev/null", "-a127.0.0.53", "--local=/#/")
        zone = [f"--host-record={record}" for record in records]
        zone.append("--cname=alias.example.test,git.example.test")
        zone.append(f"--dns-rr=www.example.test,65,00010000050006{ECH_KEY.hex()}")  # HTTPS 1 . ech=...
        self.queries = self.serve(self.near, "started", "dnsmasq", *options, *zone)

    def serve(self, namespace, ready, *command):
        """Start a server, wait until it says `ready`, and return its log."""
        log = self.home.parent / f"{namespace.name}-{len(namespace.processes)}.log"
        namespace.popen("env", "-C", str(self.home), *command, log=log)
        wait_for(lambda: ready in log.read_text(), 60, command[0])
        return log

    def listen(self, path):
        """Return a Unix socket of the host that anybody may connect to."""
        sock = self.near.call(lambda: socket.socket(socket.AF_UNIX))
        place = f"/proc/{self.near.pid}/root{path}" if path.startswith("/run/") else path
        sock.bind(place.replace("@", "\0"))
        sock.listen()
        if "@" not in path:
            self.near.run("chmod", "666", path)
        return sock

    def enter(self, *command):
        clean = ("env", "-i", "-C", self.home, "PATH=/usr/bin:/usr/sbin:/bin:/sbin", f"HOME={self.home}")
        clean += (f"TMUX_TMPDIR={self.home}",)
        return self.near.enter(*map(str, (*self.user, *clean, *command)))

    def dnsproxy(self, *arguments):
        return [self.python, "-m", "dnsproxy", "exec", *PRIVATE, *arguments]

    def run(self, *command, stdin=""):
        return subprocess.run(
            self.enter(*command), input=stdin, capture_output=True, text=True, timeout=100, check=False
        )

    def must(self, *command):
        """Return the output of a command that has to succeed."""
        done = self.run(*command)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def exec(self, *arguments, **options):
        return self.run(*self.dnsproxy(*arguments), **options)

    @contextmanager
    def started(self, script, *options, before=()):
        """Run a script up to its first line of output."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = self.enter(*before, *self.dnsproxy(*options, "bash", "-c", script))
        with subprocess.Popen(command, text=True, process_group=0, **pipes) as process:
            try:
                assert process.stdout.readline(), process.stderr.read()
                yield process
            finally:
                process.kill()

    def probe(self, options, expected, before=()):
        """Check the result of each probe in one sandbox; return the lines of its standard error."""
        done = self.run(
            *before, *self.dnsproxy(*options.split(), self.python, "-S", "exec_peers.py", *expected)
        )
        assert done.returncode == 0, done.stderr
        results = dict(zip(expected, done.stdout.splitlines(), strict=True))
        assert results == expected, (results.items() - expected.items(), done.stderr)
        return [" ".join(line.split()) for line in done.stderr.splitlines()]


class Project:
    """A repository in the home folder, with a hook and a policy. Runs scripts there, inside or outside."""

    def __init__(self, host, name):
        self.host, self.path = host, host.home / "".join(filter(str.isalnum, name))
        host.must("git", "init", "-qb", "main", self.path)
        self.outside("mkdir ci; echo www.example.test >ci/allow; echo 'exit 0' >.git/hooks/pre-push")

    def in_tmp(self, name):
        """Return a path in /tmp that does not exist. A sandbox sees what other programs have left there."""
        return f"/tmp/{self.host.home.parent.name}-{name}"

    def outside(self, script):
        return self.host.must("sh", "-ec", f"cd {self.path}; {script}")

    def inside(self, options, script):
        command = self.host.dnsproxy(*shlex.split(options), "sh", "-c", script)
        return self.host.run("env", "-C", self.path, *command)

    def succeeded(self, options, attempts):
        """Return those of some shell commands that succeed in one sandbox."""
        script = "".join(f"({attempt}) >&2 && echo {shlex.quote(attempt)}\n" for attempt in attempts)
        done = self.inside(options, f"{script}echo end")
        *lines, last = done.stdout.splitlines() or [done.stderr]
        assert last == "end"
        return lines


def shell(host, *options):
    """Start a sandbox that runs each line that it gets."""
    return host.started('echo; while read -r line; do echo $(eval "$line" 2>&1); done', *options)


def ask(process, line):
    process.stdin.write(f"{line}\n")
    process.stdin.flush()
    return process.stdout.readline().strip()


def probe(host, process, text):
    return ask(process, f"{host.quoted_python} -S exec_peers.py '{text}'")


def outside(host, *arguments):
    return host.run(host.python, "-m", "dnsproxy", *arguments)


def status(*urls, options=""):
    """Return a script that prints the status that each URL gets from the proxy or the server."""
    shown = "-w '%{http_connect}/%{http_code} '"
    return "; ".join(f"curl -s --cacert ca.pem -o /dev/null {shown} {options} {url}" for url in urls)
