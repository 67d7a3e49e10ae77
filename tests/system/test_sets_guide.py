"""docs/sets.md, command for command: with the package, under real systemd, in a network with DHCP."""

import re
import sys
from pathlib import Path

import pytest
import trustme
from sets_guide import ADMIT, RESTRICT, VPN, block, blocks
from system import packages
from system.box import wait_for
from system.systemd import ROOT, TREE, Machine

# Public addresses, since the guide permits no others. They are local to the box, which has no way out.
GATEWAY, WAN, NEXT_WAN, ROUTER = "93.184.215.53", "93.184.215.2", "93.184.215.3", "10.1.0.1"
NAMES = [f"{name}.example.com" for name in ("updates", "a.cdn", "usual", "later", "other", "video", "home")]
LISTED, MATCHED, USUAL, LATER, OTHER, VIDEO, HOME = NAMES
SITES = {name: f"93.184.216.{number}" for number, name in enumerate(NAMES, 1)}
DYNDNS = dict.fromkeys(("dyndns.strato.com", "api4.ipify.org", "checkip.amazonaws.com"), "93.184.216.99")
NATIVE, CILIUM = blocks(RESTRICT, "yaml")
POLICIES = "/etc/dnsproxy/policies.d"
RESOLVER_FILES = "readlink /etc/resolv.conf || true; grep '^[ns]' /etc/resolv.conf; grep . /etc/nftables.conf"
# Like an SSH session, this connection is older than the rules, and this side speaks first after them.
SESSION = (
    f"exec 3<>/dev/tcp/{SITES[OTHER]}/7; systemctl enable --now dnsproxy-rules; echo hi >&3; read -t 20 <&3"
)
DHCP_CLIENTS = {
    "NetworkManager": None,
    "dhclient": "dhclient -d wan",
    "dhcpcd": "dhcpcd --nobackground --ipv4only --noarp wan",
}


class Host(Machine):
    """Debian with systemd-resolved, or with a DHCP client that writes a plain resolv.conf."""

    def __init__(self, box, dhcp_client=None):
        if dhcp_client:
            self.more_packages = "network-manager", "isc-dhcp-client", "dhcpcd-base"
        super().__init__(box, ("wan", "lan"), self._plug_in, installed=False)
        self._start_internet()
        self.network("wan", "DHCP=ipv4", "LLMNR=no", "[DHCPv4]", "UseDomains=yes")
        self.network("lan", f"Address={ROUTER}/24", "IPForward=ipv4", "LLMNR=no")
        if dhcp_client:
            self._replace_networkd(dhcp_client)
        box.sh(f"cp {packages.deb()} {ROOT}/root/dnsproxy.deb")
        self.boot()
        self.sh("dpkg --force-unsafe-io --install /root/dnsproxy.deb")
        wait_for(lambda: self.reaches(OTHER) == [True], "the network")

    def _start_internet(self):
        box, authority = self._box, trustme.CA()
        box.sh("ip route add local 93.184.216.0/24 dev lo; ip netns add tv")
        box.write("/etc/netns/tv/resolv.conf", f"nameserver {GATEWAY}\n")
        box.start("echo", "busybox", "nc", "-ll", "-p", "7", "-e", "cat")
        records = (f"--host-record={name},{address}" for name, address in (SITES | DYNDNS).items())
        dhcp = f"--dhcp-range={WAN},{WAN}", "--domain=example.com", "--leasefile-ro", "--no-ping"
        options = "-kRh", "--pid-file", "--conf-file=/dev/null", "--local-ttl=300", "--local=/#/"
        box.start("dns", "dnsmasq", *options, *dhcp, *records)
        certificate = authority.issue_cert(*DYNDNS).private_key_and_cert_chain_pem
        box.write("/run/provider.pem", certificate.bytes().decode())
        box.start("provider", sys.executable, Path(__file__).with_name("provider.py"), "/run/provider.pem")
        self.write("/etc/ssl/certs/ca-certificates.crt", authority.cert_pem.bytes().decode())
        self.offline("ln", "-sf", "/etc/ssl/certs/ca-certificates.crt", "/usr/lib/ssl/cert.pem")

    def _replace_networkd(self, client):
        self.offline("systemctl", "mask", "systemd-networkd", "systemd-resolved")
        self.offline("sh", "-c", "rm /etc/resolv.conf /usr/sbin/resolvconf; touch /etc/resolv.conf")
        if command := DHCP_CLIENTS[client]:
            unit = f"[Unit]\nAfter=network-pre.target\n[Service]\nExecStart={command}\n"
            self.write("/etc/systemd/system/dhcp.service", unit)
            self.offline("systemctl", "add-wants", "multi-user.target", "dhcp.service")
            self.offline("systemctl", "mask", "NetworkManager")
        else:
            settings = "[keyfile]\nunmanaged-devices=interface-name:lan\n"
            self.write("/etc/NetworkManager/conf.d/lan.conf", settings)
            profile = "/etc/NetworkManager/system-connections/wan.nmconnection"
            self.write(profile, "[connection]\nid=wan\ntype=ethernet\ninterface-name=wan\n")
            self.offline("chmod", "600", profile)

    def _plug_in(self):
        self._box.sh(f"""
            ip address add {GATEWAY}/24 dev wan; ip link set wan up; ip route add 10.1.0.0/24 via {WAN}
            ip link set lan netns tv; ip -n tv link set lan up
            ip -n tv address add 10.1.0.20/24 dev lan; ip -n tv route add default via {ROUTER}
        """)

    def boot(self):
        super().boot()
        wait_for(lambda: GATEWAY in self.run("ip", "route", "show", "default").stdout, "a lease", 60)

    def reaches(self, *targets):
        return [self.program(*connect_to(target)).returncode == 0 for target in targets]

    def tv_reaches(self, *targets):
        return [self._box.succeeds("ip", "netns", "exec", "tv", *connect_to(target)) for target in targets]

    def assert_restricted(self, *allowed):
        assert self.reaches(*allowed, OTHER, SITES[OTHER]) == [True] * len(allowed) + [False, False]

    def step(self, heading, **placeholders):
        return self.follow("sets.md", heading, **placeholders)

    def start(self):
        """Take steps 1 and 2, and do the usual work."""
        before = self.sh(RESOLVER_FILES)
        said = self.step("1. Start")
        assert self.sh(RESOLVER_FILES) == before
        self.sh(commands_after("Then point this machine at the proxy", said))
        assert self.reaches("usual", SITES[OTHER]) == [True, True], "the search domain stays"
        return said

    def save_policy(self, name, text):
        self.write(f"{POLICIES}/{name}.yaml", text)
        self.sh("dnsproxy reload")

    def add_recipe(self, recipe, name):
        self.write("/etc/nftables.conf", self.sh("cat /etc/nftables.conf") + block(recipe, "nft"))
        self.write(f"{POLICIES}/{name}.yaml", block(recipe, "yaml"))
        self.step("Add a recipe")

    def undo(self):
        self.sh(commands_after("try again", self.sh("dnsproxy init sets --undo", code=2)))
        self.step("Undo it")
        assert self.reaches(LISTED, OTHER, SITES[OTHER]) == [True] * 3
        assert "allowlist" not in self.sh("nft list tables; dnsproxy status")


