"""A home network with several real DNS servers, around the proxy of `sites.Site`.

    app     10.10.0.11 --+                                  +-- UPSTREAM  all names are at 203.0.113.1
    guest   10.10.0.12 --+-- br0: router 10.10.0.1 -- world +-- RED       all names are at 203.0.113.2
    pihole  10.10.0.53 --+                                  +-- BLUE      all names are at 203.0.113.3

The machines have the same numbers in fd10::/64.
"""

from contextlib import contextmanager, suppress
from itertools import cycle

import dns.message
import dns.query
import dns.rcode
import yaml

from dnsproxy.demo.lab import Lab
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import Site, open_connection

OFFICE = "10.30.0.2"
PROXY, PIHOLE = "10.10.0.1", "10.10.0.53"
UPSTREAM, RED, BLUE, SPARE = (f"198.51.100.{number}" for number in (51, 52, 53, 54))
UPSTREAM6, RED6, BLUE6, SPARE6 = (f"2001:db8::{number}" for number in (51, 52, 53, 54))
BY_UPSTREAM, BY_RED, BY_BLUE = (f"203.0.113.{number}" for number in (1, 2, 3))
# The kernel picks a source port at random. With that of an earlier query, a firewall would take a new query
# for a part of an established flow, and accept it.
UNUSED_PORTS = cycle(range(20_000, 30_000))


def document(kind, name, **spec):
    version = "cilium.io/v2" if kind.startswith("Cilium") else "dnsproxy/v1"
    metadata = {"name": name, "labels": {"app": name}}
    return "---\n" + yaml.safe_dump({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})


ENDPOINTS = (
    document("Endpoint", "app", addresses=["10.10.0.11", "fd10::11"])
    + document("Endpoint", "guest", addresses=["10.10.0.12", "fd10::12"])
    + document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])
)


def native(who, *allow):
    return document("EgressPolicy", who, endpointSelector={"matchLabels": {"app": who}}, allow=list(allow))


def cilium(who, *egress, **more):
    """A policy with these rules, which also opens port 443 of *.good.test."""
    connect = {"toFQDNs": [{"matchPattern": "*.good.test"}], "toPorts": [{"ports": [{"port": "443"}]}]}
    selector = {"matchLabels": {"app": who}}
    return document("CiliumNetworkPolicy", who, endpointSelector=selector, egress=[*egress, connect], **more)


def dns_rule(*servers, names="*.good.test", port=53, **peers):
    """A rule for DNS to some addresses, or to other peers."""
    cidrs = [f"{server}/{128 if ':' in server else 32}" for server in servers]
    rules = {"rules": {"dns": [{"matchPattern": names}]}} if names else {}
    return (peers or {"toCIDR": cidrs}) | {"toPorts": [{"ports": [{"port": str(port)}]} | rules]}


def exchange(machine, message, server, *, tcp=False, timeout=PATIENCE, **options):
    send = dns.query.tcp if tcp else dns.query.udp
    if not tcp:
        options.setdefault("source_port", next(UNUSED_PORTS))
    return machine.call(lambda: send(message, server, timeout=timeout, **options))


def outcome(reply):
    """The first address of a reply, or else its response code."""
    return reply.answer[-1][0].address if reply.answer else dns.rcode.to_text(reply.rcode())


def ask(machine, name, server, **options):
    return outcome(exchange(machine, dns.message.make_query(name, "A"), server, **options))


def connects(machine, address, port=443):
    with suppress(OSError):
        open_connection(machine, address, port).close()
        return True
    return False


def passes(machine, address, port=443):
    """Like `connects`, for a firewall that drops silently."""
    with suppress(OSError):
        open_connection(machine, address, port, 1).close()
        return True
    return False


