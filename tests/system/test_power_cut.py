"""A home router with the Debian package and dhcpcd loses power, and comes back without any command.

The tests are the life of one machine, with a power cut each day. Only the daemon sees the wrong clock,
through libfaketime. The line comes as soon as the test has looked at the waiting router;
LATE_LINE_SECONDS=300 makes it really late. `pytest -s` prints how long each recovery took.
"""

import os
import re
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import unquote
from uuid import uuid4

import pytest
import trustme
from system import packages
from system.box import Box, require, wait_for
from system.systemd import ROOT, Machine

LATE_LINE_SECONDS = float(os.environ.get("LATE_LINE_SECONDS", "0"))
pytestmark = pytest.mark.timeout(900 + LATE_LINE_SECONDS)

# Public addresses, since `init` and DynDNS permit no others. They are local to the box, which has no way out.
GOOD, BAD, PROVIDER, DNS = "93.184.216.1", "93.184.216.2", "93.184.216.3", "93.184.216.53"
ROUTER, SETTINGS = "192.168.1.1", "/etc/dnsproxy/dnsproxy.yaml"
POLICY_FILE = "/etc/dnsproxy/policies.d/tv.yaml"
ZONE = f"""
$TTL 300
. SOA ns. admin. 1 60 60 60 60
video.example.com. A {GOOD}
ads.example.com. A {BAD}
dyndns.strato.com. A {PROVIDER}
0.pool.ntp.org. A {GOOD}
"""
NSD = f"""
server:
  ip-address: {DNS}
  ip-address: {DNS}@853
  tls-service-key: /run/server.pem
  tls-service-pem: /run/server.pem
  username: ""
  database: ""
  pidfile: ""
  zonelistfile: /run/nsd.list
  xfrdfile: ""
  xfrdir: /run
remote-control:
  control-enable: no
zone:
  name: .
  zonefile: /run/zone
"""
POLICY = """\
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: tv, labels: {device: tv}}
spec: {macs: ["02:00:00:00:00:20"]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: tv}
spec:
  endpointSelector: {matchLabels: {device: tv}}
  allow: ["video.example.com:80"]
"""
FILES = {
    "/etc/dhcpcd.conf": "option domain_name_servers\nslaac hwaddr\nnoarp\nnodelay\nnodev\nnoipv4ll\n",
    "/etc/systemd/system/line.service": """
[Unit]
After=network-pre.target
Before=network.target
[Service]
ExecStartPre=ip link set wan address 02:00:00:00:00:02
ExecStart=dhcpcd --nobackground --quiet wan
[Install]
WantedBy=multi-user.target
""",
    "/etc/systemd/system/dnsproxy.service.d/clock.conf": """
[Service]
Environment=LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME_TIMESTAMP_FILE=/etc/clock
Environment=FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1 NO_FAKE_STAT=1
Environment=FAKETIME_FORCE_MONOTONIC_FIX=0
# The service mounts its own /proc, which would have the boot ID of the real machine.
BindReadOnlyPaths=/etc/random:/proc/sys/kernel/random
""",
    # libfaketime 0.9.10 breaks the system call behind time.sleep.
    "/etc/python3.11/sitecustomize.py": (
        "import select, time\ntime.sleep = lambda seconds: select.select([], [], [], seconds)\n"
    ),
    "/etc/systemd/timesyncd.conf": "[Time]\nNTP=0.pool.ntp.org\n",
    "/etc/dpkg/dpkg.cfg.d/quick": "force-unsafe-io\n",
    "/usr/local/bin/editor": '#!/bin/sh\necho sesame >"$1"\n',
}
SOURCES = '  families: [ipv4, ipv6]\n  sources: {ipv4: ["interface:wan"], ipv6: ["interface:wan"]}\n'
DNSMASQ = "dnsmasq", "-k", "--port=0", "--pid-file", "--conf-file=/dev/null", "--leasefile-ro"


