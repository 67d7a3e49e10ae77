"""Endpoints with `macs` on a bridge, while devices join and addresses change hands."""

import signal
import socket

import dns.message
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.home import BY_RED, BY_UPSTREAM, PROXY, ask, connects, document, home, native, outcome

pytestmark = pytest.mark.kernel

WILDCARDS = ["0.0.0.0:53", "[::]:53"]
MACS = {"app": "02:00:00:00:00:11", "guest": "02:00:00:00:00:12"}


@pytest.fixture
def network(request):
    listen = getattr(request, "param", WILDCARDS)
    with home() as made:
        made.configure(native("app", "*.app.test:443") + native("guest", "*.guest.test:443"), listen=listen)
        for name, mac in MACS.items():
            getattr(made, name).batch([f"link set router address {mac}"])
        endpoints = [document("Endpoint", name, macs=[mac]) for name, mac in MACS.items()]
        endpoints.append(document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"]))
        (made.policies / "endpoints.yaml").write_text("".join(endpoints))
        made.start()
        yield made


def test_a_device_that_joins_the_bridge_disturbs_nobody(network):
    for number in range(3):
        network.pihole.batch([f"link set router address 02:00:00:00:01:0{number}"])
        assert ask(network.pihole, "any.test", PROXY) == BY_UPSTREAM
        network.admin("POST", "/v1/sets/resync")

        assert ask(network.app, f"www{number}.app.test", PROXY) == BY_UPSTREAM
        assert connects(network.app, BY_UPSTREAM)
        assert not connects(network.app, BY_RED)
    assert network.admin("GET", "/v1/status")["state"] == "enforcing"
    assert "Traceback" not in network.log.read_text()


@pytest.mark.parametrize(
    ("network", "former", "heir", "expected"),
    [
        ([f"{PROXY}:53", "[fd10::1]:53"], "app", "guest", "NXDOMAIN"),
        (WILDCARDS, "pihole", "guest", "NXDOMAIN"),
        (WILDCARDS, "guest", "pihole", BY_UPSTREAM),
    ],
    indirect=["network"],
)
@pytest.mark.parametrize(("address", "server"), [("10.10.0.77", PROXY), ("fd10::77", "fd10::1")])
def test_the_first_query_of_a_new_owner_is_answered_by_its_own_policy(
    network, former, heir, expected, address, server
):
    former, heir = getattr(network, former), getattr(network, heir)
    family, prefix = (
        (socket.AF_INET6, f"{address}/64") if ":" in address else (socket.AF_INET, f"{address}/24")
    )
    former.address("router", prefix)
    ask(former, "www.app.test", server, source=address)
    wait_for(lambda: address in network.router.run("nft", "list", "ruleset").stdout, "the binding")
    former.batch([f"address del {prefix} dev router"])
    heir.address("router", prefix)

    with heir.call(lambda: socket.socket(family, socket.SOCK_DGRAM)) as sock:
        sock.bind((address, 0))
        sock.connect((server, 53))
        sock.settimeout(PATIENCE)
        # The query comes right behind the ARP request, before the daemon can have changed any set.
        network.proxy.send_signal(signal.SIGSTOP)
        sock.send(dns.message.make_query("www.app.test", "A").to_wire())
        wait_for(lambda: "REACHABLE" in heir.run("ip", "neigh", "show", server).stdout, "the query to leave")
        network.proxy.send_signal(signal.SIGCONT)
        assert outcome(dns.message.from_wire(sock.recv(512))) == expected
