"""docs/sets.md on a server that has a firewall of its own, a time service, a boot job and openresolv."""

import re

import pytest
import yaml
from helpers.guides.sets_guide import ADMIT_QUERIES, HOST_CHAINS, NETWORK_CHAIN, ONE_MACHINE, block
from system.box import wait_for
from system.sets_host import (
    GATEWAY,
    HOME,
    LATER,
    LISTED,
    OTHER,
    POLICIES,
    ROUTER,
    SITES,
    USUAL,
    VIDEO,
    WAN,
    Host,
    commands_after,
    connect_to,
)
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
    said = server.step("1. Start")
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
    said = start_with_own_table(server) if table == "own" else server.step("Start with a file of rules")
    server.sh(commands_after("Then point this machine at the proxy", said))

    server.reboot()
    assert GATEWAY in server.sh("cat /etc/resolv.conf"), "openresolv has taken the file back"
    server.assert_works()
    assert "bypass" not in server.sh("dnsproxy status")
    learned = server.step("4. List the names")
    assert "would be allowed now" not in learned
    (rule,) = re.findall(r"(?m)^# +(ip daddr \S+ tcp dport 7 accept.*\n)", learned)
    if table == "own":
        server.edit("/etc/nftables.conf", TABLE, TABLE + HOST_CHAINS)
        server.edit("/etc/nftables.conf", "# The rules from `learn` go here.\n", rule)
        server.sh("systemctl reload nftables")
    else:
        server.edit("/etc/dnsproxy-rules.nft", "# ip daddr 192.168.1.0/24 accept\n", rule)
        server.step("Load the file of rules")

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
        assert "in the table inet filter, remove" in way_out
        assert "uses @allowed4 or @allowed6, and any rule that redirects port 53" in way_out
        server.write("/root/nftables.conf", RULESET)
    server.sh(way_out.replace("editor", "cp /root/nftables.conf"))
    server.step("Undo it")
    server.reboot()
    server.assert_works()
    assert server.reaches(OTHER, SITES[OTHER]) == [True, True]
    assert server.sh("grep . /etc/nftables.conf") == RULESET
    assert server.sh("nft list ruleset | grep -c hook") == "2\n"


FORWARD = """\
	chain forward {
		type filter hook forward priority filter; policy drop;
		ct state established,related accept
		iifname "lan" accept
	}
"""
TV, PC = "10.1.0.20", "10.1.0.21"
# The guide's examples, and what stands for them in the box.
IN_THE_BOX = {
    "docs.example.com": LATER,
    ": example.com": f": {LISTED}",
    "192.168.1.1": GATEWAY,
    "10.88.0.5": TV,
    "10.88.0.6": PC,
    "10.88.": "10.1.",
    "lan0": "lan",
}


def adapted(text):
    for example, real in IN_THE_BOX.items():
        text = text.replace(example, real)
    return text


def assert_has_what_the_guide_shows(server, path, heading):
    written, shown = yaml.safe_load(server.sh(f"cat {path}")), yaml.safe_load(adapted(block(heading, "yaml")))
    assert {key: written[key] for key in shown} == shown


def put_the_whole_set_up_in_place(server):
    settings, ruleset = "/etc/dnsproxy/dnsproxy.yaml", "/etc/nftables.conf"
    server.edit(ruleset, TABLE, TABLE + FORWARD)
    server.sh(commands_after("Then point this machine at the proxy", start_with_own_table(server)))
    server.step("3. Add a DynDNS record", editor="echo secret >")
    assert server.reaches(USUAL) == [True]
    server.step("4. List the names")
    server.write(f"{POLICIES}/names.yaml", adapted(block("The policy", "yaml")))
    server.edit(settings, '"[::1]:53"', f'"[::1]:53", "{ROUTER}:53"')
    server.sh("systemctl restart dnsproxy")
    server.edit(ruleset, TABLE, TABLE + adapted(HOST_CHAINS + NETWORK_CHAIN))
    server.edit(ruleset, "udp dport 68 accept\n", f"udp dport 68 accept\n{adapted(ADMIT_QUERIES)}")
    assert "your firewall rules restrict" in server.step("5. Load your rules")

    assert_has_what_the_guide_shows(server, settings, "The settings")
    assert_has_what_the_guide_shows(server, f"{POLICIES}/domain.yaml", "The Domain")


@pytest.mark.release
def test_the_whole_set_up_and_its_everyday_commands(box):
    def pc_reaches(*targets):
        return [box.succeeds("ip", "netns", "exec", "pc", *connect_to(target)) for target in targets]

    server = Server(box)
    box.sh(f"""
        ip netns add pc; ip -n tv link add link lan name eth0 netns pc type macvlan
        ip -n pc link set eth0 up; ip -n pc address add {PC}/24 dev eth0
        ip -n pc route add default via {ROUTER}
    """)
    for machine in "tv", "pc":
        box.write(f"/etc/netns/{machine}/resolv.conf", f"nameserver {ROUTER}\n")
    put_the_whole_set_up_in_place(server)
    server.assert_restricted(LISTED, USUAL)
    assert server.tv_reaches(LISTED, LATER, SITES[OTHER]) == [True, False, False]
    wait_for(lambda: f"myip={WAN}" in box.log("provider"), "the update", 60)

    server.sh(adapted(block(ONE_MACHINE, "sh")))
    assert (server.tv_reaches(LATER), pc_reaches(LISTED, LATER)) == ([True], [True, False])
    for question in adapted(block("Ask why", "sh")).splitlines():
        assert f"dnsproxy allow {LATER}" in server.sh(question, code=1)
    server.assert_ends_well("sets.md", "another program changed the sets")

    talk = f"exec 3<>/dev/tcp/{LISTED}/7; while echo hi >&3 && head -n1 <&3; do sleep 0.1; done; echo ended"
    box.start("download", "ip", "netns", "exec", "pc", "bash", "-c", f"trap '' PIPE; {talk}")
    wait_for(lambda: "hi" in box.log("download"), "the download")
    assert "ended" not in box.log("download")
    server.sh(f"sed -i /{LISTED}/d {POLICIES}/names.yaml; dnsproxy reload")
    wait_for(lambda: "ended" in box.log("download"), "the end of the download", 30)
    assert pc_reaches(LISTED, SITES[LISTED]) == [False, False]

    server.sh("dnsproxy audit host --for 30m")
    assert server.reaches(VIDEO) == [True]
    assert VIDEO in server.sh("dnsproxy learn host --apply")