class Router(Machine):
    """The router. The box is its provider, and has the television, which keeps trying the forbidden site."""

    more_packages = ("dhcpcd-base", "libfaketime", "ca-certificates")

    def __init__(self, box):
        require("nsd", "dnsmasq", "dig", "busybox")
        super().__init__(box, ("wan", "lan"), self._plug_in, installed=False)
        self.day, self._servers, self._line_is_up = 1, [], False
        self._start_internet()
        for path, text in FILES.items():
            self.write(path, text)
        self.network("lan", f"Address={ROUTER}/24", "IPForward=ipv4")
        box.sh(f"""
            cp {packages.deb()} {ROOT}/root/dnsproxy.deb; chmod +x {ROOT}/usr/local/bin/editor
            rm -f {ROOT}/etc/resolv.conf {ROOT}/usr/sbin/resolvconf
        """)
        self.offline("systemctl", "mask", "systemd-resolved")
        self.offline("systemctl", "enable", "line")

    def _start_internet(self):
        box, authority = self._box, trustme.CA()
        yesterday = datetime.now(UTC) - timedelta(days=1)
        certificate = authority.issue_cert("dyndns.strato.com", "dns.example.com", not_before=yesterday)
        box.write("/run/server.pem", certificate.private_key_and_cert_chain_pem.bytes().decode())
        self.write("/etc/ssl/certs/ca-certificates.crt", authority.cert_pem.bytes().decode())
        box.write("/run/www/index.html", "ok\n")
        box.write("/run/zone", ZONE)
        box.write("/run/nsd.conf", NSD)
        box.write("/etc/netns/tv/resolv.conf", f"nameserver {ROUTER}\noptions timeout:1 attempts:1\n")
        box.sh(f"""
            ip route add local 93.184.216.0/24 dev lo; ip address add {DNS} dev lo; ip netns add tv
            nft 'add table ip line; add counter ip line bad
                 add chain ip line in {{ type filter hook input priority 0; }}
                 add chain ip line outage {{ type filter hook input priority 1; }}
                 add rule ip line in ip daddr {BAD} counter name bad'
        """)
        box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        box.start("dns", "nsd", "-d", "-c", "/run/nsd.conf")
        wait_for(lambda: GOOD in box.sh(f"dig @{DNS} video.example.com || true"), "the DNS server", 20)
        box.start("provider", sys.executable, Path(__file__).with_name("provider.py"), "/run/server.pem")

    def _plug_in(self):
        self._box.sh(f"""
            ip link set lan address 02:00:00:00:00:20 netns tv; ip -n tv link set lan up
            ip -n tv address add 192.168.1.20/24 dev lan; ip -n tv route add default via {ROUTER}
        """)
        if self._line_is_up:
            self.offer_address()
            self.offer_prefix()

    def install(self):
        self.power_on(clock=None, line_is_up=True)
        wait_for(lambda: self.tv_reaches(BAD), "the line")
        self.await_prefix()
        self.set_clock()
        self.sh("dpkg --install /root/dnsproxy.deb")
        self.sh("dnsproxy init router --inside lan")
        steps = self.sh("dnsproxy init dyndns --fqdn home.example.com")
        self.edit("/etc/dnsproxy/policies.d/domain.yaml", "spec:\n", f"spec:\n{SOURCES}")
        self.write(POLICY_FILE, POLICY)
        self.take_steps(steps)
        self._box.sh("nft reset counters")
        trying = f"for _ in $(seq 50000); do timeout 0.2 busybox nc {BAD} 80 </dev/null; sleep 0.1; done"
        self._box.start("tv", "ip", "netns", "exec", "tv", "sh", "-c", trying)
        self.assert_recovers()

    def edit(self, path, old, new):
        text = self._box.sh(f"cat {ROOT}{path}")
        assert old in text
        self.write(path, text.replace(old, new, 1))

    @property
    def addresses(self):
        """Those that the provider gives out today."""
        return f"93.184.{self.day}.2", f"2a02:8070:{self.day}::ff:fe00:2"

    def cut_power(self):
        self._box.sh("pid=$(cat /run/box-machine.pid); kill -KILL $(cat /proc/$pid/task/$pid/children)")
        self._nspawn.wait(60)
        while self._servers:
            self._box.stop(self._servers.pop())
        wait_for(lambda: not self._box.succeeds("ip", "link", "show", "wan"), "the links to go")
        self.day += 1

    def power_on(self, *, clock, line_is_up=False):
        """Boot with the daemon's clock that far off, or with the right time."""
        self.write("/etc/clock", clock or f"+{self.day}d")
        self.write("/etc/resolv.conf", "# No lease yet.\n")
        self.write("/etc/random/boot_id", f"{uuid4()}\n")
        self._line_is_up = line_is_up
        self.boot()
        if not line_is_up:
            time.sleep(LATE_LINE_SECONDS)

    def set_clock(self):
        """Do what systemd-timesyncd does."""
        self.write("/etc/clock.new", f"+{self.day}d")
        self.run("mv", "/etc/clock.new", "/etc/clock")
        self.run("install", "-D", "/dev/null", "/run/systemd/timesync/synchronized")

    def offer_address(self):
        address, _ = self.addresses
        self._box.sh(f"ip address add 93.184.{self.day}.1/24 dev wan")
        options = f"--dhcp-range={address},{address}", f"--dhcp-option=6,{DNS}", "--dhcp-authoritative"
        self._serve("dhcp", *options, "--no-ping")
        wait_for(lambda: self._box.sh("ss -Hlun sport 67"), "the DHCP server")
        self._box.sh(f"ip link set wan up; ip route add 192.168.1.0/24 via {address}")

    def offer_prefix(self):
        prefix = f"2a02:8070:{self.day}::"
        self._box.sh(f"""
            ip link set wan up; ip address add fe80::1/64 dev wan nodad
            ip address add {prefix}1/64 dev wan nodad
        """)
        self._serve("prefix", f"--dhcp-range={prefix},ra-only", "--ra-param=wan,4,1800")

    def _serve(self, name, *options):
        self._box.start(name, *DNSMASQ, *options)
        self._servers.append(name)

    def await_lease(self):
        wait_for(lambda: self.addresses[0] in self.run("ip", "address").stdout, "the lease", 60)

    def await_prefix(self):
        wait_for(lambda: self.addresses[1] in self.run("ip", "address").stdout, "the prefix", 60)

    def set_outage(self, *, on):
        """Let the modem give out leases, while nothing behind it answers."""
        rule = "add rule ip line outage ip daddr 93.184.216.0/24 drop"
        self._box.run("nft", rule if on else "flush chain ip line outage")

    def tv_reaches(self, site):
        return self._box.succeeds(
            "ip", "netns", "exec", "tv", "timeout", "3", "bash", "-c", f": </dev/tcp/{site}/80"
        )

    def tv_asks(self, name):
        reply = self._box.sh(f"ip netns exec tv dig +time=6 +tries=1 {name} || true")
        return "".join(re.findall(r"status: (\w+)", reply))

    def status(self, code):
        return " ".join(self.sh("dnsproxy status", code).split())

    def updates(self):
        return re.findall(r"^update .*myip=([^&\s]*)", unquote(self._box.log("provider")), re.MULTILINE)

    def assert_enforces(self):
        wait_for(lambda: self.tv_asks("ads.example.com") == "NXDOMAIN", "the denial", 30)
        assert not self.tv_reaches(BAD)
        assert "packets 0 " in self._box.sh("nft list counter ip line bad")

    def await_names(self):
        began = time.monotonic()
        wait_for(lambda: self.tv_reaches("video.example.com"), "the allowed site", 60)
        print(f"day {self.day}: the allowed site worked after {time.monotonic() - began:.1f} s")

    def assert_recovers(self):
        began = time.monotonic()
        self.await_names()
        wait_for(lambda: len(self.updates()) >= self.day, "the update of the record", 60)
        print(f"day {self.day}: the provider had the addresses after {time.monotonic() - began:.1f} s")
        assert self.updates()[self.day - 1 :] == [",".join(self.addresses)]
        wait_for(lambda: "DynDnsUpdateCompleted" in self.journal(), "the provider's answer", 30)
        self.assert_enforces()
        assert self.show("NRestarts") == "0"


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("power-cut") / "box") as box:
        router = Router(box)
        try:
            router.install()
        finally:
            print(router.journal("line"), router.journal())
        yield router