def connect_to(target):
    return "timeout", "20", "bash", "-c", f": </dev/tcp/{target}/7"


def commands_after(heading, output):
    return re.search(f"{heading}.*:\n((  .*\n)+)", output)[1]


def test_the_guide_from_the_package_to_its_removal(box):
    host = Host(box)
    before = host.sh(RESOLVER_FILES)
    later = commands_after("Later", host.start())
    for command in later.splitlines():
        assert command.partition("   #")[0].strip() + "\n" in "".join(blocks(RESTRICT, "sh"))
    assert "firewall." not in host.sh("dnsproxy doctor")
    # Otherwise the second update would wait for five minutes.
    host.sh(f"cd /usr/lib/{packages.NAME}/site/dnsproxy/dyndns; echo 'SPACING = 1.0' >>plan.py; rm -rf __py*")
    host.step("3. Add a DynDNS record", editor="echo secret >")
    wait_for(lambda: f"myip={WAN}" in box.log("provider"), "the first update", 60)
    host.step("4. List the names")
    host.save_policy("names", NATIVE)
    host.step("5. Load your rules", **{"systemctl enable --now dnsproxy-rules": SESSION})
    host.assert_restricted(LISTED, MATCHED, USUAL)
    host.assert_ends_well("sets.md")
    readme = (TREE / "README.md").read_text()
    assert NATIVE in readme
    assert host.sh(f"getent hosts {LISTED}") in readme
    assert re.search("elements = { (.*) }", readme)[1] in host.sh("nft list set inet allowlist allowed4")

    host.sh(f"ip address add {NEXT_WAN}/24 dev wan; ip route add default via {GATEWAY} src {NEXT_WAN}")
    wait_for(lambda: f"myip={NEXT_WAN}" in box.log("provider"), "the update under the rules", 90)

    for policy, name in (NATIVE, LATER), (CILIUM, VIDEO):
        host.save_policy("names", policy)
        assert host.reaches(name) == [False]
        host.sh(re.search("for good: (.*)", host.sh(f"dnsproxy why {name}", code=1))[1])
        host.assert_restricted(LISTED, MATCHED, name)
        host.sh("systemctl reload dnsproxy-rules")
        host.assert_restricted(SITES[LISTED])
        host.sh("nft -f /etc/nftables.conf")
        wait_for(lambda: host.reaches(SITES[LISTED]) == [True], "the refill")
        host.reboot()
        assert host.show("ActiveState", "dnsproxy-wait") == "active", "the network has waited for DNS"
        host.assert_restricted(LISTED, MATCHED, USUAL, name)
        host.sh("systemctl enable nftables")  # The second boot has `flush ruleset`.

    host.sh("systemctl stop dnsproxy-rules")
    assert host.reaches(SITES[OTHER], OTHER, LISTED) == [True, False, True]
    host.sh("systemctl start dnsproxy-rules")
    host.sh(f"resolvectl query {LISTED}")  # Now systemd-resolved has read the plain resolv.conf.
    way_out = commands_after("try again", host.sh("dnsproxy uninstall --yes", code=2))
    host.assert_restricted(LISTED)
    assert way_out in host.sh("dnsproxy firewall off --all; dnsproxy firewall on")
    host.undo()
    assert "127.0.0.1" not in host.sh("resolvectl dns")
    assert "home.example.de" in host.sh("dnsproxy domains list")
    host.sh("dnsproxy uninstall --yes")
    assert host.sh(RESOLVER_FILES) == before
    assert host.sh("find /etc -name '*dnsproxy*' -not -path '*apparmor*'") == "/etc/dnsproxy-rules.nft\n"
    follow_the_dyndns_guide(host)


