"""Containers with `restart: always` at the boot of a real machine: none is free, and nobody waits.

The last three tests belong together: they move the machine to Podman, and then to the files of `init`.
"""

import json
import re

import pytest
from system.box import Box, wait_for
from system.image import BUSYBOX
from system.systemd import DNSPROXY, TREE, Server

DNS, GOOD, BAD = "198.51.100.53", "203.0.113.1", "203.0.113.2"
SETTINGS = {
    "listen": ["192.168.7.1:53"],
    "upstream": {"servers": [DNS]},
    "policy": {"private": ["203.0.113.0/24"]},
    "firewall": {"inside": ["lan"]},
    "docker": {},
}
LAN = "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: lan}, spec: {addresses: [192.168.7.0/24]}}"
# The first thing that the container does is forbidden.
JOB = f"while :; do timeout 1 nc {BAD} 80 </dev/null; timeout 3 wget -qO- good.example; sleep 0.2; done"
DROP_IN = "/etc/systemd/system/dnsproxy.service.d/engine.conf"
QUADLET = f"""
[Container]
Image={BUSYBOX}
ContainerName=quadlet
Label=dnsproxy.allow=good.example:80
Exec=sh -c '{JOB}'
StopSignal=KILL
[Install]
WantedBy=multi-user.target
"""
SLOW_START = "/etc/systemd/system/dnsproxy.service.d/slow.conf"
DOCKER_28 = "/etc/systemd/system/docker.service.d/order.conf"


class Site:
    """The machine, and the box as its internet and as a device in its LAN."""

    def __init__(self, box):
        self.box = box
        box.write("/run/www/index.html", "ok\n")
        box.sh(f"""
            ip route add local 203.0.113.0/24 dev lo; ip address add {DNS} dev lo
            nft 'add table ip seen; add counter ip seen good; add counter ip seen bad
                 add chain ip seen in {{ type filter hook input priority 0; }}
                 add rule ip seen in ip daddr {GOOD} counter name good
                 add rule ip seen in ip daddr {BAD} counter name bad'
        """)
        box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        zone = ("--local=/#/", f"--host-record=good.example,{GOOD}", f"--listen-address={DNS}")
        box.start("dns", "dnsmasq", "-kRhz", "--pid-file", "--conf-file=/dev/null", *zone)
        self.machine = machine = Server(box, ("wan", "lan"), self._connect)
        machine.network("wan", "Address=198.51.100.2/24", "Gateway=198.51.100.1", f"DNS={DNS}")
        machine.network("lan", "Address=192.168.7.1/24")
        machine.write("/etc/dnsproxy/policies.d/lan.yaml", LAN)
        machine.write(DROP_IN, "[Service]\nSupplementaryGroups=docker\n")
        self.configure()
        machine.offline("systemctl", "enable", "dnsproxy", "dnsproxy-boot")
        machine.boot()

    def _connect(self):
        self.box.sh("""
            ip link set wan up; ip address add 198.51.100.1/24 dev wan
            ip link set lan up; ip address add 192.168.7.5/24 dev lan
        """)

    def configure(self, **changes):
        self.machine.write("/etc/dnsproxy/dnsproxy.yaml", json.dumps(SETTINGS | changes))

    def start_job(self, engine):
        self.machine.load_busybox(engine)
        options = ("--restart=always", "--stop-signal=KILL", "--label=dnsproxy.allow=good.example:80")
        command = (engine, "run", "-d", "--name=job", *options, BUSYBOX, "sh", "-c", JOB)
        done = self.machine.program("--property=KillMode=process", *command)
        assert done.returncode == 0, done.stderr

    def packets(self, counter):
        return int(re.search(r"packets (\d+)", self.box.sh(f"nft list counter ip seen {counter}"))[1])

    def forget_packets(self):
        self.box.sh("nft reset counters")

    def stop_and_lose_state(self):
        self.machine.run("systemctl", "stop", "dnsproxy")
        self.machine.run("sh", "-c", "rm -f /var/lib/private/dnsproxy/state.db*")

    def reboot(self):
        self.machine.halt()
        self.forget_packets()
        self.machine.boot()

    def status(self):
        return self.machine.run(DNSPROXY, "status", check=False).stdout

    def assert_lan_has_dns(self):
        assert self.box.sh("dig @192.168.7.1 +short good.example").split() == [GOOD]

    def assert_restricted(self):
        wait_for(lambda: self.packets("good"), "an allowed connection", 60)
        assert self.packets("bad") == 0
        assert "timed out" not in self.machine.journal()
        self.assert_lan_has_dns()

    def assert_closed(self, engine="docker", container="job"):
        """The forbidden request of a container that runs does not arrive."""
        wait_for(lambda: self.machine.run(engine, "ps", "-q").stdout, "the container")
        self.machine.run(engine, "exec", container, "timeout", "1", "nc", BAD, "80", check=False)
        assert self.packets("bad") == 0


@pytest.fixture(scope="module")
def booted(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("boot") / "box") as box:
        site = Site(box)
        site.start_job("docker")
        yield site


@pytest.fixture
def site(booted):
    booted.configure()
    yield booted
    print(booted.machine.journal())


def test_a_first_boot_has_no_wait_with_the_unit_of_docker_28(site):
    site.stop_and_lose_state()
    site.reboot()
    site.assert_restricted()


def test_an_older_docker_starts_its_containers_after_us_too(site):
    site.machine.run("rm", DOCKER_28)
    site.reboot()
    site.assert_restricted()


