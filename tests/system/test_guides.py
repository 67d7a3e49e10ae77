"""The guides, command for command, and the units: under a real systemd, from a wheel alone.

The tests are the life of one machine, in order: a router, a host, DynDNS, and nothing again.
"""

import re
from contextlib import contextmanager

import pytest
from system.box import Box, wait_for
from system.systemd import Machine

SERVER, ROUTER = "198.51.100.53", "192.168.1.1"
# Public addresses, since the guides permit no others. They are local to the box, which has no way out.
NAMES = {
    "video.example.com": "93.184.216.1",
    "update.example.com": "93.184.216.2",
    "ads.example.com": "93.184.216.3",
    "tracker.example.com": "93.184.216.4",
}
VIDEO, UPDATE, ADS, TRACKER = NAMES
SETTINGS, POLICIES = "/etc/dnsproxy/dnsproxy.yaml", "/etc/dnsproxy/policies.d"
TYPO = "firewal: [\n"
BEFORE_THE_NETWORK = "cannot listen on an address", "cannot be reached yet", "names cannot be resolved yet"
TRACES = """
    find /etc /opt /usr/local /var/lib /var/log -path /var/log/journal -prune \
        -o ! -type d -print -o -name '*dnsproxy*' -print | sort
    find /etc -type f ! -name 'g*-' | sort | xargs cat | md5sum   # groupadd leaves backups such as group-
    nft list ruleset; systemctl list-units --all 'dnsproxy*'
"""
DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.com
  ipAddress: 93.184.216.9
  endpoint: https://video.example.com/nic/update
  password: %s
