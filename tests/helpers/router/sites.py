"""A site for end-to-end tests: clients, a router that runs the real proxy, and the world behind it.

    client 10.1.0.5, fd00:1::5 --+
                                 +-- router: dnsproxy, nftables -- world 192.0.2.53: NSD, TCP servers
    other  10.2.0.5 -------------+

Every address of 198.51.100.0/22 and of 2001:db8:1::/64 is the world's own, so any name can have any of them.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import yaml

from dnsproxy.demo.lab import Lab
from helpers.commands import program
from helpers.guides.guide_end import assert_ends_well
from helpers.patience import PATIENCE, wait_for

SAMPLE_RULES = Path(__file__).parents[3] / "config/nftables/example.nft"
SAMPLE_MAC = "02:00:00:00:01:05"
PRIVATE = ["198.51.100.0/22", "2001:db8:1::/64"]
LEARNED = "ep.default.client.port4"
QUICK = "import dnsproxy.daemon.follower as follower; follower.SHORTEST_PAUSE = 0.2"

ENDPOINTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: client, labels: {app: test}}
spec: {addresses: [10.1.0.5, "fd00:1::5"]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: other, labels: {app: test}}
spec: {addresses: [10.2.0.5]}
"""

POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: test}
spec:
  endpointSelector: {matchLabels: {app: test}}
  allow: ["*.open.test:443/TCP"]
  resolve: ["*.lookup.test"]
"""

NSD = """
server:
{addresses}
  nsid: "ascii_{nsid}"
  ipv4-edns-size: 4096
  username: root
  zonesdir: "{directory}"
  database: ""
  pidfile: "{directory}/nsd.pid"
  xfrdfile: "{directory}/nsd.xfrd"
  xfrdir: "{directory}"
  zonelistfile: "{directory}/nsd.zones"
  server-count: 1
  tcp-count: 100
