"""The real router of policies/machine_walk.py: two bridges, a repeater, and a link without ARP."""

import json
import socket
from contextlib import contextmanager, suppress

import dns.exception
import dns.message
import dns.query

from dnsproxy.demo.lab import Lab
from dnsproxy.errors import DnsproxyError
from helpers.patience import PATIENCE, wait_for
from helpers.policies.machine_walk import LINKS, NAMES, TUNNEL, policy_document
from helpers.router.home import UNUSED_PORTS, UPSTREAM, Home

REPEATER = "02:00:00:00:00:99"
OF_TUNNEL = "02:00:00:00:00:98"  # A real tunnel has no MAC address, so this one must be no machine's.
# Each of NAMES has addresses of its own, and all other names share the last ones.
TARGETS = {
    name: {4: f"203.0.113.{number}", 6: f"2001:db8:1::{number}"}
    for number, name in enumerate([*NAMES, "#"], 1)
}


class TwoLinks(Home):
    def __init__(self, lab):
        self.lab, self.directory = lab, lab.directory
        self.log, self.config = lab.directory / "dnsproxy.log", lab.directory / "dnsproxy.yaml"
        self.policies = lab.directory / "policies"
        self.policies.mkdir()
        self.proxy, self._written, self._namespaces = None, set(), {}
        self.router, self.world = lab.namespace("router"), lab.namespace("world")
        for link in LINKS:
            self.router.batch(
                [f"link add x{link} address 02:00:00:00:0{link}:01 up type bridge mcast_snooping 0"]
            )
            self.router.address(f"x{link}", f"10.{link}.0.1/24", f"fd00:{link}::1/64")
        lab.link(
            self.world,
            self.router,
            [f"{UPSTREAM}/24", "2001:db8::51/64"],
            ["198.51.100.1/24", "2001:db8::1/64"],
        )
        self.router.forward()
        self.router.batch([f"route add default via {UPSTREAM}", "route add ::/0 via 2001:db8::51"])
        self.world.batch(["route add default via 198.51.100.1", "route add ::/0 via 2001:db8::1"])
        self.world.batch(["route add local 203.0.113.0/24 dev lo", "route add local 2001:db8:1::/64 dev lo"])
        records = [
            f"--address=/{name}/{address}" for name, both in TARGETS.items() for address in both.values()
        ]
        self.dnsmasq(self.world, UPSTREAM, answer=TARGETS["#"][4], more=records)
        self.listener, self.closes_connections = self.serve(), True
        self.write(
            listen=["0.0.0.0:53", "[::]:53"],
            upstream={"servers": [UPSTREAM]},
            firewall={"inside": ["x*"]},
        )
        self.amend(policy={"private": ["203.0.113.0/24", "2001:db8:1::/64"]})
        for path in self.policies.iterdir():
            path.unlink()

    def run(self, *words):
        done = self.dnsproxy(*words, "--config", self.config, check=False)
        assert "Traceback" not in done.stderr
        return " ".join((done.stdout + done.stderr).split())

    # -- machines

    def namespace_of(self, machine):
        if machine == "host":
            return self.router
        name = machine.name if machine.mac else "x3" if machine.link == TUNNEL else "repeater"
        if name not in self._namespaces:
            self._namespaces[name] = namespace = self.lab.namespace(name)
            self.lab.link(namespace, self.router, [], [])
            mac = OF_TUNNEL if machine.link == TUNNEL else machine.mac or REPEATER
            namespace.batch([f"link set router address {mac}"])
            if machine.link == TUNNEL:  # Without ARP, each end sends to its own MAC address.
                namespace.batch(["link set router arp off"])
                self.router.batch([f"link set x3 address {OF_TUNNEL} arp off"])
                self.router.address("x3", "10.3.0.1/24", "fd00:3::1/64")
        return self._namespaces[name]

    def place(self, machine, versions=(4, 6)):
        """Connect a machine to its link. Unless it sends, the router does not notice."""
        namespace, link = self.namespace_of(machine), machine.link
        if link != TUNNEL:
            self.router.batch([f"link set {namespace.name} master x{link}"])
        if machine.mac:
            namespace.batch(["address flush dev router scope global", "neighbour flush dev router"])
        for version in versions:
            namespace.address("router", f"{machine.address(version)}/{24 if version == 4 else 64}")
            default, gateway = ("default", f"10.{link}.0.1") if version == 4 else ("::/0", f"fd00:{link}::1")
            namespace.batch([f"route replace {default} via {gateway}"])

    def unplug(self, machine):
        self.router.batch([f"link set {self.namespace_of(machine).name} nomaster"])

    def await_departure(self, machine):
        """Wait until the daemon's questions have made all entries of an unplugged machine fail."""
        command = "ip", "neighbour", "show", "dev", f"x{machine.link}"
        wait_for(lambda: machine.mac not in self.router.run(*command).stdout, f"the departure of {machine}")

    def plug(self, machine):
        """Connect a machine, and let it speak."""
        self.place(machine)
        self.answers(machine, 4, "hello.test")

    def answers(self, machine, version, name):
        """Tell whether the router gives a machine the address of a name."""
        source = None if machine == "host" else machine.address(version)
        server = (
            "127.0.0.1"
            if machine == "host"
            else f"10.{machine.link}.0.1"
            if version == 4
            else f"fd00:{machine.link}::1"
        )
        query = dns.message.make_query(name, "A" if version == 4 else "AAAA")
        options = {"source": source, "source_port": next(UNUSED_PORTS), "timeout": 1}

        def reply():  # A query is dropped while its address changes hands.
            with suppress(dns.exception.Timeout):
                return self.namespace_of(machine).call(lambda: dns.query.udp(query, server, **options))

        return bool(wait_for(reply, f"a reply to {machine}").answer)

    def connects(self, machine, version, name):
        target = TARGETS.get(name, TARGETS["#"])[version], 443

        def connect():
            socket.create_connection(target, PATIENCE, source_address=(machine.address(version), 0)).close()

        with suppress(BlockingIOError):  # Otherwise the queue of the server would fill up.
            while self.closes_connections:
                self.listener.accept()[0].close()
        try:
            self.namespace_of(machine).call(connect)
        except (ConnectionRefusedError, ConnectionResetError):  # Rules may change during the handshake.
            return False
        return True

    def resolves(self, machine, version, name):
        """Tell whether a machine gets an answer. If it does, it must be able to connect too."""
        has_answer = self.answers(machine, version, name)
        if has_answer and machine != "host":
            assert self.connects(machine, version, name), (
                f"{machine} cannot connect to {name} over IPv{version}"
            )
        return has_answer

    # -- the daemon

    def edit(self, texts):
        for name in self._written - texts.keys():
            (self.policies / name).unlink()
        for name, text in texts.items():
            (self.policies / ".new").write_text(text)
            (self.policies / ".new").rename(self.policies / name)
        self._written = set(texts)
        if self.proxy is None:
            self.start()
        else:
            self.admin("POST", "/v1/reload")

    def restart(self):
        self.stop()
        self.log.unlink()
        self.start()

    def add(self, name, clients):
        """Add an endpoint before its policy exists. Meanwhile, one that needs a second label has its own."""
        stand_in = policy_document(name, {"deny": ["unused.test"]})
        stand_in["spec"]["endpointSelector"]["matchLabels"]["unused"] = "label"
        (self.policies / ".new").write_text(json.dumps(stand_in))
        (self.policies / ".new").rename(self.policies / "stand-in.yaml")
        self._written.add("stand-in.yaml")  # The next edit removes it.
        self.admin("POST", "/v1/reload")
        assert f"{name} added" in self.run("endpoints", "add", name, *clients, "--label", f"app={name}")

    def remove(self, name):
        assert "removed" in self.run("endpoints", "remove", name)

    def grant(self, text, name):
        return self._succeeds("grant ", "allow", name, "-e", text, "--for", "1h")

    def save(self, text, name):
        return self._succeeds("saved:", "allow", name, "-e", text, "--save")

    def audit(self, text):
        return self._succeeds("auditing", "audit", text)

    def _succeeds(self, expected, *words):
        """Run a command that may fail for only one reason: its machine cannot part from the others."""
        output = self.run(*words)
        assert expected in output or "cannot be told apart" in output, output
        return expected in output

    def end_audits(self):
        for grant in self.admin("GET", "/v1/grants"):
            if grant.get("audit"):
                self.admin("DELETE", f"/v1/grants/{grant['number']}")

    def why(self, address):
        return str(self.admin("GET", f"/v1/why?target={address}"))

    def refusals(self, address):
        return str(self.admin("GET", f"/v1/seen?endpoint={address}&verdict=denied"))

    def endpoints(self):
        """Return the names of the endpoints. Their addresses include those that were only found."""
        return {row["endpoint-id"] for row in self.admin("GET", "/v1/endpoints")}

    def is_enforcing(self):
        return all(each["code"] != "not-enforcing" for each in self.admin("GET", "/v1/status")["findings"])

    def await_result(self, check):
        """Repeat a check until it holds, since the kernel takes seconds to drop a former address."""
        failures = []

        def holds():
            try:
                check(self)
            except AssertionError as error:
                failures.append(error)
                return False
            return True

        try:
            wait_for(holds, "the result of the model")
        except DnsproxyError:
            raise failures[-1] from None


@contextmanager
def two_links():
    with Lab() as lab:
        router = TwoLinks(lab)
        with router.listener:
            yield router
