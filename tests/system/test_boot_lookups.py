"""Lookups during a boot, before the daemon runs: of the host, and of devices that are up already."""

import json

import pytest
from system.box import Box, wait_for
from system.systemd import DNSPROXY, TREE, Machine

DNS, GOOD = "93.184.215.53", "93.184.216.1"
DEVICES = {"tv": "192.168.1.20", "laptop": "192.168.1.21"}  # No policy selects the laptop.
POLICY = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: lan}, spec: {addresses: [192.168.1.0/24]}}
---
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: host, labels: {restricted: "yes"}}}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: tv, labels: {restricted: "yes"}}
spec: {addresses: [192.168.1.20]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: restricted}
spec: {endpointSelector: {matchLabels: {restricted: "yes"}}, allow: ["good.example:80"]}
"""
# A program that keeps the first address that it gets.
RESOLVE_ONCE = "until getent ahostsv4 good.example >{0}.new; do sleep 0.1; done; mv {0}.new {0}"
UNITS = {
    # It starts as early as systemd-timesyncd does.
    "early.service": f"""
[Unit]
DefaultDependencies=no
[Service]
ExecStart=sh -c '{RESOLVE_ONCE.format("/run/early")}'
""",
    # It gives up after one failed lookup, as HAProxy does.
    "impatient.service": """
[Unit]
Wants=network-online.target
After=network-online.target
[Service]
ExecStart=sh -c 'getent ahostsv4 good.example >/run/impatient.new; mv /run/impatient.new /run/impatient'
""",
    "multi-user.target.d/programs.conf": "[Unit]\nWants=early.service impatient.service\n",
}
# It has the place in the boot that the network stage of cloud-init has.
CLOUD = """
[Unit]
DefaultDependencies=no
Wants=systemd-networkd-wait-online.service
After=systemd-networkd-wait-online.service systemd-resolved.service
Before=sysinit.target network-online.target
[Service]
Type=oneshot
ExecStart=sh -c 'getent ahostsv4 good.example >/run/cloud'
[Install]
WantedBy=multi-user.target
"""
# No policy allows this address.
FETCH_METADATA = f"""
[Service]
ExecStart=-bash -c '( (: </dev/tcp/{DNS}/80) && echo reached || echo refused) >/run/metadata'
"""
A_MOMENT = "sleep 2"  # The network would win the race against a daemon that is this late.
UNTIL_TOLD = "until [ -e /run/proceed ]; do sleep 0.1; done"
SLOW_START = "/etc/systemd/system/dnsproxy.service.d/slow.conf"


class Router(Machine):
    """A restricted host with two devices. The test decides when its daemon starts."""

    more_packages = ("chrony",)

    def __init__(self, box):
        super().__init__(box, ("wan", "lan"), self._plug_in)
        box.sh(f"ip address add {GOOD} dev lo; ip link add switch up type bridge")
        for name, address in DEVICES.items():
            box.write(f"/etc/netns/{name}/resolv.conf", f"nameserver {DNS}\noptions timeout:1\n")
            box.sh(f"""
                ip netns add {name}; ip link add to-{name} up master switch type veth peer eth0 netns {name}
                ip -n {name} link set eth0 up; ip -n {name} address add {address}/24 dev eth0
                ip -n {name} route add default via 192.168.1.1
            """)
        box.write("/run/www/index.html", "ok\n")
        box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        zone = "--local=/#/", f"--host-record=good.example,{GOOD},300"
        box.start("dns", "dnsmasq", "-kRh", "--pid-file", "--conf-file=/dev/null", *zone)
        self.network("wan", "Address=93.184.215.2/24", f"Gateway={DNS}", f"DNS={DNS}")
        self.network("lan", "Address=192.168.1.1/24", "IPForward=yes")
        self.write("/etc/dnsproxy/policies.d/restricted.yaml", POLICY)
        for name, text in UNITS.items():
            self.write(f"/etc/systemd/system/{name}", text)
        self.write("/etc/systemd/system/cloud.service", CLOUD)
        self.write("/etc/chrony/chrony.conf", "server good.example\n")
        self.write("/etc/default/chrony", "DAEMON_OPTS=-x\n")  # It must not touch the clock.
        self.write("/etc/systemd/system/chrony.service.d/test.conf", "[Unit]\nConditionCapability=\n")
        self.offline("systemctl", "enable", "dnsproxy", "dnsproxy-boot")

    def _plug_in(self):
        self._box.sh(f"""
            ip link set lan up master switch; ip link set wan up; ip address add {DNS}/24 dev wan
            ip route add 192.168.1.0/24 via 93.184.215.2
        """)

    def power_on(self, *, listen="192.168.1.1:53", delay=A_MOMENT, **firewall):
        """Boot without stored addresses, up to the start of the daemon. The devices are already trying."""
        settings = {"listen": [listen], "firewall": {"inside": ["lan"], "host": True, **firewall}}
        self.write("/etc/dnsproxy/dnsproxy.yaml", json.dumps(settings))
        self.write(SLOW_START, f"[Service]\nExecStartPre=sh -c '{delay}'\n")
        self.offline("rm", "-rf", "/var/lib/private/dnsproxy")
        for name in DEVICES:
            self._box.sh(f"rm -f /run/{name}; ip -n {name} neighbour flush all")
            script = f"{RESOLVE_ONCE.format(f'/run/{name}')}; exec sleep infinity"
            self._box.start(name, "ip", "netns", "exec", name, "sh", "-c", script)
        self.boot(target="network-online.target")

    def power_off(self):
        print(self.journal("chrony"), self.journal())
        for name in DEVICES:
            self._box.stop(name)
        self.halt()

    def start_daemon(self):
        self.run("touch", "/run/proceed")
        wait_for(lambda: self.succeeds("systemctl", "is-active", "multi-user.target"), "the boot")
        assert "ordering cycle" not in self.run("journalctl", "--boot").stdout

    def address_of(self, program):
        """Return the address that a program or device has got: "" after a failure, None while it tries."""
        place = self._box if program in DEVICES else self
        done = place.run("cat", f"/run/{program}", check=False)
        return None if done.returncode else done.stdout.partition(" ")[0]

    def await_lookups(self, *programs):
        wait_for(lambda: None not in map(self.address_of, programs), f"the lookups of {programs}", 30)
        assert {program: self.address_of(program) for program in programs} == dict.fromkeys(programs, GOOD)

    def reach_the_address(self):
        """Tell for the host and the television whether they can connect, without another lookup."""
        connect = "timeout", "20", "bash", "-c", f": </dev/tcp/{GOOD}/80"
        return [
            self.program(*connect).returncode == 0,
            self._box.succeeds("ip", "netns", "exec", "tv", *connect),
        ]

    def install_units_of(self, release):
        """Put the units that `init host` of a release wrote in the place of today's."""
        self.offline("sh", "-c", "rm /etc/systemd/system/dnsproxy*.service")
        written = json.loads((TREE / "tests/releases" / release / "init.json").read_text())
        for path, text in written["host"].items():
            if path.endswith(".service"):
                self.write(f"/{path}", text)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("boot-lookups") / "box") as box:
        yield Router(box)


