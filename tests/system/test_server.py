"""Several uses on one Debian 13 server with ufw, systemd-resolved and Docker, set up by `init` alone.

The tests are the life of one machine, in order. Each runs the steps that `init` prints, word for word.
"""

import json
import re
import sys
from pathlib import Path

import pytest
import trustme
from system.box import Box, wait_for
from system.containers import fetch
from system.image import BUSYBOX
from system.systemd import Server

# Public addresses, since the policies of `init` permit no others. They are local to the box, which has no
# way out. So are the provider and the address services that a record has by default.
SERVER, WAN, ROUTER = "93.184.215.53", "93.184.215.2", "192.168.1.1"
OF_TV, OF_HOST, OF_JOB = "video.example.com", "update.example.com", "git.example.com"
SITES = {OF_TV: "93.184.216.1", OF_HOST: "93.184.216.2", OF_JOB: "93.184.216.3"}
DYNDNS = dict.fromkeys(("dyndns.strato.com", "api4.ipify.org", "checkip.amazonaws.com"), "93.184.216.9")
DAEMON_JSON = {"log-driver": "local", "log-opts": {"max-size": "1m"}}


class Site(Server):
    """A server with a television on its bridge, before dnsproxy comes."""

    def __init__(self, box):
        super().__init__(box, ("wan", "lan"), self._plug_in, installed=False)
        box.sh("ip route add local 93.184.216.0/24 dev lo; ip netns add tv")
        box.write("/etc/netns/tv/resolv.conf", f"nameserver {ROUTER}\noptions timeout:5 attempts:1\n")
        self._start_internet()
        self.write("/etc/systemd/network/br0.netdev", "[NetDev]\nName=br0\nKind=bridge\n")
        self.network(
            "wan", f"Address={WAN}/24", f"Gateway={SERVER}", f"DNS={SERVER}", "LinkLocalAddressing=no"
        )
        self.network("lan", "Bridge=br0")
        self.network("br0", f"Address={ROUTER}/24", "IPMasquerade=ipv4", "LinkLocalAddressing=no")
        self.write("/etc/docker/daemon.json", json.dumps(DAEMON_JSON))
        # The user types the password into the editor that the steps open.
        self.write("/usr/local/bin/editor", '#!/bin/sh\necho sesame >"$1"\n')
        self.offline("chmod", "+x", "/usr/local/bin/editor")

    def _start_internet(self):
        box, authority = self._box, trustme.CA()
        box.write("/run/www/index.html", "ok\n")
        box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        records = (f"--host-record={name},{address}" for name, address in (SITES | DYNDNS).items())
        options = ("-kRh", "--pid-file", "--conf-file=/dev/null", "--local-ttl=300", "--local=/#/")
        box.start("dns", "dnsmasq", *options, *records)
        certificate = authority.issue_cert(*DYNDNS).private_key_and_cert_chain_pem
        box.write("/run/provider.pem", certificate.bytes().decode())
        box.start("provider", sys.executable, Path(__file__).with_name("provider.py"), "/run/provider.pem")
        self.write("/usr/local/share/ca-certificates/test.crt", authority.cert_pem.bytes().decode())

    def _plug_in(self):
        self._box.sh(f"""
            ip link set wan up; ip address add {SERVER}/24 dev wan
            ip link set lan address 02:00:00:00:00:20 netns tv; ip -n tv link set lan up
            ip -n tv address add 192.168.1.20/24 dev lan; ip -n tv route add default via {ROUTER}
        """)

    def boot(self):
        super().boot()
        self.run("/lib/systemd/systemd-networkd-wait-online")

    def fetch(self, client, *hosts):
        """Return a word for each web server: ok, refused, denied (its name), or silent."""
        script = fetch(*hosts)
        if client == "tv":
            busybox = script.replace("wget", "busybox wget")
            return self._box.run("ip", "netns", "exec", "tv", "sh", "-c", busybox).stdout.split()
        if client == "host":
            words = {0: "ok", 6: "denied", 7: "refused"}
            codes = (self.program("curl", "-sf", "--max-time", "30", host).returncode for host in hosts)
            return [words.get(code, "silent") for code in codes]
        engine, container = client.split("/")
        self.write("/root/fetch", script)
        return self.sh(f'{engine} exec {container} sh -c "$(cat /root/fetch)"').split()

    def assert_restricted(self, client, own, other):
        assert self.fetch(client, own, other, SITES[other]) == ["ok", "denied", "refused"], client

    def learn(self, client, name):
        assert self.fetch(client, name) == ["ok"]
        wait_for(lambda: f"{name}:80" in self.sh(f"dnsproxy learn {client}"), "the record of the connection")
        self.sh(f"dnsproxy learn {client} --apply")

    def await_update(self, fqdn):
        update = f"update {fqdn}:sesame /nic/update?hostname={fqdn}&myip={WAN}"
        wait_for(lambda: update in self._box.log("provider"), f"the update of {fqdn}", 60)

    def start_container(self, engine, name, *options):
        # With this variable, Podman leaves its monitor in the caller's unit, which ends with the command.
        run = f"env -u INVOCATION_ID {engine} run --detach --stop-signal KILL"
        self.sh(f"{run} --name {name} {' '.join(options)} {BUSYBOX}")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("server") / "box") as box:
        machine = Site(box)
        machine.boot()
        machine.load_busybox()
        machine.sh("""
            update-ca-certificates
            ufw --force enable
            docker network create apps
        """)
        machine.follow("install.md", "Install with pip", SOURCE="/root/dnsproxy-*.whl")
        yield machine