@pytest.fixture
def router(installed):
    installed.cut_power()
    yield installed
    print(installed.journal("line"), installed.journal())


def test_the_line_is_late_and_the_clock_is_years_behind(router):
    router.power_on(clock="-1000d")
    router.assert_enforces()
    assert "waiting for a DNS server" in router.status(1)
    assert router.tv_asks("video.example.com") == "SERVFAIL"
    assert router.show("ExecMainStatus", "dnsproxy-boot") == "0"
    router.offer_address()
    router.await_lease()
    router.await_names()
    router.offer_prefix()
    router.await_prefix()
    router.set_clock()
    router.assert_recovers()
    assert "ENFORCING" in router.status(0)


def test_the_line_is_there_first_and_the_files_have_aged(router):
    old_address = f"[2a02:8070:{router.day - 1}::ff:fe00:2]:53"
    router.edit(SETTINGS, "listen: [", f'listen: ["{old_address}", ')
    router.edit(POLICY_FILE, "allow:", "alow:")
    router.power_on(clock="+1000d", line_is_up=True)
    router.await_lease()
    router.await_prefix()
    router.set_clock()
    router.assert_recovers()
    status = router.status(1)
    assert f"{POLICY_FILE}:11" in status
    assert old_address in status
    router.write(POLICY_FILE, POLICY)
    router.edit(SETTINGS, f'"{old_address}", ', "")


