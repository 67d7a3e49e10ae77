"""The host itself: its own programs are asked to account for names too, and nobody asks past the proxy."""

from __future__ import annotations

import socket
from functools import partial
from itertools import product

import dns.message
import dns.query
import dns.rcode
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.firewall_world import control_group
from helpers.router.sites import POLICY, numbered, open_connection, site

SO_MARK = 36  # asm-generic/socket.h

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

HOST = """
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: host, labels: {app: test}}
"""


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    with control_group(tmp_path_factory.mktemp("group")) as group, site() as made:
        made.nsd({"open.test": numbered(300), "closed.test": numbered(9)})
        made.write(
            policy=POLICY + HOST,
            listen=["0.0.0.0:53", "[::]:53"],
            firewall={"inside": ["client", "other"], "host": True},
        )
        made.start(group)
        with made.serve():
            yield made


def ask(namespace, name, server, *, tcp):
    query = dns.message.make_query(name, "A")
    exchange = dns.query.tcp if tcp else dns.query.udp
    return namespace.call(lambda: exchange(query, server, timeout=PATIENCE))


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("server", ["192.0.2.53", "192.0.2.200", "10.1.0.1", "2001:db8:53::53"])
def test_whatever_server_a_client_names_the_proxy_answers(place, server, tcp):
    assert ask(place.client, "n1.closed.test", server, tcp=tcp).rcode() == dns.rcode.NXDOMAIN
    assert ask(place.client, "n1.open.test", server, tcp=tcp).answer[0][0].address == "198.51.100.1"


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("server", ["192.0.2.53", "2001:db8:53::53", "127.0.0.1"])
def test_the_hosts_own_queries_come_to_the_proxy_and_the_proxys_own_go_out(place, server, tcp):
    assert ask(place.router, "n2.closed.test", server, tcp=tcp).rcode() == dns.rcode.NXDOMAIN
    assert ask(place.router, "n2.open.test", server, tcp=tcp).answer[0][0].address == "198.51.100.2"


def test_the_mark_of_the_proxys_queries_opens_nothing_for_others(place):
    def send(address, port, kind, wire=b""):
        with socket.socket(socket.AF_INET, kind) as sock:
            sock.setsockopt(socket.SOL_SOCKET, SO_MARK, 53)
            sock.settimeout(PATIENCE)
            sock.connect((address, port))
            sock.send(wire)
            return sock.recv(512)

    with pytest.raises(OSError, match=r"refused|prohibited|permitted"):
        place.router.call(lambda: send("198.51.100.78", 443, socket.SOCK_STREAM))
    query = dns.message.make_query("n3.closed.test", "A").to_wire()
    answer = place.router.call(lambda: send("192.0.2.53", 53, socket.SOCK_DGRAM, query))
    assert dns.message.from_wire(answer).rcode() == dns.rcode.NXDOMAIN, "the proxy has answered"


def test_the_host_connects_only_to_what_it_has_asked_for(place):
    with pytest.raises(OSError, match=r"refused|prohibited|permitted"):
        open_connection(place.router, "198.51.100.77")
    ask(place.router, "n77.open.test", "127.0.0.1", tcp=False)
    open_connection(place.router, "198.51.100.77").close()
    with pytest.raises(OSError, match=r"refused|prohibited|route"):
        open_connection(place.client, "198.51.100.77")
    assert "198.51.100.77" in place.addresses("ep.default.host.port4")


def test_the_hosts_queries_pass_an_output_filter_for_port_53_and_their_loss_is_reported(tmp_path):
    def filter_output(rule):
        basics = "ct state established accept; meta l4proto ipv6-icmp accept"
        chain = f"chain output {{ type filter hook output priority 0; policy drop; {basics}; {rule}; }}"
        made.router.run(
            "nft", f"add table inet theirs; delete table inet theirs; table inet theirs {{ {chain}; }}"
        )

    def status():
        return made.admin("GET", "/v1/status")

    with control_group(tmp_path) as group, site() as made:
        made.nsd({"open.test": numbered(9)})
        made.write(policy=POLICY + HOST, listen=["127.0.0.1:337"], firewall={"host": True})
        filter_output("th dport 53 accept")
        made.start(group)
        for tcp, server in product((False, True), ("192.0.2.53", "2001:db8:53::53")):
            assert ask(made.router, "n4.open.test", server, tcp=tcp).answer[0][0].address == "198.51.100.4"
        made.router.route("default", "192.0.2.53")
        filter_output("oif lo accept")  # as ufw has it; a query keeps the interface from before NAT
        with pytest.raises(PermissionError):  # the kernel tells a local sender that its packet was dropped
            ask(made.router, "n4.open.test", "192.0.2.53", tcp=False)
        (loss,) = wait_for(lambda: status()["lost-queries"], "the loss")
        assert "from this host" in loss["problem"]
        made.router.run("sh", "-ec", loss["fix"])
        wait_for(lambda: not status()["lost-queries"], "the report to end")
        assert ask(made.router, "n5.open.test", "192.0.2.53", tcp=False).answer


def test_the_first_query_from_a_new_address_counts_as_the_hosts(place):
    for number in range(1, 6):
        source, query = f"10.77.0.{number}", dns.message.make_query("n2.open.test", "A")
        place.router.run("ip", "address", "add", source, "dev", "lo")
        reply = place.router.call(partial(dns.query.udp, query, "192.0.2.53", PATIENCE, source=source))
        assert reply.rcode() == dns.rcode.NOERROR