def follow_the_dyndns_guide(host):
    """This machine has a provider, so it serves for that guide too."""
    host.write("/root/password", "secret\n")
    tried = host.follow("dyndns.md", "In three minutes", FILE="/root/password && echo exit 0 || echo exit $?")
    assert re.findall(r"exit \d|warning|error", tried) == ["exit 1", "exit 0"]
    steps = host.sh("dnsproxy init dyndns --fqdn www.example.de")
    host.take_steps(steps.replace("editor", "echo secret >"))
    wait_for(lambda: WAN in host.sh("dnsproxy domains list"), "the update", 60)
    host.assert_ends_well("dyndns.md", unit="dnsproxy-dyndns")


@pytest.mark.release
@pytest.mark.parametrize("client", DHCP_CLIENTS)
def test_a_dhcp_client_leaves_resolv_conf_alone_until_the_undo(box, client):
    host = Host(box, client)
    host.start()
    host.step("4. List the names")
    host.step("5. Load your rules")
    host.reboot()
    host.assert_restricted(USUAL)
    assert host.sh("grep ^nameserver /etc/resolv.conf") == "nameserver 127.0.0.1\n"
    host.undo()
    host.write("/etc/resolv.conf", "")
    host.reboot()
    wait_for(lambda: host.reaches(OTHER) == [True] and GATEWAY in host.sh("cat /etc/resolv.conf"), "the file")


@pytest.mark.release
def test_encrypted_and_split_dns_and_a_taken_port_stop_it(box):
    host = Host(box)
    assert "tls://" in host.sh("resolvectl dnsovertls wan yes; dnsproxy init sets", code=2)
    host.sh("resolvectl dnsovertls wan no; resolvectl dns lan 10.1.0.20; resolvectl domain lan '~corp'")
    assert "split DNS" in host.sh("dnsproxy init sets", code=2)
    host.sh("systemd-run --service-type=forking dnsmasq -Rz -u nobody -a 127.0.0.1")
    assert "dnsmasq has port 53" in host.sh("dnsproxy init sets", code=2)
    assert not host.succeeds("test", "-e", "/etc/dnsproxy")


@pytest.mark.release
@pytest.mark.parametrize("order", ["sets recipes router", "router recipes sets", "router recipes host"])
def test_the_recipes_beside_other_uses(box, order):
    host = Host(box)
    for use in order.split():
        if use == "recipes":
            host.add_recipe(VPN, "vpn")
            host.add_recipe(ADMIT, "admit")
        elif use == "router":
            host.sh("dnsproxy init router --now")
        elif use == "sets":
            host.start()
            host.step("4. List the names")
            host.step("5. Load your rules")
        else:
            host.sh("dnsproxy init host --now")
            assert host.reaches(USUAL) == [True]
            wait_for(lambda: f"{USUAL}:7" in host.sh("dnsproxy learn host"), "the record")
            host.sh("dnsproxy learn host --apply")
    host.reboot()
    host.assert_restricted(USUAL)
    assert host.tv_reaches(VIDEO, OTHER, SITES[LATER]) == [True] * 3
    wait_for(lambda: SITES[HOME] in host.sh("nft list table inet admit"), "the followed name")
    for table, name in ("vpn", VIDEO), ("admit", HOME):
        assert re.findall(r"93\.184[\d.]+", host.sh(f"nft list table inet {table}")) == [SITES[name]]
        assert host.reaches(SITES[name]) == [False]
