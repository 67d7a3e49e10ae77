"""Machines with DNS and networks of their own kind give the same results before and after `init`.

One Debian 13 server with Docker plays all of them, in order. Each runs the steps that `init` prints.
"""

import json
from pathlib import Path

import pytest
from system.box import Box, wait_for
from system.containers import fetch
from system.image import BUSYBOX
from system.systemd import DNSPROXY, Server

# Public addresses, since the policies of `init` permit no others. They are local to the box.
GATEWAY, DEAD, WAN = "93.184.215.53", "93.184.215.54", "93.184.215.2"
PUBLIC, OTHER = "www.example.com", "other.example.com"
SITES = {PUBLIC: "93.184.216.1", OTHER: "93.184.216.2"}
VPN, WIKI = "10.8.0.53", "wiki.corp.example"
DNSMASQ = "dnsmasq", "-kRhz", "--pid-file", "--conf-file=/dev/null", "--local-ttl=300", "--local=/#/"


class Site(Server):
    def __init__(self, box):
        super().__init__(box, ("wan", "vpn"), self._plug_in)
        box.sh("ip route add local 93.184.216.0/24 dev lo; ip address add 100.64.0.7 dev lo")
        box.write("/run/www/index.html", "ok\n")
        box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        self.network("wan", f"Address={WAN}/24", f"Gateway={GATEWAY}", f"DNS={GATEWAY}", "LLMNR=no")
        self.network("vpn", "Address=10.8.0.2/24", "LLMNR=no")
        self.offline("sh", "-c", f"rm /etc/systemd/system/dnsproxy*; ln -s {DNSPROXY} /usr/local/bin")

    def _plug_in(self):
        box = self._box
        box.sh(f"""
            ip link set wan up; ip address add {GATEWAY}/24 dev wan; ip address add {DEAD}/24 dev wan
            ip link set vpn up; ip address add {VPN}/24 dev vpn
        """)
        records = (f"--host-record={name},{address}" for name, address in SITES.items())
        box.start("dns", *DNSMASQ, f"--listen-address={GATEWAY}", *records)
        box.start("vpn-dns", *DNSMASQ, f"--listen-address={VPN}", f"--host-record={WIKI},{VPN}")

    def use_resolv_conf(self, text):
        self.sh("systemctl stop systemd-resolved; rm -rf /etc/resolv.conf /run/systemd/resolve")
        self.write("/etc/resolv.conf", text)

    def start_container(self, name, *options):
        self.sh(f"docker run --detach --stop-signal KILL --name {name} {' '.join(options)} {BUSYBOX}")

    def fetch(self, container, *hosts):
        self.write("/root/fetch", fetch(*hosts))
        return self.sh(f'docker exec {container} sh -c "$(cat /root/fetch)"').split()

    def reaches(self, *hosts):
        return [self.program("curl", "-sf", "--max-time", "20", host).returncode == 0 for host in hosts]

    def assert_host_keeps(self, *hosts):
        """The host reaches the same sites without dnsproxy, audited, and under its learned policy."""
        everything = [True] * len(hosts)
        wait_for(lambda: self.reaches(*hosts) == everything, "the sites without dnsproxy", 30)
        assert "AUDITING" in self.init("host")
        assert self.reaches(*hosts) == everything
        wait_for(lambda: f"{hosts[-1]}" in self.sh("dnsproxy learn host"), "the record")
        self.sh("dnsproxy learn host --apply; systemctl restart dnsproxy")  # which empties the caches
        assert self.reaches(*hosts, OTHER) == [*everything, False]


@pytest.fixture(scope="module")
def booted(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("machines") / "box") as box:
        machine = Site(box)
        machine.boot()
        machine.load_busybox()
        machine.sh("docker network create apps")
        yield machine


@pytest.fixture
def site(booted):
    yield booted
    print(booted.journal())
    booted.follow("install.md", "Remove the service")
    booted.sh("docker ps --all --quiet | xargs -r docker rm --force")
    booted.sh("rm -f /etc/docker/daemon.json")  # The next `init docker` would keep its servers.


def test_the_split_dns_of_a_vpn(site):
    site.sh(f"resolvectl dns vpn {VPN}; resolvectl domain vpn '~corp.example'")
    site.start_container("app", "--network apps")
    assert site.fetch("app", PUBLIC, WIKI) == ["ok", "ok"]
    site.init("docker")
    assert site.fetch("app", PUBLIC, WIKI) == ["ok", "ok"]
    site.assert_host_keeps(PUBLIC, WIKI)
    # The container's queries are now those of the host, which doctor reports.
    said = site.sh("dnsproxy doctor", code=1)
    assert "docker/app has no policy" in said
    assert "for some domains" not in said
    site.sh(f"resolvectl dns vpn {VPN} 10.8.0.54")
    assert "asks 10.8.0.54 for some domains" in site.sh("dnsproxy doctor", code=1)


def test_a_local_dnsmasq_with_names_of_its_own(site):
    site.use_resolv_conf("nameserver 127.0.1.1\n")
    options = f"-Rz -u nobody -a 127.0.1.1 -S {GATEWAY} --host-record=printer.lan,{VPN}"
    site.sh(f"systemd-run -u dnsmasq --service-type=forking dnsmasq {options}")
    site.assert_host_keeps(PUBLIC, "printer.lan")
    site.sh("systemctl stop dnsmasq")


