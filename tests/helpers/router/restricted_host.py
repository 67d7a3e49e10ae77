"""The router of a site as a restricted host: under our firewall, or under each set of rules that we ship."""

from __future__ import annotations

import json
import socket
import struct
import tempfile
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

import dns.message
import dns.query
import yaml

from dnsproxy.install import sets_setup, setups
from helpers.guides.sets_guide import HOST_CHAINS
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites
from helpers.router.firewall_world import control_group
from helpers.router.source_ports import bind_fresh

TREE = Path(__file__).parents[3]
RULES_0_14 = TREE / "tests/releases/175fbb7d/rules.nft"
SETS = sorted(sets_setup.SETS)
TCP_PORTS, UDP_PORTS = (22, 443, 8000, 8002, 8003), (443, 8000)
# `two` is inside of the networks 198.51.101.0/24 and 2001:db8:1::1:0/112, and `one` is not.
ADDRESSES = {"one": ("198.51.100.1", "2001:db8:1::1"), "two": ("198.51.101.2", "2001:db8:1::1:2")}
ZONE = "\n".join(f"{name} A {four}\n{name} AAAA {six}" for name, (four, six) in ADDRESSES.items())
# Results of `open_services`: all that the world offers, and port 443 alone.
ALL = {"22/tcp", "443/tcp", "443/udp", "8000/tcp", "8000/udp", "8002/tcp", "8003/tcp", "ping"}
WEB = {"443/tcp", "443/udp"}
_PING_IDS = count(1)


def _init(site, *options):
    """Run `init sets`, and return its output, its folder and its settings for the sets."""
    root = site.directory / "root"
    said = site.dnsproxy("init", "sets", "--root", root, "--upstream", "192.0.2.53", *options).stdout
    return said, root, {"sets": yaml.safe_load((root / setups.SETTINGS).read_text())["sets"]}


def _init_sets(site):
    _, root, settings = _init(site)
    return (root / sets_setup.RULES).read_text(), settings, SETS


def _own_table(site):
    sets = [text.replace("allowlist", "filter") for text in SETS]
    said, _, settings = _init(site, *(f"--set={text}" for text in sets))
    (for_table,) = (part.partition(":\n")[2] for part in said.split("\n\n") if part.startswith("Add"))
    return f"table inet filter {{\n{for_table}\n{HOST_CHAINS}}}\n", settings, sets


def _sample(_site):
    settings = yaml.safe_load((TREE / "config/host/dnsproxy.yaml").read_text())
    return (TREE / "config/host/rules.nft").read_text(), {"sets": settings["sets"]}, SETS


def _release(_site):
    files = json.loads((TREE / "tests/releases/8226ed9a/init.json").read_text())["sets"]
    return files[sets_setup.RULES], {}, SETS


def _pod(_site):
    return next(yaml.safe_load_all((TREE / "config/sidecar.yaml").read_text()))["data"]["rules.nft"], {}, []


# Each of these returns the rules, the further settings, and the sets that a policy names.
WAYS = {
    "our firewall": lambda _: ("", {"firewall": {"host": True}}, []),
    "init sets": _init_sets,
    "own table": _own_table,
    "config/host": _sample,
    "init sets of 0.13.0": _release,
    "init sets of 0.14.0": lambda site: (RULES_0_14.read_text(), *_sample(site)[1:]),
    "pod": _pod,
    "dev container": lambda _: ((TREE / "config/devcontainer/dnsproxy/rules.nft").read_text(), {}, []),
}


