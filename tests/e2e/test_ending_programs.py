"""Real programs lose a withdrawn name under rules that know nothing of dnsproxy, and a tunnel goes on."""

import json

import pytest
import trustme
from helpers import needs
from helpers.patience import wait_for
from helpers.router.open_flows import PLAIN, open_flows, with_rule
from helpers.router.restricted_host import pings
from helpers.router.shipped_rules import DENIED, DENIED6, KEPT

pytestmark = pytest.mark.kernel

TUNNEL_PORT, WITNESS_PORT = 51820, 5200
# The port of each program's server, with the packets that carry its data.
DATA = {8001: "sport", 8002: "dport", 5201: "sport", 5202: "sport", 4433: "sport", WITNESS_PORT: "sport"}
NGINX = """user root; daemon off; pid {0}/nginx.pid; error_log stderr; events {{}}
http {{ access_log off; root {0}; limit_rate 200k; client_max_body_size 0; client_body_temp_path {0}/bodies;
    proxy_temp_path {0}/bodies; fastcgi_temp_path {0}/bodies; uwsgi_temp_path {0}/bodies;
    scgi_temp_path {0}/bodies; server {{ listen 8001; }} server {{ listen [::]:8002; dav_methods PUT; }} }}"""


def start_servers(site):
    folder, world = site.directory, site.world
    with (folder / "large").open("w") as large:
        large.truncate(1 << 30)
    (folder / "nginx.conf").write_text(NGINX.format(folder))
    pem = folder / "server.pem"
    trustme.CA().issue_cert("denied.example.com").private_key_and_cert_chain_pem.write_to_path(pem)
    for address in KEPT, DENIED, DENIED6:
        world.run("ip", "address", "add", address, "dev", "lo")
    world.popen("nginx", "-e", "stderr", "-c", str(folder / "nginx.conf"))
    for address, port in (DENIED, 5201), (DENIED6, 5202), (KEPT, WITNESS_PORT):
        world.popen("iperf3", "--server", "--bind", address, "--port", str(port))
    world.popen("gtlsserver", "-q", "--htdocs", str(folder), DENIED, "4433", str(pem), str(pem))
    wait_for(lambda: all(f":{port} " in world.run("ss", "-Hlntu").stdout for port in DATA), "the servers")


def start_clients(machine, folder):
    machine.popen("curl", "-so", "/dev/null", f"http://{DENIED}:8001/large")
    machine.popen(
        "curl", "-s", "--limit-rate", "200k", "-T", str(folder / "large"), f"http://[{DENIED6}]:8002/up"
    )
    for address, port in (DENIED, 5201), (DENIED6, 5202), (KEPT, WITNESS_PORT):
        machine.popen("iperf3", "-c", address, "-p", str(port), "-u", "-R", "-b", "1M", "-t", "120")
    slowly = "--max-data=16K", "--max-window=16K"
    machine.popen("gtlsclient", "-q", *slowly, DENIED, "4433", "https://denied.example.com/large")


def start_tunnel(machine, world, folder):
    """Connect the machine with the withdrawn address. Only the server sends after the first ping."""
    keys = {side: machine.run("wg", "genkey").stdout for side in (machine, world)}
    for own, peer, inner in (machine, world, "10.9.0.1"), (world, machine, "10.9.0.2"):
        name = f"wg{own.pid}"  # The sockets of wireguard-go share one folder.
        own.popen("wireguard-go", "--foreground", name)
        public = own.run("wg", "pubkey", stdin=keys[peer]).stdout.strip()
        server = f"Endpoint={DENIED}:{TUNNEL_PORT}\n" if own is machine else ""
        (file := folder / f"{name}.conf").write_text(
            f"[Interface]\nPrivateKey={keys[own]}ListenPort={TUNNEL_PORT}\n"
            f"[Peer]\nPublicKey={public}\nAllowedIPs=10.9.0.0/24\n{server}"
        )
        setting = "wg", "setconf", name, str(file)
        wait_for(lambda side=own, words=setting: side.run(*words, check=False).returncode == 0, name)
        own.run("sh", "-ec", f"ip address add {inner}/24 dev {name}; ip link set {name} up")
    wait_for(lambda: pings(machine, "10.9.0.2"), "the handshake")


class Meter:
    """Counts the large packets that reach the client and the servers, behind all firewalls."""

    def __init__(self, machine, world):
        self._sides = {"sport": machine, "dport": world}

    def start(self):
        for field, side in self._sides.items():
            ports = [port for port in DATA if DATA[port] == field]
            counters = "".join(f"counter p{port} {{}}\n" for port in ports)
            rules = "".join(f"th {field} {port} meta length > 500 counter name p{port}\n" for port in ports)
            chain = f"chain c {{ type filter hook input priority 500\n{rules} }}"
            table = (
                f"table inet counts; delete table inet counts; table inet counts {{\n{counters}{chain}\n}}\n"
            )
            side.run("nft", "-f", "-", stdin=table)

    def packets(self):
        found = {}
        for side in self._sides.values():
            listed = json.loads(side.run("nft", "-j", "list counters table inet counts").stdout)["nftables"]
            found |= {int(row["counter"]["name"][1:]): row["counter"]["packets"] for row in listed[1:]}
        return found

    def busy_ports(self):
        """Return the ports that get data while the stream of the allowed name sends for a second."""
        self.start()
        wait_for(lambda: self.packets()[WITNESS_PORT] > 100, "the allowed stream")
        return {port for port, packets in self.packets().items() if packets}


@pytest.mark.parametrize("rules", PLAIN.values(), ids=list(PLAIN))
def test_programs_lose_a_withdrawn_name_and_a_tunnel_with_a_rule_of_its_own_goes_on(rules):
    needs.programs("curl", "nginx", "iperf3", "gtlsclient", "gtlsserver", "wg", "wireguard-go")
    with open_flows(with_rule(rules, f"udp dport {TUNNEL_PORT} accept")) as restricted:
        site, machine = restricted.site, restricted.client.machine
        start_servers(site)
        start_tunnel(machine, site.world, site.directory)
        start_clients(machine, site.directory)
        meter = Meter(machine, site.world)
        wait_for(lambda: meter.busy_ports() == DATA.keys(), "the data of all programs")

        restricted.client.allow_only("kept.example.com")
        wait_for(lambda: meter.busy_ports() == {WITNESS_PORT}, "the end of the withdrawn programs' data")
        assert pings(site.world, "10.9.0.1")

        restricted.client.load()  # This takes the guard away, and the UDP streams come back.
        wait_for(restricted.has_guard, "the guard")
        wait_for(lambda: meter.busy_ports() == {WITNESS_PORT}, "their second end")
        assert pings(site.world, "10.9.0.1")
