"""docs/sets.md on a server that has a firewall of its own, a time service, a boot job and openresolv."""

import re

import pytest
from helpers.guides.sets_guide import OWN_TABLE, RESTRICT, block
from system.box import wait_for
from system.sets_host import GATEWAY, HOME, LATER, OTHER, SITES, USUAL, Host, commands_after
from system.systemd import ROOT, TREE

TIME_SERVER, JOB_SERVER = HOME, SITES[LATER]
TABLE = "table inet filter {\n"
RULESET = f"""\
flush ruleset
{TABLE}\
	chain input {{
		type filter hook input priority filter; policy drop;
		ct state established,related accept
		iifname "lo" accept
		udp dport 68 accept
	}}
	chain output {{
		type filter hook output priority filter; policy drop;
		ct state new,established,related accept
	}}
}}
"""
JOB = f"""\
[Unit]
After=network-online.target
Wants=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=bash -c 'for try in $(seq 100); do : </dev/tcp/{JOB_SERVER}/7 && exit; sleep 0.2; done; exit 1'
"""
# This is how a DHCP client hands its servers to openresolv.
RESOLVCONF = f"""\
[Service]
Type=oneshot
ExecStart=sh -c 'echo nameserver {GATEWAY} | resolvconf -a wan.dhcp; resolvconf -u'
"""


class Server(Host):
    more_packages = "chrony", "openresolv", "systemd-resolved-", "libnss-resolve-"
    services = ("systemd-networkd",)

    def prepare(self):
        self.offline("sh", "-c", "rm -f /etc/resolv.conf; touch /etc/resolv.conf")
        self.write("/etc/nftables.conf", RULESET)
        self.write("/etc/chrony/chrony.conf", f"pool {TIME_SERVER} iburst\n")
        self.write("/etc/default/chrony", 'DAEMON_OPTS="-x"\n')  # It cannot set the clock here.
        self.write("/etc/systemd/system/chrony.service.d/box.conf", "[Unit]\nConditionCapability=\n")
        for name, unit in ("job", JOB), ("servers", RESOLVCONF):
            self.write(f"/etc/systemd/system/{name}.service", unit)
            self.offline("systemctl", "add-wants", "multi-user.target", f"{name}.service")
        self.offline("systemctl", "enable", "nftables", "chrony")
        settings = "local stratum 8", "allow all", "cmdport 0", "bindcmdaddress /", "pidfile /run/server.pid"
        self._box.start("time", "chroot", ROOT, "chronyd", "-xd", "-u", "root", *settings)

    def edit(self, path, old, new):
        text = self.sh(f"cat {path}")
        assert old in text
        self.write(path, text.replace(old, new, 1))

    def assert_works(self):
        def has_time():
            return re.search(r"Total valid RX *: [1-9]", self.run("chronyc", "ntpdata", check=False).stdout)

        wait_for(has_time, "a reply for chrony", 60)
        assert self.show("ActiveState", "job") == "active"
        assert self.reaches(USUAL) == [True]


def start_with_own_table(server):
    said = server.step(OWN_TABLE)
    assert "ERROR" not in said
    server.edit("/etc/nftables.conf", TABLE, TABLE + commands_after("Add this to your table", said))
    server.sh("systemctl reload nftables")
    assert not server.succeeds("test", "-e", "/etc/dnsproxy-rules.nft")
    return said


def get_through_a_bad_day(server):
    def assert_only_names_the_table(said):
        assert "the table inet filter" in said
        assert not re.search("(?m)^ |systemctl|nft |switched on again", said)

    assert_only_names_the_table(server.sh("dnsproxy firewall off --all"))
    server.follow("troubleshooting.md", "Switch off without Python")
    server.sh(re.search("`(nft 'insert rule.*)`", (TREE / "docs/troubleshooting.md").read_text())[1])
    assert server.reaches(OTHER, SITES[OTHER]) == [True, True]
    assert_only_names_the_table(server.follow("troubleshooting.md", "Switch on again after init sets"))
    server.sh("systemctl reload nftables")
    server.assert_restricted(USUAL)


@pytest.mark.parametrize("table", ["own", pytest.param("ours", marks=pytest.mark.release)])
def test_the_machine_keeps_its_time_its_job_and_its_dns(box, table):
    server = Server(box)
    server.assert_works()
    said = start_with_own_table(server) if table == "own" else server.step("1. Start")
    server.sh(commands_after("Then point this machine at the proxy", said))

    server.reboot()
    assert GATEWAY in server.sh("cat /etc/resolv.conf"), "openresolv has taken the file back"
    server.assert_works()
    assert "bypass" not in server.sh("dnsproxy status")
    learned = server.step("4. List the names")
    assert "would be allowed now" not in learned
    (rule,) = re.findall(r"(?m)^# +(ip daddr \S+ tcp dport 7 accept.*\n)", learned)
    if table == "own":
        server.edit("/etc/nftables.conf", TABLE, TABLE + block(RESTRICT, "nft"))
        server.edit("/etc/nftables.conf", "# The rules from `learn` go here.\n", rule)
        server.sh("systemctl reload nftables")
    else:
        server.edit("/etc/dnsproxy-rules.nft", "# ip daddr 192.168.1.0/24 accept\n", rule)
        server.step("5. Load your rules")

    server.reboot()
    server.assert_works()
    server.assert_restricted(USUAL)
    assert "dnsproxy-watch" not in server.sh("nft list tables")
    assert not server.succeeds("bash", "-c", f": </dev/tcp/{JOB_SERVER}/9")
    advice = f"ip daddr {JOB_SERVER} tcp dport 9 accept"
    wait_for(lambda: advice in server.run("dnsproxy", "why", "host", check=False).stdout, "the refusal", 20)
    server.sh("systemctl restart dnsproxy")  # At a boot, it logs that the network is not there yet.
    server.assert_ends_well("sets.md")

    if table == "own":
        get_through_a_bad_day(server)

    way_out = commands_after("try again", server.sh("dnsproxy init sets --undo", code=2))
    server.assert_restricted(USUAL)
    if table == "own":
        assert "@allowed4 and @allowed6, and what redirects port 53 from the table inet filter" in way_out
        server.write("/root/nftables.conf", RULESET)
    server.sh(way_out.replace("editor", "cp /root/nftables.conf"))
    server.step("Undo it")
    server.reboot()
    server.assert_works()
    assert server.reaches(OTHER, SITES[OTHER]) == [True, True]
    assert server.sh("grep . /etc/nftables.conf") == RULESET
    assert server.sh("nft list ruleset | grep -c hook") == "2\n"
