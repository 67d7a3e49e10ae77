"""A restricted unit on a host whose default route is a tunnel, with the routing rules of wg-quick."""

from __future__ import annotations

import re

import pytest
from helpers import needs
from helpers.patience import wait_for
from helpers.router.firewall_world import ask
from helpers.router.unit_site import ADDRESS, WEB_UNIT, change, command, look_up, udp_socket, unit_site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

PORT = 51_820
NEAR, FAR = "192.0.2.1", "192.0.2.53"
INNER = {NEAR: "10.9.0.1", FAR: "10.9.0.2"}


def vxlan(place):
    """As with the kernel's WireGuard, an outer packet keeps the socket of the inner one."""
    needs.command(
        "create a VXLAN link",
        "unshare",
        "--net",
        *["ip", "link", "add", "type", "vxlan", "id", "1", "dstport", "1"],
    )
    # This side opens the flow, as a VPN's client does. If the peer did, our packets would pass as replies.
    with udp_socket(place.router) as first:
        first.bind((NEAR, PORT))
        first.sendto(b"", (FAR, PORT))
    for namespace, peer in (place.router, FAR), (place.world, NEAR):
        ports = f"dstport {PORT} srcport {PORT} {PORT + 1}"  # Few flows carry all traffic.
        namespace.batch([f"link add tunnel type vxlan id 1 remote {peer} {ports}"])
    return "tunnel", "tunnel"


def wireguard(place):
    """Use the kernel's WireGuard if it has one, as wg-quick does."""
    needs.programs("wg", "wireguard-go")
    namespaces = {NEAR: place.router, FAR: place.world}
    keys = {address: place.router.run("wg", "genkey").stdout for address in namespaces}
    names = []
    for own, peer in (NEAR, FAR), (FAR, NEAR):
        namespace = namespaces[own]
        name = f"wg{namespace.pid}"  # The sockets of wireguard-go share one folder.
        if namespace.run("ip", "link", "add", name, "type", "wireguard", check=False).returncode:
            namespace.popen("wireguard-go", "--foreground", name)
        public = namespace.run("wg", "pubkey", stdin=keys[peer]).stdout.strip()
        settings = (
            f"[Interface]\nPrivateKey={keys[own]}ListenPort={PORT}\nFwMark={PORT}\n"
            f"[Peer]\nPublicKey={public}\nEndpoint={peer}:{PORT}\nAllowedIPs=0.0.0.0/0\n"
        )
        file = place.directory / f"{name}.conf"
        file.write_text(settings)
        setting = namespace, "wg", "setconf", name, str(file)
        wait_for(lambda words=setting: words[0].run(*words[1:], check=False).returncode == 0, name)
        names.append(name)
    return names


@pytest.fixture(params=[vxlan, wireguard])
def place(request, tmp_path):
    with unit_site(tmp_path) as made:
        near, far = request.param(made)
        for namespace, name, address in (made.router, near, INNER[NEAR]), (made.world, far, INNER[FAR]):
            namespace.batch([f"address add {address}/24 dev {name}", f"link set {name} up"])
        made.router.batch(
            [
                "route delete 198.51.100.0/22",
                f"route add default via {INNER[FAR]} table {PORT}",
                f"rule add not fwmark {PORT} table {PORT}",
                "rule add table main suppress_prefixlength 0",
            ]
        )
        for _ in range(20):  # so that the other programs use each outer flow
            assert ask(made.router, ADDRESS["nobody"][4], port=443) == "world"
        yield made


def outcome(program, address, kind):
    """Return what a packet gets. One whose outer packet is refused just gets lost."""
    try:
        return ask(program, address, kind, 443)
    except TimeoutError:
        return "lost"


@pytest.mark.parametrize("first", ["udp", "tcp"])
def test_an_allowed_name_works_and_a_forbidden_one_does_not(place, first):
    address = look_up(place.web, "web.test")
    if outcome(place.web, address, first) != "world":
        revoked = place.router.run("conntrack", "-L", "--mark", "0x20000000/0x20000000").stdout
        assert f"dport={PORT} " not in revoked, "the other programs share that flow"
        explained = command(place, "why", WEB_UNIT, check=False).stdout
        (entry,) = re.findall(r'(?m)^\s*- "?([^"\s]+)', explained)
        assert entry == f"{FAR}:{PORT}/UDP", explained
        assert ask(place.router, ADDRESS["nobody"][4], port=443) == "world", "the others keep the tunnel"
        change(place, web={"allow": ["web.test:443", entry]})
    for kind in "tcp", "udp":
        assert ask(place.web, address, kind, 443) == "world"
        assert ask(place.web, ADDRESS["nobody"][4], kind, 443) == "refused"
    assert look_up(place.web, "nobody.test") == "NXDOMAIN"
    assert ask(place.router, ADDRESS["nobody"][4], port=443) == "world"
