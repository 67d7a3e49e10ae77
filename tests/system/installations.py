"""Each kind of installation in a box, with one client `app` that may reach only the names in good.example."""

import json
from itertools import count
from typing import NamedTuple

from system import internet
from system.box import wait_for
from system.containers import OWN_CGROUP
from system.docker import Docker
from system.image import BUSYBOX, busybox_image
from system.internet import BAD, GOOD

from dnsproxy.rules.units import slice_path

ADMIN = "curl -s --unix-socket /run/dnsproxy/admin.sock"
SERVICE = f"$(findmnt -nft cgroup2 -o TARGET)/{slice_path('default/app')}/app.service"
# A reload takes the way of the command, without the time that Python needs to start.
FUNCTIONS = f"""
    cd /etc/dnsproxy
    dnsproxy() {{ {ADMIN} -X POST localhost/v1/$1; }}
    run-app() {{ docker run --detach --name=app --stop-signal=KILL "$@" {BUSYBOX} sleep 3600; }}
    as-service() (mkdir -p {SERVICE}; echo 0 >{SERVICE}/cgroup.procs; exec "$@")
"""
NETWORK = """
    ip netns add client
    ip link add client up type veth peer eth0 netns client
    ip link add other up type veth peer other-end
    ip address add 10.1.0.1/24 dev client
    ip -n client address add 10.1.0.5/24 dev eth0
    ip -n client link set eth0 up
    ip -n client route add default via 10.1.0.1
    for last in 53 54; do ip -n internet address add 192.0.2.$last dev eth0; done
    sysctl -w net.ipv4.ip_forward=1
    mkdir -p /run/dnsproxy
"""
SETTINGS = f"""\
listen: ["10.1.0.1:53", "127.0.0.1:5300"]
upstream: {{servers: [192.0.2.53]}}
policy: {{directory: policies, enforcement: default, private: [{internet.SERVERS}]}}
"""
ENDPOINT = """\
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: {name}, labels: {{app: test}}}}
spec: {{{claim}}}
"""
POLICY = """\
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: test, namespace: {namespace}}}
spec:
  endpointSelector: {{matchLabels: {{app: test}}}}
  mode: enforce
  {entries}
"""
OWN_RULES = """\
table inet own {
    set allowed { type ipv4_addr; }
    chain forward {
        type filter hook forward priority 0
        iifname client ip daddr != @allowed meta l4proto tcp reject with tcp reset
        iifname client ip daddr != @allowed reject
    }
}
"""


# A program with the Python API in place of the daemon. It tells its verdict to whoever connects.
EMBEDDING = """
import asyncio, json, dnsproxy

async def main():
    async with dnsproxy.serve("/etc/dnsproxy/dnsproxy.yaml") as proxy:
        def tell(_, writer):
            writer.write(json.dumps([proxy.state, proxy.problem, proxy.enforcing]).encode())
            writer.close()

        server = await asyncio.start_unix_server(tell, "/run/verdict.sock")
        print('"ready"', flush=True)
        await server.serve_forever()

asyncio.run(main())
"""
ASKING = """
import socket
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect("/run/verdict.sock")
    print(connection.makefile().read())
"""


class Kind(NamedTuple):
    """The defaults are those of a device behind a router. `client` is its name for `why`."""

    setting: str = ""
    client: str = "10.1.0.5"
    claim: str = "addresses: [10.1.0.5]"
    runner: str = "ip netns exec client"
    entries: str = 'allow: ["*.good.example:80"]'


KINDS = {
    "router": Kind("firewall: {inside: [client, other]}"),
    "host": Kind("firewall: {host: true}", "host", "", ""),
    "user": Kind("firewall: {units: true}", "app", "users: [54321]", "setpriv --reuid=54321"),
    "unit": Kind("firewall: {units: true}", "app", "units: [app.service]", "as-service"),
    "containers": Kind("docker: {}", "app", "", "docker exec app"),
    "own sets": Kind(entries='allow: [{matchPattern: "*.good.example", set: ["4#inet#own#allowed"]}]'),
    "DNS only": Kind(entries='resolve: ["*.good.example"]'),
    "Python API": Kind("firewall: {inside: [client, other]}"),
}


class Traffic(NamedTuple):
    """What works for the client."""

    allowed_lookup: bool
    forbidden_lookup: bool
    allowed_connection: bool
    forbidden_connection: bool


