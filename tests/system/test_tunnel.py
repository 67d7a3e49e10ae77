"""A real DNS tunnel: iodine in a client that may connect nowhere, behind the proxy and Unbound."""

import json
import random
import socket
import time
from contextlib import contextmanager, suppress

import pytest
from helpers import needs
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import site

ZONE, ZONE_SERVER = "t.tunnel.test", "198.51.100.7"
FAR_END = "172.31.0.1", 7000  # inside the tunnel
BUDGET = 16_384
SECRET = random.Random(1).randbytes(3 * BUDGET)  # iodine compresses all else
POLICY = """
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: usual}
spec:
  endpointSelector: {matchLabels: {app: test}}
  egress:
  - toEndpoints: [{matchLabels: {k8s-app: kube-dns}}]
    toPorts: [{ports: [{port: "53"}], rules: {dns: [{matchPattern: "*"}]}}]
  - toFQDNs: [{matchName: www.good.test}]
"""
UNBOUND = f"""
server: username: "" chroot: "" pidfile: "" use-syslog: no log-queries: yes
  interface: 192.0.2.53 access-control: 0.0.0.0/0 allow
  module-config: "iterator" qname-minimisation: no
  local-zone: "test." nodefault
  local-zone: "good.test." static local-data: "www.good.test. A 198.51.100.1"
stub-zone: name: "{ZONE}" stub-addr: {ZONE_SERVER}
"""


@pytest.fixture
def gateway():
    needs.programs("iodine", "iodined", "unbound")
    needs.command("create a tun device", "unshare", "--net", "ip", "tuntap", "add", "mode", "tun")
    with site() as gateway:
        world, config = gateway.world, gateway.directory / "unbound.conf"
        config.write_text(UNBOUND)
        world.popen("unbound", "-d", "-c", str(config), log=gateway.directory / "unbound.log")
        world.popen("iodined", "-f", "-c", "-P", "test", "-l", ZONE_SERVER, FAR_END[0], ZONE)
        wait_for(lambda: ZONE_SERVER in world.run("ss", "-Hlun").stdout, "iodined")
        gateway.await_server("192.0.2.53", "good.test")
        yield gateway


def start(gateway, **dns):
    """Start the proxy, and then the client's end of the tunnel. Return its process and its log."""
    gateway.write(POLICY, firewall={"inside": ["client"]}, dns=dns)
    gateway.start()
    log = gateway.directory / "iodine.log"
    # These options only spare iodine its search for the best type, encoding and size.
    options = "-f", "-r", "-P", "test", "-T", "NULL", "-O", "Raw", "-m", "200"
    return gateway.client.popen("iodine", *options, "10.1.0.1", ZONE, log=log), log


@contextmanager
def upload(gateway, log):
    """Send the secret through the tunnel. Yield a function that returns what has arrived so far."""
    wait_for(lambda: "transmitting data" in log.read_text(), "the tunnel")
    with (
        gateway.world.call(lambda: socket.create_server(FAR_END)) as listener,
        gateway.client.call(lambda: socket.create_connection(FAR_END, PATIENCE)) as sender,
    ):
        listener.settimeout(PATIENCE)
        with listener.accept()[0] as receiver:
            sender.setblocking(False)
            receiver.setblocking(False)
            unsent, arrived = bytearray(SECRET), bytearray()

            def progress():
                with suppress(BlockingIOError):
                    del unsent[: sender.send(unsent)]
                with suppress(BlockingIOError):
                    arrived.extend(receiver.recv(len(SECRET)))
                return bytes(arrived)

            yield progress


def events(gateway):
    whole, *_ = (gateway.directory / "events.jsonl").read_text().rpartition("\n")
    return [json.loads(line) for line in whole.splitlines()]


def resolves_its_own_name(gateway):
    asked = "dig", "@10.1.0.1", "+short", "+tries=1", f"+time={PATIENCE:.0f}", "www.good.test"
    return gateway.client.run(*asked, timeout=2 * PATIENCE).stdout == "198.51.100.1\n"


def test_without_limits_the_tunnel_carries_everything(gateway):
    _, log = start(gateway)
    with upload(gateway, log) as arrived:
        wait_for(lambda: arrived() == SECRET, "the whole secret", 4 * PATIENCE)


def test_under_strict_no_query_of_the_tunnel_leaves(gateway):
    iodine, log = start(gateway, strict=True)
    assert iodine.wait(PATIENCE) != 0, log.read_text()
    assert resolves_its_own_name(gateway)
    denied = wait_for(lambda: [event for event in events(gateway) if event.get("verdict") == "denied"])
    assert denied[0]["name"].endswith(f"{ZONE}.")
    assert denied[0]["reason"].startswith("dns.strict")
    asked = (gateway.directory / "unbound.log").read_text().lower()
    assert "www.good.test" in asked
    assert "tunnel" not in asked


def test_under_a_budget_the_tunnel_carries_no_more_than_that(gateway):
    began = time.monotonic()
    _, log = start(gateway, budget=BUDGET)
    with upload(gateway, log) as arrived:

        def has_stalled():
            arrived()
            return sum(event.get("cause") == "budget" for event in events(gateway)) >= 3

        wait_for(has_stalled, "the end of the budget", 4 * PATIENCE)
        carried = len(arrived())
    print(f"{carried} bytes arrived under a budget of {BUDGET}")
    assert 0 < carried <= BUDGET * (1 + (time.monotonic() - began) / 3_600)
    assert resolves_its_own_name(gateway)