remote-control:
  control-enable: no
{zones}
"""
ROOT_ZONE = {".": ""}  # Without it, NSD refuses the query of `doctor`, which a real resolver answers.


class Site:
    """The network and its processes; `write` and `start` before use."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.directory = lab, lab.directory
        self.client, self.other, self.router, self.world = map(
            lab.namespace, ("client", "other", "router", "world")
        )
        lab.link(self.client, self.router, ["10.1.0.5/24", "fd00:1::5/64"], ["10.1.0.1/24", "fd00:1::1/64"])
        lab.link(self.other, self.router, ["10.2.0.5/24"], ["10.2.0.1/24"])
        lab.link(
            self.world,
            self.router,
            ["192.0.2.53/24", "2001:db8:53::53/64"],
            ["192.0.2.1/24", "2001:db8:53::1/64"],
        )
        self.router.forward()
        for namespace, gateway in (
            (self.client, "10.1.0.1"),
            (self.other, "10.2.0.1"),
            (self.world, "192.0.2.1"),
        ):
            namespace.route("default", gateway)
        self.client.route("default", "fd00:1::1")
        self.world.route("default", "2001:db8:53::1")
        self.router.route("198.51.100.0/22", "192.0.2.53")
        self.router.route("2001:db8:1::/64", "2001:db8:53::53")
        self.world.run("ip", "route", "add", "local", "198.51.100.0/22", "dev", "lo")
        self.world.run("ip", "-6", "route", "add", "local", "2001:db8:1::/64", "dev", "lo")
        self.log = self.directory / "dnsproxy.log"
        self.config = self.directory / "dnsproxy.yaml"
        self.policies = self.directory / "policies"
        self.policies.mkdir()
        self.proxy = None

    def write(self, policy=POLICY, **settings):
        """Write settings, with any section changed, and policies."""
        base = {
            "listen": ["10.1.0.1:53", "10.2.0.1:53", "[fd00:1::1]:53"],
            "upstream": {"servers": ["192.0.2.53"], "attempt": 5.0, "timeout": 20.0},
            "policy": {"directory": "policies", "private": PRIVATE},
            "log": {"format": "json"},
            "events": {"file": "events.jsonl"},
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
            "sets": {"hold": 10.0},  # a busy machine must not look like a slow kernel
        }
        self._write_settings(base, settings)
        (self.policies / "endpoints.yaml").write_text(ENDPOINTS)
        (self.policies / "policy.yaml").write_text(policy)

    def amend(self, **settings):
        """Change sections of the written settings."""
        self._write_settings(yaml.safe_load(self.config.read_text()), settings)

    def _write_settings(self, base, settings):
        for section, changes in settings.items():
            base[section] = {**base.get(section, {}), **changes} if isinstance(changes, dict) else changes
        self.config.write_text(yaml.safe_dump(base))

    def dnsproxy(self, *arguments, check=True):
        """Run the command line in the router."""
        done = program.run(*arguments, namespace=self.router.pid)
        assert not check or done.returncode == 0, done.stderr
        return done

    def assert_ends_well(self, page, *mentioned):
        """Check the end of a guide, with the log of the proxy that runs now."""

        def dnsproxy(*words):
            return self.dnsproxy(*words, "--config", self.config, check=False).stdout

        assert_ends_well(page, dnsproxy, self.log.read_text(), mentioned)

    def start(self, group=None, *options, patch=""):
        """Start the proxy, in a control group if one is given, and wait until it serves.

        The Python code `patch` runs before it.
        """
        if group is None and not patch:
            self._run("run", "--config", self.config, *options)
        else:
            main = ("-c", f"{patch}\nimport runpy; runpy.run_module('dnsproxy', run_name='__main__')")
            command = [
                sys.executable,
                *(main if patch else ("-m", "dnsproxy")),
                "run",
                "--config",
                str(self.config),
                *options,
            ]
            joining = ["sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "sh"] if group else []
            self.proxy = self.router.popen(*joining, *command, log=self.log)
        self.await_log("ready")

    def _run(self, *arguments):
        """Start the proxy in the router, whose end ends it."""
        self.proxy = program.Program(*arguments, error=self.log, namespace=self.router.pid)
        self.router.processes.append(self.proxy)

    def start_with(self, sockets, *, wait=True):
        """Start the proxy with sockets passed to it, as systemd does."""
        moves = " ".join(f"{number}<&{sock.fileno()}" for number, sock in enumerate(sockets, 3))
        shell = (
            f'exec {moves}; LISTEN_PID=$$ LISTEN_FDS={len(sockets)} exec "$0" -m dnsproxy run --config "$1"'
        )
        self.log = self.directory / f"dnsproxy-{len(self.router.processes)}.log"
        command = ["bash", "-c", shell, sys.executable, str(self.config)]
        descriptors = [sock.fileno() for sock in sockets]
        self.proxy = self.router.popen(*command, log=self.log, pass_fds=descriptors)
        if wait:
            self.await_log("ready")

    def successor(self, log=None):
        """Start another instance that takes over; do not wait."""
        self.log = log or self.directory / "successor.log"
        self._run("run", "--take-over", "--config", self.config)

    def stop(self):
        """Stop the proxy as systemd would, and return its exit code."""
        self.proxy.send_signal(signal.SIGTERM)
        return self.proxy.wait(PATIENCE)

    def events_of_log(self):
        """The entries of the proxy's own log."""
        whole, *_ = self.log.read_text().rpartition("\n")  # the last line may be half written
        return [json.loads(line) for line in whole.splitlines() if line.startswith("{")]

    def await_log(self, event, count=1):
        """Wait until the log has said something `count` times; return the last such entry."""

        def said():
            found = [entry for entry in self.events_of_log() if event in entry["event"]]
            assert self.proxy.poll() is None, self.log.read_text()
            return found[count - 1] if len(found) >= count else None

        return wait_for(said, f"{event!r} in the log")

    def await_refusal_log(self):
        """Wait until somebody listens to the kernel's log group; DNS does not wait for that."""

        def groups():
            table = self.router.run("cat", "/proc/net/netfilter/nfnetlink_log").stdout
            return [line.split()[0] for line in table.splitlines()]

        wait_for(lambda: "53" in groups(), "a listener for refused packets")

    def admin(self, method, path):
        """Ask the proxy's admin API; return what it answers."""
        status, body = ask_admin(self.directory / "admin.sock", method, path)
        assert status == 200, body
        return body

    def look(self, passes=1):
        """Have the proxy look through the kernel's connections, now."""
        for _ in range(passes):
            # A late reload of a file that the test has written spoils a pass.
            wait_for(lambda: ask_admin(self.directory / "admin.sock", "POST", "/v1/conntrack/pass")[0] == 200)

    def collect(self):
        """Have the proxy take out what has ended, now: forcing out a name that nobody knows does so."""
        self.admin("DELETE", "/v1/lookups?matchpattern=nobody.invalid")

    def wait_for_collected(self, predicate, what):
        """Wait for something that a collection brings about."""

        def found():
            self.collect()
            return predicate()

        return wait_for(found, what)

    def zombies(self):
        """The zombies as the admin API lists them, by address."""
        return {row["ip"]: row for row in self.admin("GET", "/v1/zombies")}

    def kill(self):
        """End the proxy without a word, as a crash would."""
        self.proxy.kill()
        self.proxy.wait(PATIENCE)

    def statistics(self):
        """The numbers that SIGUSR1 makes the proxy log."""
        before = sum(entry["event"] == "statistics" for entry in self.events_of_log())
        self.proxy.send_signal(signal.SIGUSR1)
        return self.await_log("statistics", before + 1)

    def load_rules(self):
        """Load the sample rules for both clients."""
        head, flush, rules = SAMPLE_RULES.read_text().partition("flush table inet dnsproxy")
        other = rules.replace(SAMPLE_MAC, mac_of(self.other))
        rules = rules.replace(SAMPLE_MAC, mac_of(self.client))
        both = rules.replace("ci-runner", "client") + other.replace("ci-runner", "other")
        self.router.run("nft", "-f", "-", stdin=head + flush + both)

    def elements(self, name=LEARNED):
        """The text of one set of ours."""
        return self.router.run("nft", "list", "set", "inet", "dnsproxy", name).stdout

    def addresses(self, name=LEARNED):
        """The addresses in one set of ours."""
        return set(re.findall(r"(\S+) \. tcp \. 443", self.elements(name)))

    def nsd(self, zones, *addresses):
        """Serve zones (name -> records) by NSD in the world, by default on its own addresses; its process."""
        addresses = addresses or ("192.0.2.53", "2001:db8:53::53")
        directory = self.directory / f"nsd-{addresses[0]}"
        directory.mkdir(exist_ok=True)
        text = ""
        for name, records in zones.items():
            head = f"$ORIGIN {name.rstrip('.')}.\n$TTL 60\n@ SOA ns hostmaster 1 60 60 60 60\n@ NS ns\n"
            file = directory / f"{name}.zone"
            file.write_text(f"{head}ns A 192.0.2.53\n{records}\n")
            text += f'zone:\n  name: {name}\n  zonefile: "{file}"\n'
        listed = "\n".join(f"  ip-address: {address}" for address in addresses)
        (directory / "nsd.conf").write_text(
            NSD.format(directory=directory, zones=text, addresses=listed, nsid=addresses[0])
        )
        process = self.world.popen("nsd", "-d", "-c", str(directory / "nsd.conf"))
        self.await_server(addresses[0], next(iter(zones)))
        return process

    def await_server(self, address, name):
        """Wait until a name server of the world answers for a name."""
        asked = ["dig", f"@{address}", "+tries=1", "+time=1", name, "SOA"]
        wait_for(lambda: self.world.run(*asked, check=False).returncode == 0, f"a server on {address}")

    def serve(self, port=443):
        """Accept TCP connections to every address of the world; return the listening socket."""
        options = {"family": socket.AF_INET6, "dualstack_ipv6": True, "backlog": 1024}
        listener = self.world.call(lambda: socket.create_server(("::", port), **options))
        listener.setblocking(False)
        return listener


def asking_the_proxy(place):
    """The settings under `upstream` for a host whose resolv.conf names the proxy."""
    path = place.directory / "resolv.conf"
    path.write_text("nameserver 127.0.0.1\n")
    return {"resolv_conf": str(path)}


def mac_of(namespace):
    """The MAC address of the first Ethernet interface of a namespace."""
    return re.search(r"link/ether (\S+)", namespace.run("ip", "link", "show", "up").stdout)[1]


def ask_admin(path, method, target):
    """One request over a unix socket: (status, JSON), or (status, text) where the answer is no JSON."""
    connection = HTTPConnection("localhost", timeout=PATIENCE)
    connection.sock = socket.socket(socket.AF_UNIX)
    with closing(connection):
        connection.sock.settimeout(PATIENCE)
        connection.sock.connect(str(path))
        connection.request(method, target)
        answer = connection.getresponse()
        body = answer.read()
        return answer.status, json.loads(body) if "json" in answer.headers["Content-Type"] else body.decode()


@contextmanager
def site():
    """A site; everything of it is gone afterwards."""
    with Lab() as lab:
        yield Site(lab)


def open_connection(namespace, address, port=443, timeout=5.0):
    """A TCP connection made in a namespace; OSError where the firewall refuses it."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET

    def connect():
        sock = socket.socket(family)
        try:
            sock.settimeout(timeout)
            sock.connect((address, port))
        except OSError:
            sock.close()
            raise
        return sock

    return namespace.call(connect)


def numbered(count, first=0, *, version=4):
    """Records `n0 A 198.51.100.0` and so on: one address per name."""
    if version == 6:
        return "\n".join(f"n{number} AAAA 2001:db8:1::{number:x}" for number in range(first, first + count))
    return "\n".join(
        f"n{number} A 198.51.{100 + number // 256}.{number % 256}" for number in range(first, first + count)
    )


def unprivileged(*command):
    """A command without the right to change the network, as an argument vector."""
    return ["setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin", *command]


def environment():
    """The environment of a command line run outside of any namespace."""
    return os.environ | {"PYTHONPATH": str(Path.cwd())}


def stop_server(site, server):
    server.terminate()
    server.wait(PATIENCE)
    wait_for(lambda: not site.world.run("ss", "-Hlntu", "sport = :53").stdout)