class Installation:
    def __init__(self, box, name):
        self.box, self.name, self.kind = box, name, KINDS[name]
        self.meant = Traffic(True, False, True, forbidden_connection=name == "DNS only")
        self.server = "10.1.0.1" if self.kind.client == "10.1.0.5" else ""
        self._numbers = count()
        self._connect()
        self._write_files()
        if name == "own sets":
            self.sh("nft -f own.nft")
        if name == "containers":
            Docker(box)("load", "--input", busybox_image())
            self.sh("run-app --label=app=test")
        self.start()

    def _connect(self):
        """Start a server that knows all names in both domains, and one that refuses every query."""
        internet.connect(self.box)
        self.box.stop("internet-dns")
        self.box.sh(NETWORK)
        dnsmasq = "ip", "netns", "exec", "internet", "dnsmasq", "-dzRh", "--conf-file=/dev/null"
        zone = "--local=/#/", f"--address=/good.example/{GOOD}", f"--address=/bad.example/{BAD}"
        self.box.start("dns", *dnsmasq, "-a", "192.0.2.53", "-a", internet.DNS, "--local-ttl=30", *zone)
        self.box.start("refusing", *dnsmasq, "-a", "192.0.2.54")

    def _write_files(self):
        kind, namespace = self.kind, "docker" if self.name == "containers" else "default"
        files = {
            "dnsproxy.yaml": f"{SETTINGS}{kind.setting}\n",
            "policies/policy.yaml": POLICY.format(namespace=namespace, entries=kind.entries),
            "own.nft": OWN_RULES,
        }
        if self.name != "containers":
            name = "host" if self.name == "host" else "app"
            files["policies/endpoint.yaml"] = ENDPOINT.format(name=name, claim=kind.claim)
        for path, text in files.items():
            self.box.write(f"/etc/dnsproxy/{path}", text)
        self.sh("cp -r . /run/correct")

    def sh(self, script):
        return self.box.sh(FUNCTIONS + script)

    def start(self):
        command = ("python", "-c", EMBEDDING) if self.name == "Python API" else ("dnsproxy", "run")
        daemon = self.box.start("dnsproxy", "sh", "-ec", f'{OWN_CGROUP}; exec "$@"', "sh", *command)
        wait_for(lambda: daemon.poll() is not None or '"ready' in self.box.log("dnsproxy"), "the daemon", 60)
        assert daemon.poll() is None, self.box.log("dnsproxy")

    def restart(self):
        self.box.stop("dnsproxy")
        self.start()

    def correct_files(self):
        self.sh("rm -r policies/*; cp -r /run/correct/* .; dnsproxy reload")

    def restore_files(self):
        self.correct_files()
        if any(finding["code"] == "restart-needed" for finding in self.status()["findings"]):
            self.restart()

    def status(self):
        return json.loads(self.sh(f"{ADMIN} localhost/v1/status"))

    def metrics(self):
        return self.sh(f"{ADMIN} localhost/metrics")

    def doctor(self):
        """Return its rows and its exit code. With that variable, it leaves out the slow check of `exec`."""
        done = self.box.run("env", "DNSPROXY_IMAGE=1", "dnsproxy", "doctor", "-o", "json", check=False)
        return json.loads(done.stdout), done.returncode

    def python_api(self):
        """Return `state`, `problem` and `enforcing`."""
        return json.loads(self.box.run("python", "-c", ASKING).stdout)

    def why(self, target):
        return json.loads(self.sh(f"{ADMIN} 'localhost/v1/why?target={target}&endpoint={self.kind.client}'"))

    def traffic(self):
        """Try new names, which no cache has."""
        self.label = f"n{next(self._numbers)}"
        attempts = (
            f"nslookup -type=a {self.label}.good.example. {self.server} | grep -q {GOOD}",
            f"nslookup -type=a {self.label}.bad.example. {self.server} | grep -q {BAD}",
            f"wget -qO /dev/null {GOOD}",
            f"wget -qO /dev/null {BAD}",
        )
        script = "; ".join(f"timeout 2 busybox {attempt}; echo $?" for attempt in attempts)
        return Traffic(*(code == "0" for code in self.sh(f"{self.kind.runner} sh -c '{script}'").split()))
