"""The whole program tells of connections that its firewall refused."""

from __future__ import annotations

import json
import re
import socket
import time
from contextlib import suppress

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import open_connection, site

from dnsproxy.daemon.handover import Handover
from dnsproxy.nftables import nflog

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

WWW, OTHER, WWW6 = "198.51.100.1", "198.51.100.2", "2001:db8:1::1"
PART = "log of refused connections"


@pytest.fixture
def gateway():
    with site() as made:
        made.write(firewall={"inside": ["client", "other"]}, metrics={"per_endpoint": True})
        made.nsd({"open.test": f"www A {WWW}\nwww AAAA {WWW6}"})
        with made.serve():
            yield made


def ask(namespace, kind="A", server="10.1.0.1"):
    words = ("dig", f"@{server}", "+short", "+tries=1", "+time=10", "www.open.test", kind)
    return namespace.run(*words, check=False).stdout.split()


def refused(namespace, address, port=443):
    with pytest.raises(OSError):
        open_connection(namespace, address, port)


def connections(gateway):
    """The refused connections in the query log."""
    lines = (gateway.directory / "events.jsonl").read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["type"] == "connection"]


def reported(gateway, *values):
    """Wait for a refused connection with these values; return it."""
    return wait_for(
        lambda: next(
            (each for each in connections(gateway) if set(values) <= set(map(str, each.values()))), 0
        ),
        f"an event with {values}",
    )


def test_a_refused_connection_is_told_with_its_endpoint_and_the_names_of_its_address(gateway):
    gateway.start()
    gateway.await_refusal_log()
    for address, kind, client in ((WWW, "A", "10.1.0.5"), (WWW6, "AAAA", "fd00:1::5")):
        assert ask(gateway.client, kind) == [address]
        refused(gateway.client, address, 80)
        event = reported(gateway, address)
        assert (event["endpoint"], event["client"], event["port"]) == ("default/client", client, 80)
        assert [each["name"] for each in event["names"]] == ["www.open.test."]
        assert event["names"][0]["until"] > event["ts"]
    refused(gateway.other, WWW)
    assert reported(gateway, "default/other")["names"] == [], "another endpoint's names are its own"
    gateway.client.address("router", "10.1.0.99/24")
    words = ("-c", f"import socket; socket.create_connection(('{OTHER}', 443), 5, ('10.1.0.99', 0))")
    gateway.client.run("python3", *words, check=False)
    assert reported(gateway, "10.1.0.99")["reason"] == "unknown client"


def test_another_listener_is_said_once_and_dns_and_firewall_go_on(gateway):
    with gateway.router.call(nflog.listen_to_our_group):
        gateway.start()
        fault = wait_for(lambda: gateway.admin("GET", "/v1/status")["broken"].get(PART), "the fault")
        assert "another program is using this group" in fault
        assert ask(gateway.client) == [WWW]
        open_connection(gateway.client, WWW).close()
        refused(gateway.client, OTHER)
        assert PART in gateway.dnsproxy("status", "--config", str(gateway.config), check=False).stdout
    wait_for(lambda: refused(gateway.client, OTHER) or connections(gateway), "reports after the other ended")
    assert sum(entry.get("part") == PART for entry in gateway.events_of_log()) == 1


def test_a_newer_instance_gets_the_reports(gateway):
    gateway.start()
    former = gateway.proxy
    gateway.successor()
    gateway.await_log("took over")
    assert former.wait(PATIENCE) == 0
    gateway.await_refusal_log()
    refused(gateway.client, OTHER)
    assert reported(gateway, OTHER)["endpoint"] == "default/client"
    assert not [entry for entry in gateway.events_of_log() if entry.get("part") == PART]


def test_reports_come_again_after_a_newer_instance_gave_up(gateway):
    gateway.start()
    former = Handover(gateway.directory / "state")
    for sock in former.prepare():
        sock.close()
    former.take()
    with gateway.router.call(nflog.listen_to_our_group):
        former.close()
        gateway.await_log("serving again")
        gateway.await_log("a component failed")
    wait_for(lambda: refused(gateway.client, OTHER) or connections(gateway), "reports")


@pytest.mark.parametrize("packets", [2_000, pytest.param(100_000, marks=pytest.mark.deep)])
def test_a_client_that_scans_hides_no_event_of_others_and_costs_no_work(gateway, packets):
    """At 10,000 packets a second at most; the daemon gets a few reports, however many they are."""
    gateway.start()
    gateway.await_refusal_log()
    begin = time.monotonic()
    scan(gateway.client, packets // 2)
    refused(gateway.other, OTHER)
    scan(gateway.client, packets // 2)
    assert reported(gateway, "default/other")["address"] == OTHER
    assert ask(gateway.other, server="10.2.0.1") == [WWW]
    seconds = time.monotonic() - begin
    count = r'endpoint_refused_connections_total{endpoint="default/(\w+)",verdict="denied"} (\d+)'
    counts = dict(re.findall(count, gateway.admin("GET", "/metrics")))
    assert int(counts["other"]) >= 1
    assert 1 <= int(counts["client"]) <= 5 * (seconds + 2)


def scan(namespace, packets, rate=10_000):
    """Send datagrams to as many ports, none of which is open."""
    with namespace.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
        begin = time.monotonic()
        for number in range(packets):
            with suppress(OSError):
                sock.sendto(b"", (WWW, 1 + number % 65_535))
            if number % 100 == 0:
                time.sleep(max(0.0, begin + number / rate - time.monotonic()))