class Home(Site):
    def __init__(self, lab):
        self.directory = lab.directory
        self.log, self.config = lab.directory / "dnsproxy.log", lab.directory / "dnsproxy.yaml"
        self.policies = lab.directory / "policies"
        self.policies.mkdir()
        self.proxy = None
        self.router, self.world, self.app, self.guest, self.pihole = map(
            lab.namespace, ("router", "world", "app", "guest", "pihole")
        )
        self.router.batch(["link add br0 address 02:00:00:00:00:01 up type bridge mcast_snooping 0"])
        for machine, number in ((self.app, 11), (self.guest, 12), (self.pihole, 53)):
            lab.link(machine, self.router, [f"10.10.0.{number}/24", f"fd10::{number}/64"], [])
            self.router.batch([f"link set {machine.name} master br0"])
            machine.batch([f"route add default via {PROXY}", "route add ::/0 via fd10::1"])
        self.router.address("br0", f"{PROXY}/24", "10.10.0.2/24", "fd10::1/64")
        outside = [f"{server}/24" for server in (UPSTREAM, RED, BLUE, SPARE)]
        outside += [f"{server}/64" for server in (UPSTREAM6, RED6, BLUE6, SPARE6)]
        lab.link(self.world, self.router, outside, ["198.51.100.1/24", "2001:db8::1/64"])
        self.router.forward()
        self.router.route("default", UPSTREAM)
        self.world.batch(["route add default via 198.51.100.1", "route add ::/0 via 2001:db8::1"])
        self.world.batch(["route add local 203.0.113.0/24 dev lo"])
        self.dnsmasq(self.world, UPSTREAM, UPSTREAM6, answer=BY_UPSTREAM)
        self.dnsmasq(self.world, RED, RED6, answer=BY_RED)
        self.dnsmasq(self.world, BLUE, BLUE6, answer=BY_BLUE)

    def configure(self, policy, **settings):
        base = {
            "listen": [f"{PROXY}:53"],
            "upstream": {"servers": [UPSTREAM]},
            "firewall": {"inside": ["br0"]},
        }
        self.write(policy, **base | settings)
        written = yaml.safe_load(self.config.read_text())
        written["policy"]["private"] = ["203.0.113.0/24"]
        self.config.write_text(yaml.safe_dump(written))
        (self.policies / "endpoints.yaml").write_text(ENDPOINTS)

    def apply(self, policy, **settings):
        """Put a policy and settings in force, starting the proxy if it does not run."""
        self.configure(policy, **settings)
        if self.proxy is None or self.proxy.poll() is not None:
            # A start would keep the stored policy of an earlier test, if this one restricts fewer clients.
            (self.directory / "state/last-rules.jsonl").unlink(missing_ok=True)
            self.start()
        else:
            self.admin("POST", "/v1/reload")
            self.admin("POST", "/v1/sets/resync")

    def dnsmasq(self, machine, *addresses, answer=None, forward=None, user="root", more=()):
        """Start a server that gives one answer for all names, or forwards. `more` has further options."""
        source = (f"--server={forward}",) if forward else (f"--address=/#/{answer}", "--local=/#/")
        listen = (f"--listen-address={address}" for address in addresses)
        options = (
            "-kqRhz",
            "--log-facility=-",
            "--pid-file",
            f"--user={user}",
            "--conf-file=/dev/null",
            "--local-ttl=300",
            *listen,
            *source,
            *more,
        )
        return self._serve(machine, addresses[0], "dnsmasq", *options)

    def unbound(self, machine, *addresses, answer=None, forward=None, more=""):
        """The same with Unbound; `more` is the rest of its settings."""
        lines = [
            'server: username: "" chroot: "" pidfile: "" use-syslog: no log-queries: yes',
            'module-config: "iterator" access-control: 0.0.0.0/0 allow access-control: ::/0 allow',
            *(f"interface: {address}" for address in addresses),
            f'local-zone: "test." {"redirect" if answer else "nodefault"}',
            f'local-data: "test. 300 A {answer}"' if answer else more,
            f'forward-zone: name: "." forward-addr: {forward}' if forward else "",
        ]
        config = self.directory / f"unbound-{addresses[0]}.conf"
        config.write_text("\n".join(lines) + "\n")
        return self._serve(machine, addresses[0], "unbound", "-d", "-c", str(config))

    def _serve(self, machine, address, *command):
        process = machine.popen(*command, log=self.directory / f"{address}.log")
        wait_for(lambda: address in machine.run("ss", "-Hltn", "sport = 53").stdout, f"a server at {address}")
        return process

    @contextmanager
    def office(self):
        """Give the router one more network, behind the interface `office`, with the server OFFICE."""
        pair = f"link add office up type veth peer office netns {self.world.pid}"
        self.router.batch([pair, "address add 10.30.0.1/24 dev office"])
        self.world.batch(["link set office up", f"address add {OFFICE}/24 dev office"])
        self.world.batch(["route add 10.10.0.0/24 via 10.30.0.1 table 7", f"rule add from {OFFICE} table 7"])
        try:
            wait_for(lambda: passes(self.guest, OFFICE), "the other network")
            yield
        finally:
            self.router.batch(["link del office"])
            self.world.batch([f"rule del from {OFFICE} table 7"])

    def advice_of_why(self, target, client="app"):
        """Return the command against another firewall."""
        explained = self.admin("GET", f"/v1/why?endpoint={client}&target={target}")
        assert "another table drops" in explained["answer"], explained
        return explained["advice"]

    def asked(self, server):
        """The query log of a server."""
        return (self.directory / f"{server}.log").read_text().lower()


@contextmanager
def running(process):
    try:
        yield process
    finally:
        process.terminate()
        process.wait(PATIENCE)


@contextmanager
def home():
    with Lab() as lab:
        made = Home(lab)
        with made.serve() as made.listener:
            yield made