def test_the_prefix_comes_first_and_the_modem_gives_a_lease_before_it_is_online(router):
    router.set_outage(on=True)
    router.power_on(clock=None)
    router.set_clock()
    router.offer_prefix()
    router.await_prefix()
    router.offer_address()
    router.await_lease()
    assert router.tv_asks("video.example.com") == "SERVFAIL"
    wait_for(lambda: "upstream does not answer" in router.journal(), "the verdict on the server", 60)
    assert "no upstream server answers" in router.status(1)
    router.set_outage(on=False)
    router.assert_recovers()


def test_dns_over_tls_waits_for_the_clock(router):
    router.edit(SETTINGS, "servers: []", f'servers: ["tls://{DNS}#dns.example.com"]')
    router.power_on(clock="-1000d")
    router.offer_address()
    router.offer_prefix()
    router.await_prefix()
    router.await_lease()
    assert router.tv_asks("video.example.com") == "SERVFAIL"
    wait_for(lambda: "clock is probably behind" in router.journal(), "the reason", 60)
    assert "this host's clock is probably behind" in router.status(1)

    # If the router itself asks the proxy, it needs the route that `doctor` prints.
    # The file is read-only, because dhcpcd may still write it for a router advertisement.
    router.write("/etc/resolv.own", f"nameserver {ROUTER}\n")
    router.run("mount", "--bind", "--read-only", "/etc/resolv.own", "/etc/resolv.conf")
    assert not router.succeeds("getent", "ahostsv4", "0.pool.ntp.org")
    route = re.search(r"routes: \{.*?\}", " ".join(router.sh("dnsproxy doctor", 1).split()))[0]
    router.edit(SETTINGS, "upstream:\n", f"upstream:\n  {route}\n")
    router.sh("dnsproxy reload; getent ahostsv4 0.pool.ntp.org")
    assert "this host's clock is probably behind" in router.status(0)
    router.set_clock()
    router.assert_recovers()