class RestrictedHost:
    """The host, with servers on some ports of every address."""

    def __init__(self, site, way, stack):
        self.site, self.machine, self.way = site, site.router, way
        self.rules, settings, self.sets = WAYS[way](site)
        site.nsd({"example.com": ZONE})
        site.router.route("default", "192.0.2.53")  # Without it, `status` cannot judge the rules.
        site.write(listen=["127.0.0.1:53"], **settings)
        (site.policies / "endpoints.yaml").unlink()
        self.write_policy("allow: []")
        self.load()
        self.listeners = {port: stack.enter_context(site.serve(port)) for port in TCP_PORTS}
        self._receivers = {port: stack.enter_context(self._receiver(port)) for port in UDP_PORTS}

    def _receiver(self, port):
        receiver = self.site.world.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        receiver.settimeout(PATIENCE)
        receiver.bind(("::", port))
        return receiver

    def load(self, rules=None):
        """Load rules as nftables.service does, by default those of the way."""
        if rules := rules or self.rules:
            self.machine.run("nft", "-f", "-", stdin=f"flush ruleset\n{rules}")

    def await_refill(self):
        wait_for(lambda: self.ask_daemon("POST", "/v1/sets/resync")[0] == 200, "the refill of the sets")

    def write_policy(self, text):
        sets = f"set: {json.dumps(self.sets)}\n" if self.sets else ""
        (self.site.policies / "policy.yaml").write_text(f"clients: [host]\n{sets}{text}\n")

    def ask_daemon(self, method, path):
        return sites.ask_admin(self.site.directory / "admin.sock", method, path)

    def edit(self, text):
        """Write a policy and reload. Return the daemon's errors, or ""."""
        self.write_policy(text)
        status, body = self.ask_daemon("POST", "/v1/reload")
        return "" if status == 200 else json.dumps(body)

    def dnsproxy(self, *words):
        """Return the exit code of a command, and its output in one line."""
        done = self.site.dnsproxy(*words, "--config", self.site.config, check=False)
        return done.returncode, " ".join((done.stdout + done.stderr).split())

    def look_up(self, name):
        """Return the addresses that the proxy answers with."""

        def ask(kind):
            query = dns.message.make_query(f"{name}.example.com", kind)
            return dns.query.udp(query, "127.0.0.1", PATIENCE).answer

        answers = self.machine.call(lambda: ask("A") + ask("AAAA"))
        return tuple(record.address for records in answers for record in records)

    def open_services(self, address):
        """Return what arrives at an address, as words such as `443/tcp` and `ping`."""
        found = {f"{port}/tcp" for port in TCP_PORTS if self._connects(address, port)}
        found |= {f"{port}/udp" for port in UDP_PORTS if self._delivers(address, port)}
        return found | ({"ping"} if pings(self.machine, address) else set())

    def _connects(self, address, port):
        try:
            with self.connection(address, port):
                return True
        except ConnectionRefusedError:
            return False

    @contextmanager
    def connection(self, address, port):
        """Yield both ends of a TCP connection."""
        listener = self.listeners[port]
        listener.settimeout(PATIENCE)
        with (
            sites.open_connection(self.machine, address, port, PATIENCE) as near,
            listener.accept()[0] as far,
        ):
            far.settimeout(PATIENCE)
            yield near, far

    def _delivers(self, address, port):
        """Tell whether a datagram arrives. The kernel tells its sender if the rules refuse or drop it."""
        with _socket_for(self.machine, address, socket.SOCK_DGRAM) as sender:
            bind_fresh(sender)
            try:
                sender.sendto(b"data", (address, port))
            except PermissionError:
                return False
        return self._receivers[port].recv(9) == b"data"


def pings(machine, address):
    """Tell whether a ping is answered, or is refused by the rules of its sender."""
    # The kernel fills in the checksum only for IPv6, and passes the IP header on only for IPv4.
    is_ipv6 = ":" in address
    number = next(_PING_IDS)  # With the ID of an earlier ping, this one would count as established.
    request = struct.pack("!BxHHH", 128 if is_ipv6 else 8, 0xF7FE - number, number, 1)
    with _socket_for(machine, address, socket.SOCK_RAW, 58 if is_ipv6 else 1) as sender:
        sender.connect((address, 0))
        try:
            sender.send(request)
        except PermissionError:
            return False
        offset, reply = (0, 129) if is_ipv6 else (20, 0)
        while sender.recv(999)[offset] != reply:  # Neighbour discovery arrives here too.
            pass
    return True


def _socket_for(machine, address, kind, protocol=0):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    made = machine.call(lambda: socket.socket(family, kind, protocol))
    made.settimeout(PATIENCE)
    return made


@contextmanager
def restricted_host(way):
    with ExitStack() as stack:
        group = None
        if way == "our firewall":  # It knows the daemon by a control group, which has to outlast the site.
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            group = stack.enter_context(control_group(Path(folder)))
        host = RestrictedHost(stack.enter_context(sites.site()), way, stack)
        host.site.start(group)
        yield host
