"""Under each set of restricting rules that we ship or print, a connection lasts as long as its name."""

import socket
from contextlib import closing, contextmanager
from typing import NamedTuple

import pytest
import yaml
from e2e.test_own_sets import QUICK, stop_server
from helpers.guides.sets_guide import CONTAINER, RESTRICT, block
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites

from dnsproxy.firewall import rule_lines
from dnsproxy.install import sets_setup, setups

pytestmark = pytest.mark.kernel

KEPT, DENIED, DENIED6, MOVED = "198.51.100.1", "198.51.100.2", "2001:db8:1::2", "198.51.100.3"
ZONE = f"kept 1 A {KEPT}\ndenied A {DENIED}\ndenied AAAA {DENIED6}"
FILE = setups.fill("dnsproxy-rules.nft", mark=53)


class Rules(NamedTuple):
    text: str
    table: str
    is_host: bool = True


def own_table():
    """Return a table with the lines that `init sets --set` prints, and those of the guide."""
    (sets,) = rule_lines.by_table(sets_setup.SETS).values()
    for_table, for_chain = map("\n".join, rule_lines.for_table(sets, 53).values())
    output = f"type filter hook output priority 0; policy drop;\n{for_chain}\n{block(RESTRICT, 'nft')}"
    return f"table inet allowlist {{\n{for_table}\nchain output {{\n{output}}}\n}}\n"


HOST = Rules(FILE, "allowlist")
RULES = {
    "init sets": HOST,
    "own table": Rules(own_table(), "allowlist"),
    "containers": Rules(block(CONTAINER, "nft").replace("jobs0", "client"), "jobs", is_host=False),
    "example.nft": Rules(sites.SAMPLE_RULES.read_text().replace("ci-runner", "client"), "dnsproxy", False),
}
each_ruleset = pytest.mark.parametrize("rules", RULES.values(), ids=list(RULES))


class Restricted:
    """The router or its client, under some rules."""

    def __init__(self, site, rules, listener):
        self.site, self.rules, self._listener = site, rules, listener
        self.machine = site.router if rules.is_host else site.client
        self.server = site.nsd({"example.com": ZONE})
        site.write(listen=["127.0.0.1:53", "10.1.0.1:53"], cache={"minimum_ttl": 0}, zombies={"grace": 0})
        self.write_policy("kept.example.com", "denied.example.com")
        self.load()
        site.start(patch=QUICK)

    def write_policy(self, *entries):
        labels = {"reserved:host": ""} if self.rules.is_host else {"app": "test"}
        spec = {"endpointSelector": {"matchLabels": labels}, "allow": list(entries)}
        if self.rules.table != "dnsproxy":
            spec["set"] = [f"{version}#inet#{self.rules.table}#allowed{version}" for version in (4, 6)]
        head = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "test"}}
        (self.site.policies / "policy.yaml").write_text(yaml.safe_dump(head | {"spec": spec}))

    def allow_only(self, *entries):
        self.write_policy(*entries)
        self.dnsproxy("reload")

    def dnsproxy(self, *words):
        return self.site.dnsproxy(*words, "--config", self.site.config).stdout

    def load(self):
        text = self.rules.text.replace(sites.SAMPLE_MAC, sites.mac_of(self.site.client))
        self.site.router.run("nft", "-f", "-", stdin=f"flush ruleset\n{text}")

    def skip_time_after_load(self):
        self.site.router.run("nft", f"flush set inet {self.rules.table} just_loaded")

    def sets(self):
        return self.site.router.run("nft", f"list table inet {self.rules.table}").stdout

    @contextmanager
    def connection(self, name, address):
        """Look a name up, and yield both ends of a connection to one of its addresses."""
        name += ".example.com"
        self.machine.run("dig", "@127.0.0.1" if self.rules.is_host else "@10.1.0.1", name, "A", name, "AAAA")
        with closing(sites.open_connection(self.machine, address)) as near, self._listener.accept()[0] as far:
            near.settimeout(PATIENCE)
            far.settimeout(PATIENCE)
            assert carries_data(near, far)
            yield near, far


