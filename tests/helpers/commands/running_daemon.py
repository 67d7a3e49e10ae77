"""The daemon as a process of its own on loopback, with a zone for its upstream and a small policy."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager

import dns.message
import dns.query
import yaml

from helpers.commands.program import Program, free_port, run
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import ask_admin

ZONE = """
$ORIGIN demo.test.
$TTL 60
@ SOA ns hostmaster 1 60 60 60 60
www A 192.0.2.10
new A 192.0.2.11
"""
POLICY = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: host, labels: {app: me}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: me}
spec:
  endpointSelector: {matchLabels: {app: me}}
  allow: [www.demo.test:443/TCP]
"""
DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: www}
spec: {fqdn: www.example.de, ipAddress: 93.184.216.34, enabled: false, password: {env: NO_SUCH_SECRET}}
"""


class Daemon:
    """A running proxy and its files."""

    def __init__(self, folder):
        self.folder = folder
        self.port = free_port()
        self.config = folder / "dnsproxy.yaml"
        self.policy = folder / "policies" / "policy.yaml"
        self.log, self.out = folder / "log", folder / "out"
        self.process = None

    def write(self, **changes):
        settings = {
            "listen": [f"127.0.0.1:{self.port}"],
            "upstream": {"zone": "zone"},
            "policy": {"directory": "policies", "private": ["192.0.2.0/24"]},
            "sets": {"backend": "show"},
            "events": {"file": "events"},
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
        } | changes
        self.config.write_text(yaml.safe_dump(settings))

    def start(self, *arguments, script=None):
        """Start the program, or a script that is the program with a fault."""
        arguments = ["run", "--config", str(self.config), *arguments]
        if script is None:
            self.process = Program(*arguments, output=self.out, error=self.log)
        else:
            environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
            command = [sys.executable, "-c", script, *arguments]
            with self.log.open("w") as log, self.out.open("w") as out:
                self.process = subprocess.Popen(command, stdout=out, stderr=log, env=environment)
        self.said("ready")

    def entries(self):
        whole, *_ = self.log.read_text().rpartition("\n")  # the last line may be half written
        return [json.loads(line) for line in whole.splitlines()]

    def said(self, event, count=1):
        def find():
            assert self.process.poll() is None, self.log.read_text()
            found = [entry for entry in self.entries() if event in entry["event"]]
            return found[count - 1] if len(found) >= count else None

        return wait_for(find, f"{event!r} in the log")

    def ask(self, name, *, tcp=False):
        exchange = dns.query.tcp if tcp else dns.query.udp
        return exchange(dns.message.make_query(name, "A"), "127.0.0.1", port=self.port, timeout=PATIENCE)

    def tell(self, number):
        self.process.send_signal(number)


def written(folder, **changes):
    (folder / "policies").mkdir()
    (folder / "zone").write_text(ZONE)
    daemon = Daemon(folder)
    daemon.policy.write_text(POLICY)
    daemon.write(**changes)
    return daemon


@contextmanager
def running(folder, *, script=None, **changes):
    daemon = written(folder, **changes)
    daemon.start(script=script)
    try:
        yield daemon
    finally:
        daemon.process.terminate()
        code = daemon.process.wait(PATIENCE)
    assert code == 0, daemon.log.read_text()


def domains(daemon):
    status, rows = ask_admin(daemon.folder / "admin.sock", "GET", "/v1/domains")
    assert status == 200
    return rows


def second_instance(daemon, *arguments):
    return run("run", "--config", daemon.config, *arguments)


def status(daemon):
    return ask_admin(daemon.folder / "admin.sock", "GET", "/v1/status")[1]