"""


class Home(Machine):
    """The machine between a television and the internet."""

    def __init__(self, box):
        super().__init__(box, ("wan", "lan"), self._plug_in, installed=False)
        box.sh("ip route add local 93.184.216.0/24 dev lo; ip netns add tv")
        box.write("/etc/netns/tv/resolv.conf", f"nameserver {ROUTER}\noptions timeout:5 attempts:1\n")
        box.start("web", "busybox", "httpd", "-f", "-p", "443", "-h", "/run")
        zone = ("--local=/#/", *(f"--host-record={name},{address}" for name, address in NAMES.items()))
        box.start("dns", "dnsmasq", "-kRh", "--pid-file", "--conf-file=/dev/null", "--local-ttl=300", *zone)
        self.network(
            "wan", "Address=198.51.100.2/24", f"Gateway={SERVER}", f"DNS={SERVER}", "LinkLocalAddressing=no"
        )
        self.network("lan", f"Address={ROUTER}/24", "IPForward=ipv4", "LinkLocalAddressing=no")

    def _plug_in(self):
        self._box.sh(f"""
            ip link set wan up; ip address add {SERVER}/24 dev wan
            ip route add 192.168.1.0/24 via 198.51.100.2
            ip link set lan address 02:00:00:00:00:20 netns tv; ip -n tv link set lan up
            ip -n tv address add 192.168.1.20/24 dev lan; ip -n tv route add default via {ROUTER}
        """)

    def boot(self):
        super().boot()
        self.run("/lib/systemd/systemd-networkd-wait-online")

    def reaches(self, client, target):
        connect = "timeout", "20", "bash", "-c", f": </dev/tcp/{target}/443"
        if client == "tv":
            return self._box.succeeds("ip", "netns", "exec", "tv", *connect)
        return self.program(*connect).returncode == 0

    def use(self, client):
        assert self.reaches(client, VIDEO)
        wait_for(
            lambda: f"{VIDEO}:443" in self.sh(f"dnsproxy learn {client}"), "the record of the connection"
        )

    def assert_restricted(self, client):
        assert [self.reaches(client, target) for target in (VIDEO, ADS, NAMES[ADS])] == [True, False, False]

    @contextmanager
    def appended(self, path, text):
        before = self.run("cat", path, check=False).stdout
        self.write(path, before + text)
        try:
            yield
        finally:
            self.write(path, before) if before else self.run("rm", path)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("guides") / "box") as box:
        machine = Home(box)
        machine.boot()
        machine.traces = machine.run("sh", "-c", TRACES).stdout
        machine.follow("install.md", "Install with pip", SOURCE="/root/dnsproxy-*.whl")
        yield machine


def paste_proposal(home, client):
    assert not home.reaches(client, UPDATE)
    line = home.sh(f"dnsproxy why {UPDATE}", code=1).splitlines()[1]
    file, number = re.search(r"in (\S+):(\d+)", line).groups()
    assert "learned" in file
    home.run("sed", "-i", f"{number}a\\  {line}", file)
    home.sh("systemctl reload dnsproxy; resolvectl flush-caches")
    assert home.reaches(client, UPDATE)


def test_the_router_guide(home):
    home.follow("router.md", "1. Start")
    assert [home.reaches("tv", name) for name in (ADS, TRACKER)] == [True, True]
    home.follow("router.md", "A block list for the house")
    assert [home.reaches("tv", name) for name in (ADS, TRACKER)] == [True, False]
    home.follow("router.md", "2. Watch the device")
    home.use("tv")
    assert not home.reaches("tv", TRACKER), "the block list holds during the audit"
    assert "enforcing" in home.follow("router.md", "3. Restrict it")
    home.assert_restricted("tv")
    assert not home.reaches("tv", TRACKER)
    paste_proposal(home, "tv")
    home.assert_ends_well("router.md")
    home.reboot()
    home.assert_restricted("tv")
    home.wait_until_all_is_well()
    home.assert_ends_well("troubleshooting.md", *BEFORE_THE_NETWORK)


def test_a_reload_reports_its_result_and_the_journal_has_levels(home):
    with home.appended(f"{POLICIES}/audit.yaml", TYPO):
        home.sh("systemctl reload dnsproxy", code=1)
        home.assert_restricted("tv")
    home.sh("systemctl reload dnsproxy")
    warnings = home.sh(f"journalctl --sync; journalctl -b -p warning _PID={home.show('MainPID')}")
    assert "audit.yaml" in warnings
    assert "ready" not in warnings


def test_check_judges_as_the_user_of_the_service(home):
    secret = "{apiVersion: v1, kind: Secret, metadata: {name: s}, stringData: {password: x}}"
    with (
        home.appended(f"{POLICIES}/secret.yaml", secret),
        home.appended("/etc/dnsproxy/password", "x"),
        home.appended(f"{POLICIES}/domain.yaml", DOMAIN % "{file: /etc/dnsproxy/password}"),
        home.appended(SETTINGS, "events: {file: /var/log/queries}\n"),
    ):
        said = home.sh(f"chmod 600 {POLICIES}/secret.yaml /etc/dnsproxy/password; dnsproxy check", code=3)
    assert re.findall(r"([\w.]+): the user of .*a password", said) == ["password", "secret.yaml"]
    assert "cannot write /var/log/queries" in said


def test_a_password_arrives_as_a_credential(home):
    home.write("/etc/dnsproxy/dyndns-password", "x")
    with home.appended(f"{POLICIES}/domain.yaml", DOMAIN % "{credential: dyndns-password}"):
        home.follow("install.md", "Passwords")
        home.sh("dnsproxy check")
        # The provider speaks no TLS, but without its password the record would not even connect.
        wait_for(lambda: '"lastCode": "' in home.sh("dnsproxy domains list -o json"), "an attempt", 60)


def test_other_users_cannot_read_a_token_that_the_service_can(home):
    def can_read():
        return (
            home.run(
                "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "cat", SETTINGS, check=False
            ).returncode
            == 0
        )

    as_in_0_13_0 = "chmod 755 /etc/dnsproxy; rm /etc/systemd/system/dnsproxy.service.d/private.conf"
    assert not can_read()
    home.sh(as_in_0_13_0)
    with home.appended(SETTINGS, "notices: {hook_url: 'https://video.example.com/hooks/TOKEN'}\n"):
        assert can_read()
        home.follow("install.md", "Tokens and Secrets")
        assert not can_read()
        home.sh("dnsproxy check && systemctl reload dnsproxy")
        home.assert_restricted("tv")

        home.sh(as_in_0_13_0)
        home.init("router")
        assert not can_read()
        home.sh("dnsproxy check && systemctl restart dnsproxy && systemctl reload dnsproxy")
        home.assert_restricted("tv")


def test_the_start_says_that_the_kernel_refused_the_rules(home):
    """A chain cannot go while somebody's map jumps to it."""
    home.sh("""
        systemctl stop dnsproxy
        nft add chain inet dnsproxy ep.default/gone
        nft 'add map inet dnsproxy mine { type mark : verdict; elements = { 1 : jump ep.default/gone }; }'
        systemctl start dnsproxy
    """)
    assert home.show("StatusText").startswith("not enforcing: ")
    assert "ready for DNS, but not enforcing" in home.sh(
        "journalctl --sync; journalctl -b -u dnsproxy -p err"
    )