@pytest.fixture
def router(installed):
    yield installed
    installed.power_off()


def test_a_lookup_does_not_fail_while_the_firewall_is_closed(router):
    router.power_on()
    router.start_daemon()
    router.await_lookups("early", "impatient", "tv")
    assert router.reach_the_address() == [True, True]

    # As in a soft reboot, the unit finds the table that the daemon has left.
    router.sh("systemctl stop dnsproxy; systemctl restart dnsproxy-boot")
    assert router.reach_the_address() == [False, False]
    router.sh("systemctl start dnsproxy")
    assert router.reach_the_address() == [True, True]


@pytest.mark.long
def test_only_restricted_clients_wait_when_the_daemon_takes_too_long(router):
    router.power_on(delay=UNTIL_TOLD)
    router.await_lookups("laptop")
    assert router.show("SubState") == "start-pre"
    assert router.reach_the_address() == [False, False]
    router.start_daemon()
    router.await_lookups("early", "tv")
    assert router.reach_the_address() == [True, True]


def test_the_daemon_sees_the_first_lookups(router):
    router.offline("systemctl", "enable", "cloud")
    router.power_on()
    router.offline("rm", "/etc/systemd/system/multi-user.target.wants/cloud.service")
    router.start_daemon()
    router.await_lookups("early", "impatient", "cloud", "tv", "laptop")
    assert router.reach_the_address() == [True, True]
    # After a failed lookup, chrony would pause for longer than this.
    wait_for(lambda: GOOD in router.run("chronyc", "-n", "sources").stdout, "the server of chrony", 10)
    assert router.show("ExecMainStatus", "dnsproxy-wait") == "0"


def test_the_network_does_not_wait_for_a_daemon_that_has_failed(router):
    router.power_on(delay="false")
    router.await_lookups("laptop")
    assert router.show("ExecMainStatus", "dnsproxy-wait") == "0", "124 would be its timeout"


@pytest.mark.long
def test_the_daemon_does_not_fail_on_a_late_address(router):
    late = "/etc/systemd/system/systemd-networkd.service.d/late.conf"
    router.write(late, "[Service]\nExecStartPre=sleep 4\n")  # The daemon would win this race.
    router.power_on(listen="93.184.215.2:53", inside=[], delay="true")
    router.offline("rm", late)
    router.start_daemon()
    assert router.succeeds("systemctl", "is-active", "dnsproxy")
    assert router.show("NRestarts") == "0"
    router.await_lookups("early")
    assert router.reach_the_address()[0]


@pytest.mark.long
def test_the_programs_that_bring_up_the_network_are_restricted_too(router):
    fetch = "/etc/systemd/system/cloud.service.d/fetch.conf"
    router.write(fetch, FETCH_METADATA)
    router.offline("systemctl", "enable", "cloud")
    router.power_on()
    router.offline("rm", fetch, "/etc/systemd/system/multi-user.target.wants/cloud.service")
    router.start_daemon()
    assert router.run("cat", "/run/metadata").stdout == "refused\n"


@pytest.mark.long
def test_the_units_of_0_4_0_still_boot_and_init_updates_them(router):
    router.install_units_of("59c5214")
    router.power_on(delay=UNTIL_TOLD)
    assert router.show("ActiveState", "dnsproxy-boot") == "active"
    # These units start the network first, so a lookup may fail until the daemon runs.
    router.start_daemon()
    router.await_lookups("early", "tv")
    assert router.reach_the_address() == [True, True]
    router.sh(f"ln -s {DNSPROXY} /usr/local/bin")
    assert "ENFORCING" in router.init("host")

    router.power_off()
    router.power_on()
    router.start_daemon()
    router.await_lookups("early", "impatient", "tv")
    assert router.reach_the_address() == [True, True]
    assert "dnsproxy" not in router.sh("systemctl list-units --failed")


@pytest.mark.long
def test_the_units_of_0_3_0_still_boot(router):
    router.install_units_of("3185caf")
    router.power_on()
    router.start_daemon()
    router.wait_until_all_is_well()