def assert_all_are_restricted(site):
    site.assert_restricted("tv", OF_TV, OF_HOST)
    site.assert_restricted("host", OF_HOST, OF_JOB)
    site.assert_restricted("docker/job", OF_JOB, OF_TV)
    assert site.fetch("docker/free", *SITES) == ["ok"] * 3, "a container without a label notices nothing"
    site.wait_until_all_is_well()
    assert "another table" not in site.sh("dnsproxy check; dnsproxy status; dnsproxy doctor")


def test_all_four_uses_work_in_one_daemon(site):
    site.init("dyndns --fqdn home.example.com")
    site.await_update("home.example.com")
    for use in "router", "host", "docker":
        site.init(use)
    for use in "router", "host", "docker":
        said = site.sh(f"dnsproxy init {use}")
        assert not re.search(r"(?m)^(wrote|changed|  ufw|.*restart docker)", said), "nothing is left to do"
    assert site.show("LoadState", "dnsproxy-dyndns") == "not-found"
    assert json.loads(site.sh("cat /etc/docker/daemon.json")) == DAEMON_JSON | {"dns": [SERVER]}

    site.follow("router.md", "2. Watch the device")
    site.learn("tv", OF_TV)
    site.learn("host", OF_HOST)
    site.start_container("docker", "job", "--restart always --network apps", f"-l dnsproxy.allow={OF_JOB}:80")
    site.start_container("docker", "free", "--restart always --network apps")
    assert_all_are_restricted(site)

    site.init("dyndns --fqdn second.example.com")
    site.await_update("second.example.com")
    assert_all_are_restricted(site)


def test_the_command_for_a_network_of_docker_holds_when_it_is_made_anew(site):
    def first_request():
        options = f"--rm --network project -l dnsproxy.allow={OF_JOB}:80"
        return site.sh(f"""
            docker network create project >/dev/null
            docker run {options} {BUSYBOX} sh -c 'timeout 3 wget -qO- {OF_JOB}; :' 2>/dev/null
        """).split()

    site.sh("ufw delete allow in on br-+ to any port 53")
    assert first_request() == []
    advice = wait_for(lambda: re.search(r"run: (ufw .*)", site.sh("dnsproxy status || true")), "advice", 30)
    site.sh(f"{advice[1]}; docker network rm project")
    assert first_request() == ["ok"]
    site.sh("docker network rm project")


def test_they_work_after_a_reboot_too(site):
    site.halt()
    # An unchanged record sends nothing, so a new one waits for the boot.
    record = site.offline("cat", "/etc/dnsproxy/policies.d/domain.yaml").stdout
    site.write("/etc/dnsproxy/policies.d/third.yaml", record.replace("home", "third"))
    site.boot()
    assert_all_are_restricted(site)
    site.await_update("third.example.com")


def test_the_dashboard_saves_a_device_and_a_rule_under_the_unit(site):
    def call(method, target):
        curl = f"curl -sS --fail-with-body --unix-socket /run/dnsproxy/admin.sock -X {method}"
        return json.loads(site.sh(f"{curl} 'http://dnsproxy/v1/{target}'"))

    # The television is a new device again. Its former files come back at the end.
    site.write("/var/lib/misc/dnsmasq.leases", "0 02:00:00:00:00:20 192.168.1.20 living-room *\n")
    site.sh("""
        chmod a+rx /var/lib/misc; chmod a+r /var/lib/misc/dnsmasq.leases
        mkdir /root/aside; mv /etc/dnsproxy/policies.d/*tv.yaml /root/aside; dnsproxy reload
    """)
    assert site.fetch("tv", OF_TV) == ["ok"]
    assert [client["hostname"] for client in call("GET", "clients")] == ["living-room"]
    assert call("GET", "clients/draft?address=192.168.1.20&name=screen")["writable"]
    call("POST", "clients/draft?address=192.168.1.20&name=screen")
    assert site.fetch("tv", OF_TV) == ["ok"]
    wait_for(lambda: f"{OF_TV}:80" in site.sh("dnsproxy learn screen"), "the record of the connection")
    site.sh("dnsproxy learn screen --apply")
    site.assert_restricted("tv", OF_TV, OF_JOB)
    call("POST", f"policy/draft?endpoint=screen&target={OF_JOB}:80")
    site.assert_restricted("tv", OF_JOB, OF_HOST)

    queries = call("GET", "totals")["queries"]
    site.sh("dnsproxy check; systemctl restart dnsproxy")
    assert call("GET", "totals")["queries"] >= queries > 0
    site.assert_restricted("tv", OF_JOB, OF_HOST)
    as_service = "nsenter", "-m", "-t", site.show("MainPID"), "-S", site.show("UID"), "-G", site.show("GID")
    assert site.succeeds(*as_service, "test", "-w", "/var/lib/dnsproxy/saved.d")
    assert not site.succeeds(*as_service, "test", "-w", "/etc/dnsproxy/policies.d")
    site.sh("""
        rm /var/lib/dnsproxy/saved.d/* /etc/dnsproxy/policies.d/*screen.yaml /var/lib/misc/dnsmasq.leases
        mv /root/aside/* /etc/dnsproxy/policies.d; dnsproxy reload
    """)
    site.assert_restricted("tv", OF_TV, OF_JOB)