@contextmanager
def restricted(rules):
    with sites.site() as site, site.serve() as listener:
        listener.settimeout(PATIENCE)
        yield Restricted(site, rules, listener)


def carries_data(near, far):
    """Tell whether both directions work. If not, the connection was reset, and nothing has got out."""
    near.sendall(b"ping")
    try:
        far.sendall(b"pong")
        near.recv(9)
        near.sendall(b"ping")
    except (ConnectionResetError, BrokenPipeError):
        far.setblocking(False)
        with pytest.raises((BlockingIOError, ConnectionResetError)):
            far.recv(9)
        return False
    return far.recv(8, socket.MSG_WAITALL).startswith(b"ping")


@each_ruleset
def test_a_connection_is_reset_when_its_name_is_removed(rules):
    with (
        restricted(rules) as client,
        client.connection("kept", KEPT) as kept,
        client.connection("denied", DENIED) as denied,
        client.connection("denied", DENIED6) as denied6,
    ):
        client.skip_time_after_load()
        client.allow_only("kept.example.com")
        assert [carries_data(*each) for each in (kept, denied, denied6)] == [True, False, False]


def test_a_connection_ends_with_its_grant():
    with restricted(HOST) as host:
        host.skip_time_after_load()
        host.allow_only("kept.example.com")
        host.dnsproxy("allow", "denied.example.com", "--for", "4s", "-e", "host")
        with host.connection("denied", DENIED) as granted:
            wait_for(lambda: DENIED not in host.sets(), "the end of the grant")
            assert not carries_data(*granted)


def test_a_connection_that_another_rule_admits_goes_on():
    with_address = HOST._replace(text=FILE.replace("# ip daddr 192.168.1.0/24", f"ip daddr {DENIED}"))
    with restricted(with_address) as host, host.connection("denied", DENIED) as connection:
        host.skip_time_after_load()
        host.allow_only("kept.example.com")
        assert carries_data(*connection)


def test_a_login_from_the_address_of_a_removed_name_goes_on():
    with restricted(HOST) as host, host.connection("denied", DENIED):
        sshd = host.machine.call(lambda: socket.create_server(("", 22)))
        login = host.site.world.call(lambda: socket.create_connection(("192.0.2.1", 22), 9, (DENIED, 0)))
        with sshd, login, sshd.accept()[0] as served:
            host.skip_time_after_load()
            host.allow_only("kept.example.com")
            assert carries_data(served, login)


@each_ruleset
def test_an_allowed_connection_outlasts_its_lease_a_flush_a_restart_and_a_take_over(rules):
    with restricted(rules) as client, client.connection("kept", KEPT) as (near, far):
        site = client.site
        client.skip_time_after_load()
        site.wait_for_collected(lambda: KEPT in site.zombies(), "the end of the lease")
        site.look(passes=2)
        site.collect()
        assert carries_data(near, far)

        # The packet is sent while the sets are empty, and arrives when they are filled again.
        site.stop()
        client.load()
        near.sendall(b"late")
        site.start()
        assert far.recv(4) == b"late"

        client.skip_time_after_load()
        site.successor()
        site.await_log("took over")
        wait_for((site.directory / "admin.sock").exists, "the successor's socket")
        site.look(passes=2)
        site.collect()
        assert carries_data(near, far)


def test_a_connection_to_a_followed_name_outlasts_a_change_of_its_address():
    with restricted(HOST) as host:
        host.skip_time_after_load()
        host.allow_only({"name": "kept.example.com", "follow": True})
        with host.connection("kept", KEPT) as connection:
            stop_server(host.site, host.server)
            server = host.site.nsd({"example.com": f"kept 1 A {MOVED}"})
            wait_for(lambda: KEPT in host.site.zombies() and MOVED in host.sets(), "the new address")

            # An address without a connection leaves at once.
            stop_server(host.site, server)
            host.site.nsd({"example.com": f"kept 1 A {DENIED}"})
            wait_for(lambda: MOVED not in host.sets(), "the end of the idle address")
            assert carries_data(*connection)

        wait_for(lambda: host.site.look() or KEPT not in host.sets(), "the end of the first address")
