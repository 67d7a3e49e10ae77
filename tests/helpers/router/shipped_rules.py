"""A router or its client under each set of restricting rules that we ship or print."""

import select
import socket
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import yaml

from dnsproxy.firewall import rule_lines
from dnsproxy.install import sets_setup, setups
from helpers import needs
from helpers.guides.sets_guide import CONTAINER, HOST_CHAINS, block
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites

KEPT, DENIED, DENIED6, MOVED = "198.51.100.1", "198.51.100.2", "2001:db8:1::2", "198.51.100.3"
ZONE = f"""kept 1 A {KEPT}
denied A {DENIED}
denied AAAA {DENIED6}
twin A {DENIED}
brief 1 A {MOVED}
routed A 198.51.100.4"""
FILE = setups.fill("dnsproxy-rules.nft", mark=53)
TCP_CLOSE = 7
CONFIG = Path(__file__).parents[3] / "config"


class Rules(NamedTuple):
    text: str
    table: str
    is_host: bool = True


def own_table():
    """Return a table with the lines that `init sets --set` prints, and those of the guide."""
    (sets,) = rule_lines.by_table(sets_setup.SETS).values()
    for_table, _ = map("\n".join, rule_lines.for_table(sets, 53).values())
    return f"table inet allowlist {{\n{for_table}\n{HOST_CHAINS}}}\n"


HOST = Rules(FILE, "allowlist")
RULES = {
    "init sets": HOST,
    "own table": Rules(own_table(), "allowlist"),
    "containers": Rules(block(CONTAINER, "nft").replace("jobs0", "client"), "jobs", is_host=False),
    "example.nft": Rules(sites.SAMPLE_RULES.read_text().replace("ci-runner", "client"), "dnsproxy", False),
}
_CONFIG_MAP = next(yaml.safe_load_all((CONFIG / "sidecar.yaml").read_text()))
SIDECARS = {
    "pod": Rules(_CONFIG_MAP["data"]["rules.nft"], "dnsproxy"),
    "dev container": Rules((CONFIG / "devcontainer/dnsproxy/rules.nft").read_text(), "dnsproxy"),
}


class Restricted:
    """The router or its client, under some rules."""

    def __init__(self, site, rules, listener, patch="", **settings):
        self.site, self.rules, self._listener = site, rules, listener
        self.machine = site.router if rules.is_host else site.client
        self.server = site.nsd({"example.com": ZONE})
        site.write(listen=["127.0.0.1:53", "10.1.0.1:53"], cache={"minimum_ttl": 0}, zombies={"grace": 0})
        site.amend(**settings)
        if "allowed4_ports" in rules.text:
            site.amend(sets={"with_ports": self._named_sets()})
        self.write_policy("kept.example.com", "denied.example.com")
        self.load()
        site.start(patch=f"{sites.QUICK}\n{patch}")

    def _named_sets(self):
        return [f"{version}#inet#{self.rules.table}#allowed{version}" for version in (4, 6)]

    def write_policy(self, *entries, **further):
        labels = {"reserved:host": ""} if self.rules.is_host else {"app": "test"}
        spec = {"endpointSelector": {"matchLabels": labels}, "allow": list(entries), **further}
        if self.rules.table != "dnsproxy":
            spec["set"] = self._named_sets()
        head = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "test"}}
        (self.site.policies / "policy.yaml").write_text(yaml.safe_dump(head | {"spec": spec}))

    def allow_only(self, *entries):
        self.write_policy(*entries)
        self.dnsproxy("reload")

    def dnsproxy(self, *words):
        return self.site.dnsproxy(*words, "--config", self.site.config).stdout

    def text(self):
        return self.rules.text.replace(sites.SAMPLE_MAC, sites.mac_of(self.site.client))

    def load(self):
        self.site.router.run("nft", "-f", "-", stdin=f"flush ruleset\n{self.text()}")

    def forget_connections(self):
        needs.programs("conntrack")
        self.site.router.run("conntrack", "-F")

    def accept(self):
        return self._listener.accept()[0]

    def sets(self):
        return self.site.router.run("nft", f"list table inet {self.rules.table}").stdout

    @contextmanager
    def connection(self, name, address):
        """Look a name up, and yield both ends of a connection to one of its addresses."""
        name += ".example.com"
        self.machine.run("dig", "@127.0.0.1" if self.rules.is_host else "@10.1.0.1", name, "A", name, "AAAA")
        with closing(sites.open_connection(self.machine, address)) as near, self.accept() as far:
            near.settimeout(PATIENCE)
            far.settimeout(PATIENCE)
            assert carries_data(near, far)
            yield near, far


@contextmanager
def restricted(rules, **options):
    with sites.site() as site, site.serve() as listener:
        listener.settimeout(PATIENCE)
        yield Restricted(site, rules, listener, **options)


def carries_data(near, far):
    """Tell whether both directions work. If not, the connection was reset or stalls, and nothing got out."""

    def has_arrived():
        return bool(select.select([far], [], [], 0)[0])

    def is_cut():
        state, _, _, _, backoff = near.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 5)
        return state == TCP_CLOSE or backoff >= 2  # It has sent the data again in vain.

    near.sendall(b"ping")
    wait_for(lambda: has_arrived() or is_cut(), "the fate of the data")
    if not has_arrived():
        return False
    assert far.recv(9) == b"ping"
    far.sendall(b"pong")
    return near.recv(9) == b"pong"
