"""A site whose policy checks names, in front of nginx with two sites on one address."""

from __future__ import annotations

import json
import re
import socket
import ssl
from contextlib import contextmanager, suppress
from pathlib import Path

import dns.message
import dns.query
import pytest

from dnsproxy.linux import version
from helpers import needs
from helpers.patience import PATIENCE, wait_for
from helpers.router.firewall_world import control_group
from helpers.router.sites import ROOT_ZONE, open_connection, site
from helpers.router.two_sites import (
    GOOD,
    RETRYING,
    SERVER,
    SERVER6,
    answers,
    context,
    start_nginx,
)

SERVICE = "198.51.100.9"  # the router translates it to port 8443 of SERVER
CLIENT = "10.1.0.5"
ALLOWED = (f"{GOOD}:443/TLS", f"{GOOD}:80/HTTP", f"{GOOD}:8080/HTTP", f"{GOOD}:8080/TLS")
RECORDS = [f"A {SERVER}", f"A {RETRYING}", f"A {SERVICE}", f"AAAA {SERVER6}"]
NAT = f"""table ip nat {{
    chain before {{ type nat hook prerouting priority -100; ip daddr {SERVICE} tcp dport 443 dnat to {SERVER}:8443; }}
    chain own {{ type nat hook output priority -100; ip daddr {SERVICE} tcp dport 443 dnat to {SERVER}:8443; }}
    chain after {{ type nat hook postrouting priority 100; oifname world masquerade random; }}
}}"""  # noqa: E501
LOSSY = "table ip lossy { chain lose { type filter hook input priority 0; ip ttl 1 drop; }; }"
LOST = 2  # a TTL that takes a packet through the router, to be dropped by LOSSY


def documents(allow=ALLOWED, **more):
    host = {"kind": "Endpoint", "metadata": {"name": "host", "labels": {"app": "test"}}}
    spec = {"endpointSelector": {"matchLabels": {"app": "test"}}, "allow": allow, **more}
    policy = {"kind": "EgressPolicy", "metadata": {"name": "test"}, "spec": spec}
    return "\n---\n".join(json.dumps({"apiVersion": "dnsproxy/v1", **each}) for each in (host, policy))


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """`client` is behind a router, `other` behind its bridge, and the router is a client too."""
    needs.programs("nginx", "curl", "openssl", "conntrack")
    with control_group(tmp_path_factory.mktemp("group")) as group, site() as made:
        made.group = group
        made.router.batch(
            ["addr flush dev other", "link add lan up type bridge", "link set other master lan"]
        )
        made.router.address("lan", "10.2.0.1/24")
        if Path("/proc/sys/net/bridge").exists():
            made.router.sysctl("net.bridge.bridge-nf-call-iptables", 1)
        made.router.run("nft", "-f", "-", stdin=NAT)
        made.world.run("nft", "-f", "-", stdin=LOSSY)
        made.client.sysctl("net.ipv4.tcp_fastopen", 1)
        made.nsd(
            {"open.test": "\n".join(f"{label} {each}" for label in ("good", "else") for each in RECORDS)}
        )
        start_nginx(made.world, made.directory / "nginx")
        firewall = {"inside": ["client", "lan"], "host": not version.too_old("host"), "log_rate": 1000}
        made.write(
            documents(), listen=["0.0.0.0:53", "[::]:53"], firewall=firewall, cache={"minimum_ttl": 3600}
        )
        restart(made)
        yield made


def restart(place, *arguments, with_queues=True, patch=""):
    """Start a daemon, and wait for the parts that come after DNS."""
    former = place.proxy
    place.log = place.directory / f"dnsproxy-{len(place.router.processes)}.log"
    place.start(place.group, *arguments, patch=patch)
    if former is not None:
        former.wait(PATIENCE)
    wait_for(lambda: has_admin(place), "the admin API")
    place.await_refusal_log()
    if with_queues:
        await_queues(place)
    look_up(place, GOOD)


def has_admin(place):
    with suppress(OSError):
        return place.admin("GET", "/v1/status")
    return None


def await_queues(place):
    wait_for(lambda: queues(place).keys() == {5300, 5301}, "the queues")


def look_up(place, name):
    for namespace in place.client, place.other, place.router:
        for kind in "A", "AAAA":
            query = dns.message.make_query(name, kind)
            assert namespace.call(lambda query=query: dns.query.udp(query, "192.0.2.53", PATIENCE)).answer


def enforce(place, *arguments, **more):
    draft = place.directory / "draft"
    draft.write_text(documents(*arguments, **more))
    draft.replace(place.policies / "policy.yaml")
    place.admin("POST", "/v1/reload")


@pytest.fixture
def changing(place):
    """The place for a test that changes the policy."""
    yield place
    enforce(place)
    look_up(place, GOOD)
    await_queues(place)


def connect(place, address=SERVER, port=443):
    sock = open_connection(place.client, address, port, PATIENCE)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def secure(place, name=GOOD):
    return context().wrap_socket(connect(place), server_hostname=name)


def send(place, name, *pieces, **where):
    with connect(place, **where) as sock, suppress(ConnectionError):
        for piece in pieces:
            sock.sendall(piece)
        return answers(sock, name)
    return False


def goes_on(sock, name, data):
    """Tell whether a site still answers. A delayed acknowledgement may have met the reset already."""
    with suppress(ConnectionError, ssl.SSLError):
        sock.sendall(data)
        return answers(sock, name)
    return False


@contextmanager
def reported(place, **fields):
    """Expect that the block leads to a `connection` event with these fields."""
    log = place.directory / "events.jsonl"

    def events():
        lines = log.read_text().rpartition("\n")[0].splitlines()
        return [event for event in map(json.loads, lines) if event["type"] == "connection"]

    before = len(events())
    yield
    wait_for(
        lambda: any(event.items() >= fields.items() for event in events()[before:]), f"an event {fields}"
    )


def metric(place, name):
    return float(
        re.search(rf"^dnsproxy_{re.escape(name)} (\S+)$", place.admin("GET", "/metrics"), re.MULTILINE)[1]
    )


def queues(place):
    table = place.router.run("cat", "/proc/net/netfilter/nfnetlink_queue").stdout
    return {int(line.split()[0]): line.split() for line in table.splitlines()}


@pytest.fixture
def fresh():
    """A site of its own, without a daemon yet."""
    needs.programs("nginx", "curl", "openssl")
    with site() as made:
        made.nsd({"open.test": f"good A {SERVER}\nelse A {SERVER}"} | ROOT_ZONE)
        start_nginx(made.world, made.directory / "nginx")
        made.write(documents(), firewall={"inside": ["client", "other"]})
        yield made


def dig(client, name):
    assert SERVER in client.run("dig", "@192.0.2.53", "+tries=1", "+time=30", name, timeout=PATIENCE).stdout
