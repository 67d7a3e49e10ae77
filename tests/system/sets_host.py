"""The machine on which the tests follow the pages on sets: with the package, real systemd, and DHCP."""

import re
import sys
from pathlib import Path

import trustme
from helpers.guides.sets_guide import block, page_with
from system import packages
from system.box import wait_for
from system.containers import fetch
from system.image import BUSYBOX
from system.systemd import ROOT, Machine, Server

# Public addresses, since the guide permits no others. They are local to the box, which has no way out.
GATEWAY, WAN, NEXT_WAN, ROUTER = "93.184.215.53", "93.184.215.2", "93.184.215.3", "10.1.0.1"
NAMES = [f"{name}.example.com" for name in ("updates", "a.cdn", "usual", "later", "other", "video", "home")]
LISTED, MATCHED, USUAL, LATER, OTHER, VIDEO, HOME = NAMES
SITES = {name: f"93.184.216.{number}" for number, name in enumerate(NAMES, 1)}
DYNDNS = dict.fromkeys(("dyndns.strato.com", "api4.ipify.org", "checkip.amazonaws.com"), "93.184.216.99")
POLICIES = "/etc/dnsproxy/policies.d"
RESOLVER_FILES = "readlink /etc/resolv.conf || true; grep '^[ns]' /etc/resolv.conf; grep . /etc/nftables.conf"
DHCP_CLIENTS = {
    "NetworkManager": None,
    "dhclient": "dhclient -d wan",
    "dhcpcd": "dhcpcd --nobackground --ipv4only --noarp wan",
}
CLONE = "/opt/clone"  # a copy of the repository, for the steps that run the daemon in the foreground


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
        self.prepare()
        self.boot()
        self.install()
        wait_for(lambda: self.reaches(OTHER) == [True], "the network")

    def prepare(self):
        """Change the machine before its first boot."""

    def install(self):
        self._box.sh(f"cp {packages.deb()} {ROOT}/root/dnsproxy.deb")
        self.sh("dpkg --force-unsafe-io --install /root/dnsproxy.deb")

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
        return self.follow(page_with(heading).name, heading, **placeholders)

    def start(self):
        """Start with the ready-made rules, point the machine at the proxy, and do the usual work."""
        before = self.sh(RESOLVER_FILES)
        said = self.step("Start with a file of rules")
        assert "warning" not in said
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


class DockerHost(Host, Server):
    """The same machine with Docker and Podman. All sites have a web server."""

    def prepare(self):
        self._box.write("/run/www/index.html", "ok\n")
        self._box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")

    def container_fetches(self, options, *hosts, engine="docker"):
        """Run a container with some options, and return a word for each host, as `fetch` does."""
        self.write("/root/fetch", fetch(*hosts))
        return self.sh(f'{engine} run {options} {BUSYBOX} sh -c "$(cat /root/fetch)"').split()


def connect_to(target):
    return "timeout", "20", "bash", "-c", f": </dev/tcp/{target}/7"


def commands_after(heading, output):
    return re.search(f"{heading}.*:\n((  .*\n)+)", output)[1]


def follow(host, commands, **options):
    return host.sh(f"cd {CLONE}\n{commands}", **options)


def start_daemon(host, commands):
    *preparation, daemon = commands.splitlines()
    follow(host, "\n".join(preparation))
    host.start("daemon", "sh", "-c", f"cd {CLONE}; SSL_CERT_FILE=/run/ca.pem exec {daemon}")
    wait_for(lambda: "] ready" in host.log("daemon"), "the daemon")
