"""The proxy runs on a machine with one interface, and its reports are compared with its client's traffic.

In all layouts, the machine `world` is the network's usual router, and has the servers.
"""

import socket

import pytest
from helpers.router import sites
from helpers.router.firewall_world import control_group
from helpers.router.gateway import OTHER, WWW, ZONES, ask, said
from helpers.router.home import connects, document

pytestmark = pytest.mark.kernel

PROXY, GATEWAY, NEIGHBOUR, DISTANT = "192.0.2.1", "192.0.2.53", "192.0.2.5", "10.1.0.5"
INSIDE = {"inside": ["world"]}


@pytest.fixture
def group(tmp_path):
    with control_group(tmp_path) as made:
        yield made


@pytest.fixture
def site():
    with sites.site() as made:
        made.router.batch(["link delete client", "link delete other", f"route add default via {GATEWAY}"])
        made.world.batch(["route delete default", "address flush dev router", "link add lan up type bridge"])
        made.world.batch(["link set router master lan", f"address add {GATEWAY}/24 dev lan"])
        made.nsd(ZONES | sites.ROOT_ZONE, GATEWAY)
        with made.serve():
            yield made


def plug_in(site, switch, gateway):
    """Put the client on the proxy's link, at the bridge `lan` of some machine."""
    switch.batch([f"link add port up master lan type veth peer name eth netns {site.client.pid}"])
    site.client.batch(["link set eth up", f"address add {NEIGHBOUR}/24 dev eth"])
    site.client.route("default", gateway)


def beside_the_router(site):
    site.router.sysctl("net.ipv4.ip_forward", 0)
    plug_in(site, site.world, GATEWAY)
    return NEIGHBOUR


def for_everybody(site):
    beside_the_router(site)
    return "0.0.0.0/0"


def in_a_pod(site):
    """Forwarding stays on, as a pod inherits it from its node."""
    site.lab.link(site.client, site.world, [f"{DISTANT}/24"], ["10.1.0.1/24"])
    site.client.route("default", "10.1.0.1")
    site.world.forward()
    return DISTANT


def start(site, address, firewall, group=None):
    policy = sites.POLICY.replace("app: test", "app: client")
    site.write(policy, listen=[f"{PROXY}:53"], firewall=firewall)
    (site.policies / "endpoints.yaml").write_text(document("Endpoint", "client", addresses=[address]))
    site.start(group)
    assert ask(site.client, "www.open.test", PROXY) == [WWW]
    assert ask(site.client, "cdn.new.test", PROXY) == []
    assert connects(site.client, WWW)


def why(site, target):
    return said(site, "why", target, "-e", "client")


@pytest.mark.parametrize("layout", [beside_the_router, for_everybody, in_a_pod])
def test_only_names_are_blocked_despite_the_firewall(site, layout):
    start(site, layout(site), INSIDE)
    assert connects(site.client, OTHER)
    code, text = said(site, "status")
    assert (code, text.startswith("state NOT ENFORCING"), "only names are blocked" in text) == (1, True, True)
    for target in f"{OTHER}:443", "www.open.test":
        code, text = why(site, target)
        assert (code, "only names are blocked" in text) == (0, True), text
    assert "is closed" not in why(site, "www.open.test:80")[1]
    assert why(site, "cdn.new.test")[0] == 1
    assert site.admin("GET", "/readyz")["status"] == "ok"


def test_a_server_on_this_host_is_still_behind_the_firewall(site):
    start(site, beside_the_router(site), INSIDE)
    with site.router.call(lambda: socket.create_server((PROXY, 443))):
        assert not connects(site.client, PROXY)
        code, text = why(site, f"{PROXY}:443")
        assert (code, "is closed to default/client:" in text) == (1, True), text
        site.dnsproxy("allow", f"{PROXY}:443/TCP", "-e", "client", "--save", "--config", site.config)
        assert connects(site.client, PROXY)
        assert why(site, f"{PROXY}:443")[0] == 0


@pytest.mark.parametrize(("layout", "firewall"), [(beside_the_router, {}), (in_a_pod, {"host": True})])
def test_a_firewall_that_would_not_help_is_not_advised(group, site, layout, firewall):
    start(site, layout(site), firewall, group)
    assert connects(site.client, OTHER)
    for command in "status", "doctor":
        _, text = said(site, command)
        assert "only names are blocked" in text
        assert "firewall.inside" not in text


def test_a_router_with_one_interface_speaks_of_the_traffic_through_it(site):
    for name in "all", "world":
        site.router.sysctl(f"net.ipv4.conf.{name}.send_redirects", 0)
    nat = "chain out { type nat hook postrouting priority srcnat; masquerade; }"
    site.router.run("nft", f"table ip nat {{ {nat}; }}")
    plug_in(site, site.world, PROXY)
    start(site, NEIGHBOUR, {})
    assert "set `firewall.inside`" in said(site, "doctor")[1]
    site.stop()
    start(site, NEIGHBOUR, INSIDE)
    assert not connects(site.client, OTHER)
    code, text = said(site, "status")
    assert (code, text.startswith("state ENFORCING: routed through this host")) == (0, True), text
    code, text = why(site, OTHER)
    assert (code, "is closed to default/client (if routed through this host)" in text) == (1, True), text

    site.router.sysctl("net.ipv4.ip_forward", 0)
    assert not connects(site.client, WWW)
    assert "forwarding is off on this host: sysctl -w net.ipv4.ip_forward=1" in why(site, "www.open.test")[1]


def test_a_router_whose_clients_come_through_its_own_gateway_keeps_its_state(site):
    """The routing table of a cloud leads the clients to a NAT instance in this way."""
    in_a_pod(site)
    site.world.batch(["rule add priority 9 table local", "rule delete priority 0"])
    site.world.batch(
        [
            "rule add priority 1 iif client to 198.51.100.0/22 table 7",
            f"route add default via {PROXY} table 7",
        ]
    )
    nat = "chain out { type nat hook postrouting priority srcnat; masquerade; }"
    site.router.run("nft", f"table ip nat {{ {nat}; }}")
    start(site, DISTANT, INSIDE)
    assert not connects(site.client, OTHER)
    assert (said(site, "status")[0], why(site, OTHER)[0]) == (0, 1)


def test_a_bridge_between_client_and_router_keeps_its_state(site):
    site.router.sysctl("net.ipv4.ip_forward", 0)
    site.router.sysctl("net.bridge.bridge-nf-call-iptables", 1)
    site.router.batch(["address flush dev world", "link add lan up type bridge", "link set world master lan"])
    site.router.batch([f"address add {PROXY}/24 dev lan", f"route add default via {GATEWAY}"])
    plug_in(site, site.router, GATEWAY)
    start(site, NEIGHBOUR, {"inside": ["lan"]})
    code, text = said(site, "status")
    assert (code, text.startswith("state ENFORCING: routed through")) == (0, True), text
    assert connects(site.client, OTHER), "what is only bridged passes"
    site.router.forward()
    site.client.batch([f"route replace default via {PROXY}"])
    assert not connects(site.client, OTHER)
    assert (said(site, "status")[0], why(site, OTHER)[0]) == (0, 1)