def test_with_a_typing_error_the_router_boots_closed_and_the_service_stays_down(home):
    with home.appended(SETTINGS, TYPO):
        home.reboot()
        assert not home.reaches("tv", NAMES[ADS])
        assert [home.show(key) for key in ("ActiveState", "NRestarts", "ExecMainStatus")] == [
            "failed",
            "0",
            "3",
        ]
        assert "dnsproxy.yaml:" in home.sh("journalctl -b -u dnsproxy -p err")
        assert "removed" in home.sh("dnsproxy firewall off")
        assert home.reaches("tv", NAMES[ADS])
        # The units of 0.3.0 run this command at boot.
        assert "closed for all clients" in home.sh("dnsproxy firewall close", code=3)
        assert not home.reaches("tv", NAMES[ADS])
        home.sh("dnsproxy firewall off; rm /var/lib/dnsproxy/boot.json")
        home.sh("dnsproxy firewall close", code=3)
        assert not home.reaches("tv", NAMES[ADS]), "also if the interfaces are unknown"
    home.sh("systemctl start dnsproxy")
    home.assert_restricted("tv")


def test_firewall_off_tells_of_the_socket_unit(home):
    home.follow("operations.md", "Hold the ports during a stop", ADDRESSES=f"{ROUTER}:53")
    remedy = re.search("To stay off: (.*)", home.sh("systemctl stop dnsproxy; dnsproxy firewall off"))[1]
    assert "warning" not in home.sh(remedy)
    assert not home.reaches("tv", VIDEO), "no query starts the daemon"
    assert home.reaches("tv", NAMES[ADS])


def test_the_router_guide_beside_dnsmasq(home):
    home.follow("install.md", "Remove the service")
    home.sh(f"systemd-run -u dnsmasq --service-type=forking dnsmasq -Rz -u nobody -a {ROUTER} -S {SERVER}")
    assert "dnsmasq keeps its port 53" in home.follow("router.md", "1. Start")
    home.follow("router.md", "A block list for the house")
    assert [home.reaches("tv", name) for name in (ADS, TRACKER)] == [True, False]
    home.follow("router.md", "2. Watch the device")
    home.use("tv")
    home.sh("dnsproxy learn tv --apply")
    home.assert_restricted("tv")
    home.assert_ends_well("dns-servers.md")


def test_doctor_and_why_open_another_firewall_for_redirected_dns(home):
    chain = "type filter hook input priority 0; iifname lan drop;"
    try:
        home.sh(f"nft 'table inet mine {{ chain input {{ {chain} }}; }}'; systemctl restart dnsproxy")
        fix = re.search("nft 'insert[^']*'", home.sh("dnsproxy doctor", code=1))[0]
        assert " ".join(fix.split()) in " ".join(home.sh(f"dnsproxy why {VIDEO} -e tv", code=1).split())
        home.sh(fix)
        home.assert_restricted("tv")
    finally:
        home.sh("nft delete table inet mine")


def test_the_host_guide(home):
    home.follow("install.md", "Remove the service")
    assert "AUDITING" in home.follow("host.md", "1. Start")
    home.use("host")
    assert "enforcing" in home.follow("host.md", "3. Restrict it")
    home.assert_restricted("host")
    paste_proposal(home, "host")
    home.assert_ends_well("host.md")
    home.reboot()
    assert "closed for enforced machines" in home.journal("dnsproxy-boot")
    home.assert_restricted("host")
    home.assert_ends_well("troubleshooting.md", *BEFORE_THE_NETWORK)


def test_with_a_typing_error_the_host_boots_closed(home):
    with home.appended(SETTINGS, TYPO):
        home.reboot()
        assert not home.reaches("host", NAMES[ADS])


def test_the_dyndns_unit_starts_and_reports_a_reload(home):
    home.follow("install.md", "Remove the service")
    home.sh("dnsproxy init dyndns; systemctl enable --now dnsproxy-dyndns; systemctl reload dnsproxy-dyndns")
    assert "www.example.de" in home.sh("dnsproxy domains list")
    with home.appended(f"{POLICIES}/domain.yaml", TYPO):
        home.sh("systemctl reload dnsproxy-dyndns", code=1)


def test_removal_leaves_the_machine_as_it_was(home):
    home.follow("install.md", "Remove the service")
    home.follow("install.md", "Remove the program")
    assert set(home.run("sh", "-c", TRACES).stdout.splitlines()) == set(home.traces.splitlines())
    assert home.reaches("host", ADS)
    assert home.reaches("tv", NAMES[ADS])