def test_a_lost_state_and_an_unreachable_engine_free_nobody_and_leave_the_lan_its_dns(site):
    site.stop_and_lose_state()
    site.configure(docker={"host": "unix:///run/missing.sock", "unknown": "allow"})
    site.machine.run("systemctl", "start", "dnsproxy")
    site.assert_lan_has_dns()
    site.assert_closed()
    assert "no container is known yet" in site.status()


def test_unknown_containers_pass_at_boot_if_the_setting_says_so(site):
    site.stop_and_lose_state()
    site.configure(docker={"host": "unix:///run/missing.sock", "unknown": "allow"})
    site.reboot()
    wait_for(lambda: site.packets("bad"), "a free container", 60)
    site.assert_lan_has_dns()
    assert "NOT ENFORCING" in site.status()


def test_a_first_start_without_the_engine_cuts_no_running_container_off(site):
    site.stop_and_lose_state()
    site.machine.run(DNSPROXY, "firewall", "off")
    site.configure(docker={"host": "unix:///run/missing.sock"})
    site.machine.run("systemctl", "start", "dnsproxy")
    site.forget_packets()
    wait_for(lambda: site.packets("bad"), "a free container", 60)
    assert "NOT ENFORCING" in site.status()


def test_docker_starts_while_the_daemon_keeps_failing_and_its_containers_can_stay_closed(site):
    site.configure(listen=["127.0.0.53:53"], firewall={})  # systemd-resolved has it
    site.reboot()
    assert "is already in use" in site.machine.journal()
    assert site.machine.succeeds("systemctl", "is-active", "docker")
    site.assert_closed()
    site.configure()
    site.machine.run("sh", "-c", "systemctl reset-failed dnsproxy; systemctl restart dnsproxy")
    site.assert_restricted()


def test_podman_restarts_its_containers_after_us(site):
    machine = site.machine
    machine.run("docker", "rm", "--force", "job")
    machine.run("systemctl", "disable", "docker.service", "docker.socket")
    machine.run("systemctl", "enable", "podman.socket", "podman-restart.service")
    machine.write(
        DROP_IN, "[Service]\nSupplementaryGroups=root\nBindPaths=/run/podman/podman.sock:/run/engine\n"
    )
    site.configure(docker={"host": "unix:///run/engine"})
    site.start_job("podman")
    site.stop_and_lose_state()
    for _ in ("without stored state", "with it"):
        site.reboot()
        site.assert_restricted()


def test_init_updates_the_units_of_0_3_0_and_quadlet_waits(booted):
    site, machine = booted, booted.machine
    machine.sh(f"podman rm --force job; ln -s {DNSPROXY} /usr/local/bin")
    machine.follow("install.md", "Remove the service")
    for path, text in json.loads((TREE / "tests/releases/3185caf/init.json").read_text())["host"].items():
        machine.write(f"/{path}", text.replace("\npolicy:\n", "\npolicy:\n  private: [203.0.113.0/24]\n"))
    assert "dnsproxy.service is from an earlier release" in machine.sh(
        "systemctl enable --now dnsproxy; dnsproxy doctor"
    )
    machine.init("docker --engine podman")
    assert "the systemd units are up to date" in machine.sh("dnsproxy doctor || true")
    assert machine.show("UnitFileState", "dnsproxy-boot") == "enabled"

    machine.write("/etc/containers/systemd/quadlet.container", QUADLET)
    machine.write(SLOW_START, "[Service]\nExecStartPre=sleep 3\n")  # A container would win this race.
    site.reboot()
    wait_for(lambda: site.packets("good"), "an allowed connection", 60)
    assert site.packets("bad") == 0


def test_without_python_a_boot_is_closed_and_ssh_works(booted):
    site, machine = booted, booted.machine
    request = f"curl -s --max-time 20 {BAD}"
    site.box.sh("ssh-keygen -q -t ed25519 -N '' -f /run/key")
    machine.write("/root/.ssh/authorized_keys", site.box.sh("cat /run/key.pub"))
    machine.sh("sed -i '/mode: audit/d' /etc/dnsproxy/policies.d/*.yaml; dnsproxy reload")
    wait_for(lambda: machine.succeeds("test", "-e", "/var/lib/dnsproxy-boot/40-machines.nft"), "the rules")
    as_service = "nsenter", "-m", "-t", machine.show("MainPID"), "-S", machine.show("UID")
    assert machine.run(*as_service, "find", "/var/lib/dnsproxy-boot", "-writable").stdout == ""
    machine.sh(f"rm {SLOW_START}; mv /opt/dnsproxy/lib /opt/dnsproxy/old")
    site.reboot()
    machine.sh(request, code=7)
    site.assert_closed("podman", "quadlet")
    ssh = "ssh -F none -i /run/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
    assert "table inet dnsproxy\n" in site.box.sh(f"{ssh} 198.51.100.2 nft list tables")

    machine.sh("cp -a /var/lib/dnsproxy-boot /root/saved")
    machine.follow("troubleshooting.md", "Switch off without Python")
    wait_for(lambda: site.packets("bad"), "a free container", 60)
    assert machine.sh(f"{request}; curl -s good.example").split() == ["ok", "ok"]

    # After a repair, the daemon takes over without a moment in which the container is free.
    machine.sh("rm -r /var/lib/dnsproxy-boot; mv /root/saved /var/lib/dnsproxy-boot")
    machine.sh("systemctl restart dnsproxy-boot")
    site.forget_packets()
    machine.sh("mv /opt/dnsproxy/old /opt/dnsproxy/lib; systemctl reset-failed; systemctl start dnsproxy")
    wait_for(lambda: site.packets("good"), "an allowed connection", 60)
    assert site.packets("bad") == 0