@pytest.mark.release
def test_the_rules_of_init_sets_beside_docker(site):
    site.use_resolv_conf(f"nameserver {GATEWAY}\n")  # It stays, so the host depends on the redirect.
    site.sh("systemctl restart docker")
    site.init("docker")
    site.sh("dnsproxy init sets --now")
    site.sh(f"systemctl start dnsproxy-rules; getent hosts {PUBLIC}")
    site.sh("dnsproxy learn host --apply; systemctl restart dnsproxy")
    assert "zone set 1" in site.sh("nft list table inet allowlist")

    for network in "bridge", "apps":
        site.start_container(network, f"--network {network}", f"-l dnsproxy.allow={OTHER}:80")
        assert site.fetch(network, OTHER, PUBLIC, SITES[PUBLIC]) == ["ok", "denied", "refused"]
    assert site.reaches(PUBLIC, OTHER, SITES[OTHER]) == [True, False, False]
    assert "zone-orig=1 " in site.sh("cat /proc/net/nf_conntrack")
    assert "ERROR" not in site.sh("dnsproxy status")
    site.sh("systemctl stop dnsproxy-rules; dnsproxy init sets --undo")


def test_two_servers_and_a_swarm(site):
    site.use_resolv_conf(f"nameserver {DEAD}\nnameserver {GATEWAY}\nsearch example.com\n")
    site.sh(f"""
        systemctl restart docker   # It has chosen the file of systemd-resolved at its start.
        docker swarm init --advertise-addr {WAN} >/dev/null
        docker network create --driver overlay --attachable mesh
    """)
    networks = {"plain": "bridge", "app": "apps", "meshed": "mesh"}
    for name, network in networks.items():
        site.start_container(name, f"--network {network}")
    before = {name: site.fetch(name, PUBLIC, "www") for name in networks}
    assert before["plain"] == ["ok", "ok"]
    assert before["meshed"][0] == "ok"

    site.init("docker")
    assert json.loads(site.sh("cat /etc/docker/daemon.json")) == {"dns": [DEAD, GATEWAY]}
    assert {name: site.fetch(name, PUBLIC, "www") for name in networks} == before

    # A virtual address and the routing mesh would need a kernel with IPVS.
    network = "--network mesh --endpoint-mode dnsrr --publish mode=host,published=8080,target=80"
    service = f"--name task {network} --no-resolve-image --stop-signal KILL {BUSYBOX} httpd -f -h /www"
    site.sh(f"docker service create --quiet {service}")
    assert site.fetch("$(docker ps --quiet --filter is-task=true)", PUBLIC) == ["ok"]
    assert site.fetch("meshed", "task") == ["ok"]
    assert site._box.sh(f"curl -s --max-time 20 {WAN}:8080") == "ok\n"
    site.sh("dnsproxy status; docker service rm task")

    site.start_container("job", "--network mesh", f"-l dnsproxy.allow={PUBLIC}:80")
    assert site.fetch("job", PUBLIC, OTHER, SITES[OTHER]) == ["ok", "denied", "refused"]
    assert "not restricted in the network mesh" in site.sh("dnsproxy status", code=1)


def test_tailscale_without_systemd_resolved(site):
    site.write("/etc/resolv.pre-tailscale-backup.conf", f"nameserver {GATEWAY}\n")
    site.use_resolv_conf("nameserver 100.100.100.100\nsearch tail1234.ts.net\n")
    site.write("/opt/magic_dns.py", Path(__file__).with_name("magic_dns.py").read_text())
    site.sh("""
        ip netns add tailnet; ip link add tailscale0 up type veth peer tun netns tailnet
        ip address add 100.100.100.1/24 dev tailscale0
        ip -n tailnet address add 100.100.100.100/24 dev tun; ip -n tailnet link set tun up
        iptables -I INPUT ! -i tailscale0 -s 100.64.0.0/10 -j DROP
        iptables -I INPUT -i lo -s 100.100.100.1 -j ACCEPT
        iptables -I INPUT -s 100.64.0.7 -j ACCEPT  # The stand-in has no tunnel to the NAS.
        systemd-run -u tailscaled /opt/dnsproxy/bin/python /opt/magic_dns.py
    """)
    site.assert_host_keeps(PUBLIC, "nas")


def test_only_init_docker_wakes_the_engine_and_finds_a_bridge_that_it_shares(site):
    site.sh("""
        ip link add shared up type bridge; ip tuntap add guest mode tap; ip link set guest master shared
        docker network create --opt com.docker.network.bridge.name=shared shared
    """)
    # docker.socket still listens, so any request to the engine would start it.
    site.sh("systemctl stop docker.service; systemctl is-active docker.socket")
    for use in "dyndns --fqdn home.example.de", "host":
        site.sh(f"dnsproxy init {use} --root /root/preview")
    assert not site.succeeds("systemctl", "is-active", "docker.service")

    line = site.sh("dnsproxy init docker", code=2).splitlines()[-1]
    assert not site.succeeds("test", "-e", "/etc/dnsproxy")
    site.write("/etc/dnsproxy/policies.d/others.yaml", line.replace("NETWORK", "192.168.5.0/24"))
    site.sh("dnsproxy init docker; dnsproxy check")