def test_removal_frees_everybody(site):
    site.follow("install.md", "Remove the service")
    site.sh("resolvectl flush-caches")
    assert site.sh("find /etc /var/lib -name '*dnsproxy*'; nft list tables | grep dnsproxy || true") == ""
    for client in "host", "docker/job":
        assert site.fetch(client, *SITES) == ["ok"] * 3
    assert site.fetch("tv", *SITES.values()) == ["ok"] * 3


def test_a_router_with_dnsmasq_gains_the_host_and_a_record_and_its_devices_stay_free(site):
    site.sh(f"systemd-run -u dnsmasq --service-type=forking dnsmasq -z -u nobody -a {ROUTER}")
    try:
        site.init("router")
        # By default, dnsmasq asks systemd-resolved, whose queries would come back to it through the proxy.
        line = re.search(r"resolv-file=\S+", site.sh("dnsproxy init host", code=2))[0]
        site.sh(f"echo {line} >>/etc/dnsmasq.conf; systemctl restart dnsmasq")
        site.init("host")
        site.learn("host", OF_HOST)
        site.assert_restricted("host", OF_HOST, OF_JOB)
        assert site.fetch("tv", *SITES) == ["ok"] * 3
        site.init("dyndns --fqdn fourth.example.com")
        site.await_update("fourth.example.com")
    finally:
        site.sh("systemctl stop dnsmasq")
        site.follow("install.md", "Remove the service")


def test_a_container_can_publish_port_53(site):
    site.sh("ln -sf /run/systemd/resolve/resolv.conf /etc/resolv.conf")
    site.write("/etc/systemd/resolved.conf.d/port.conf", "[Resolve]\nDNSStubListener=no\n")
    site.sh("systemctl restart systemd-resolved")
    try:
        site.init("docker")
        site.init("host")
        site.start_container("docker", "resolver", "-p 53:53 -p 53:53/udp")
        site.sh("systemctl restart dnsproxy; dnsproxy doctor")
        site.assert_restricted("docker/job", OF_JOB, OF_TV)
    finally:
        site.sh("docker rm --force resolver")
        site.follow("install.md", "Remove the service")


def test_podman_is_followed_also_after_a_restart_of_its_socket(site):
    site.load_busybox("podman")
    site.sh("podman network create apps")
    site.follow("install.md", "Docker and Podman", eth0="wan")
    site.init("docker --engine podman")
    site.start_container("podman", "job", "--network apps", f"-l dnsproxy.allow={OF_JOB}:80")
    site.assert_restricted("podman/job", OF_JOB, OF_TV)
    site.assert_ends_well("containers.md")

    site.sh("systemctl stop podman.service; systemctl restart podman.socket")
    site.start_container("podman", "first", "--network apps", f"-l dnsproxy.allow={OF_JOB}:80")
    site.assert_restricted("podman/first", OF_JOB, OF_TV)
    site.reboot()
    site.start_container("podman", "second", "--network apps", f"-l dnsproxy.allow={OF_TV}:80")
    site.assert_restricted("podman/second", OF_TV, OF_JOB)


def test_podmans_containers_do_not_get_the_policy_of_the_host(site):
    site.init("host")
    site.learn("host", OF_HOST)
    site.start_container("podman", "free", "--network apps")
    site.assert_restricted("host", OF_HOST, OF_JOB)
    site.assert_restricted("podman/second", OF_TV, OF_HOST)
    assert site.fetch("podman/free", *SITES) == ["ok"] * 3
    assert "second.dns.podman" in site.sh("podman exec free nslookup -type=a second")
