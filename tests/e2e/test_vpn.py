"""A host keeps its DNS beside VPNs that drop packets which claim to come from inside their tunnel."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from itertools import product

import pytest
from helpers import needs
from helpers.patience import wait_for
from helpers.router.unit_site import ADDRESS, SERVER, look_up, unit_site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]


@contextmanager
def wg_quick(place):
    """Make a tunnel the default route, and yield servers inside it. The proxy answers in their place."""
    needs.programs("wg", "wg-quick", "wireguard-go")
    router = place.router
    own_key, peer_key = (router.run("wg", "genkey").stdout for _ in range(2))
    file = place.directory / f"wg{router.pid}.conf"  # The sockets of wireguard-go share one folder.
    file.write_text(
        f"[Interface]\nPrivateKey={own_key}Address=10.9.0.2/24,fd00:9::2/64\n"
        f"[Peer]\nPublicKey={peer_key}Endpoint={SERVER}:51820\nAllowedIPs=0.0.0.0/0,::/0\n"
    )
    log = place.directory / "wg-quick.log"
    starting = router.popen("wg-quick", "up", str(file), log=log)
    wait_for(lambda: starting.poll() is not None, "wg-quick")
    assert starting.returncode == 0, log.read_text()
    try:
        yield "10.9.0.1", "fd00:9::1"
    finally:
        router.run("wg-quick", "down", str(file))


@contextmanager
def tailscale(place):
    """Stand in for tailscaled with its input rules, which drop nothing of IPv6."""
    needs.programs("iptables")
    setup = """
        ip link add tailscale0 up type veth peer tailnet; ip link set tailnet up
        ip address add 100.64.0.2/10 dev tailscale0
        iptables -A INPUT -i lo -s 100.64.0.2 -j ACCEPT
        iptables -A INPUT ! -i tailscale0 -s 100.64.0.0/10 -j DROP
    """
    place.router.run("sh", "-ec", setup)
    yield ("100.100.100.100",)


@pytest.mark.parametrize("host", [True, False], ids=["whole host", "units"])
@pytest.mark.parametrize("vpn", [wg_quick, tailscale])
def test_replies_pass_the_rules_of_a_vpn(tmp_path, vpn, host):
    with unit_site(tmp_path, host=host) as place, vpn(place) as servers:
        programs = {"web": place.web, "alice": place.alice}
        if host:
            programs["host"] = place.router
        for (owner, program), server, tcp in product(programs.items(), servers, (False, True)):
            # The client accepts a reply only from the server that it has asked.
            assert look_up(program, f"{owner}.test", server, tcp=tcp, timeout=10) == ADDRESS[owner][4]
            assert look_up(program, "nobody.test", server, tcp=tcp, timeout=10) == "NXDOMAIN"


def test_doctor_fails_when_the_replies_to_programs_are_dropped(tmp_path):
    def finding():
        command = sys.executable, "-m", "dnsproxy", "doctor", "--config", str(place.config)
        output = place.router.run(*command, check=False, timeout=120).stdout
        (line,) = (line for line in output.splitlines() if "this host's programs" in line)
        return line.lower().split()

    with unit_site(tmp_path, host=True) as place:
        assert "ok" in finding()
        chain = "chain input { type filter hook input priority 0; iif lo udp sport 53 drop; }"
        place.router.run("nft", f"table inet theirs {{ {chain}; }}")
        assert "fail" in finding()
