"""Under the rules that we ship, a stream that needs no acknowledgements ends with its name."""

import json
import select
import socket
from contextlib import ExitStack, contextmanager, suppress

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.shipped_rules import (
    DENIED,
    DENIED6,
    HOST,
    KEPT,
    MOVED,
    RULES,
    SIDECARS,
    restricted,
)
from helpers.router.sites import SAMPLE_MAC

pytestmark = pytest.mark.kernel

IP_FREEBIND = 15
ALL_RULES = RULES | SIDECARS
each_ruleset = pytest.mark.parametrize("rules", ALL_RULES.values(), ids=list(ALL_RULES))
each_reloaded_ruleset = pytest.mark.parametrize("rules", RULES.values(), ids=list(RULES))


class Streams:
    """UDP flows of one machine, whose servers send although it is silent."""

    def __init__(self, client, stack):
        self.client, self._stack = client, stack
        for name in "kept.example.com", "denied.example.com":
            proxy = "@127.0.0.1" if client.rules.is_host else "@10.1.0.1"
            client.machine.run("dig", proxy, name, "A", name, "AAAA")
        self._kept = self.open(KEPT)

    def open(self, address):
        """Return both ends of a flow, after the client's first packet."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        near, far = (
            self._stack.enter_context(place.call(lambda: socket.socket(family, socket.SOCK_DGRAM)))
            for place in (self.client.machine, self.client.site.world)
        )
        near.settimeout(PATIENCE)
        far.settimeout(PATIENCE)
        far.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)  # The world has its addresses only by a route.
        far.bind((address, 0))
        near.connect(far.getsockname())
        near.send(b"play")
        far.connect(far.recvfrom(9)[1])
        return near, far

    def arrives(self, flow):
        """Tell whether a packet of the server arrives before a later one of the name that stays allowed."""
        for _, far in flow, self._kept:
            far.send(b"data")
        assert self._kept[0].recv(9) == b"data"
        return bool(select.select([flow[0]], [], [], 0)[0]) and flow[0].recv(9) == b"data"

    def nft(self, command):
        return self.client.site.router.run("nft", "--json", command).stdout

    def skip_30_seconds(self):
        if "just_loaded" in self.client.rules.text:
            self.client.skip_time_after_load()
        self.nft(f"flush set inet {self.client.rules.table} sent_lately")

    def seconds_left(self):
        """Return how long the server of a flow can at most be heard without being in a set."""
        *_, listed = json.loads(self.nft(f"list set inet {self.client.rules.table} sent_lately"))["nftables"]
        return max((element["elem"]["expires"] for element in listed["set"].get("elem", ())), default=0)


@contextmanager
def streams(rules):
    with restricted(rules) as client, ExitStack() as stack:
        yield Streams(client, stack)


@each_ruleset
def test_a_stream_ends_when_its_name_is_removed(rules):
    with streams(rules) as machine:
        flows = [machine.open(address) for address in (DENIED, DENIED6)]
        for entries, is_heard in [
            (["denied.example.com"], True),
            ([f"denied.example.com:{far.getsockname()[1]}/UDP" for _, far in flows], True),
            (["denied.example.com:443"], False),
            ([], False),
        ]:
            if rules.table == "jobs" and entries and ":" in entries[0]:
                continue  # The sets of this recipe have no ports.
            machine.client.allow_only("kept.example.com", *entries)
            machine.skip_30_seconds()
            assert [machine.arrives(flow) for flow in flows] == [is_heard, is_heard], entries

        # A packet that is refused does not open the way back.
        near, _ = flows[0]
        with suppress(PermissionError):
            near.send(b"more")
        assert machine.seconds_left() == 0


@each_reloaded_ruleset
def test_a_load_interrupts_no_stream_and_prolongs_none_of_a_removed_name(rules):
    with streams(rules) as machine:
        ended = machine.open(DENIED)
        assert 0 < machine.seconds_left() <= 10  # The 20 seconds after a load count too.
        machine.client.skip_time_after_load()
        ended[0].send(b"more")
        machine.client.allow_only("kept.example.com")
        assert machine.arrives(ended)  # Its last seconds have begun.

        machine.client.site.stop()
        machine.client.load()  # The sets are empty now.
        assert not machine.arrives(ended)


@each_ruleset
def test_the_rules_load_again_from_their_file_and_as_they_were_saved(rules):
    with streams(rules) as machine:
        router, ended = machine.client.site.router, machine.open(DENIED)
        if "flush table" in rules.text:
            router.run("nft", "-f", "-", stdin=machine.client.text())
        saved = router.run("nft", "list ruleset").stdout
        router.run("nft", "-f", "-", stdin=f"flush ruleset\n{saved}")
        assert machine.arrives(ended)
        machine.client.allow_only("kept.example.com")
        machine.skip_30_seconds()
        wait_for(lambda: DENIED not in machine.client.sets(), "the repair")
        assert not machine.arrives(ended)


@pytest.mark.parametrize("rules", [HOST, RULES["containers"], SIDECARS["pod"]], ids=["host", "jobs", "pod"])
def test_a_flow_that_another_rule_admits_goes_on(rules):
    chain = f"inet {rules.table} {'output' if rules.is_host else 'forward'}"
    with streams(rules) as machine:
        tunnel = machine.open(DENIED)
        machine.skip_30_seconds()
        machine.nft(f"insert rule {chain} ip daddr {{ {DENIED}, {MOVED} }} accept")
        without_name = machine.open(MOVED)
        tunnel[0].send(b"keepalive")
        assert tunnel[1].recv(9) == b"keepalive"
        machine.client.allow_only("kept.example.com")
        assert machine.arrives(tunnel)
        assert 25 < machine.seconds_left() <= 30

        # A flow that no set has admitted may be silent for any time.
        machine.skip_30_seconds()
        assert machine.arrives(without_name)


@pytest.mark.parametrize(("first", "second"), [("containers", "example.nft"), ("example.nft", "containers")])
def test_a_table_leaves_the_streams_of_another_table_alone(first, second):
    for_nobody = RULES[second].text.replace('"client"', '"unused"').replace("ep.default.client", "mine")
    for_nobody = for_nobody.replace(SAMPLE_MAC, "02:00:00:00:09:09")
    with streams(RULES[first]._replace(text=f"{RULES[first].text}\n{for_nobody}")) as machine:
        flow = machine.open(DENIED)
        machine.skip_30_seconds()
        for name in "just_loaded", "sent_lately":
            machine.nft(f"flush set inet {RULES[second].table} {name}")
        assert machine.arrives(flow)


def test_an_error_about_an_allowed_flow_arrives_from_any_router():
    with streams(HOST) as machine:
        machine.skip_30_seconds()
        # The world's address on the link is in no set.
        rule = "tcp dport 8443 reject with icmp type port-unreachable"
        world = machine.client.site.world
        world.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/icmp_errors_use_inbound_ifaddr")
        world.run("nft", f"table ip far {{ chain far {{ type filter hook input priority 0; {rule}; }}; }}")
        with pytest.raises(ConnectionRefusedError):
            machine.client.machine.call(lambda: socket.create_connection((KEPT, 8443), 5))
