"""What an operator does after the first day, with the commands of the manual and under real systemd."""

import re
from contextlib import contextmanager

import pytest
from helpers.guides.sets_guide import RESTRICT, block
from system import packages
from system.alerts import ask_admin, assert_alerts
from system.box import Box, wait_for
from system.image import BUSYBOX
from system.sets_host import (
    GATEWAY,
    LATER,
    LISTED,
    MATCHED,
    NEXT_WAN,
    OTHER,
    SITES,
    USUAL,
    VIDEO,
    WAN,
    DockerHost,
    Host,
    commands_after,
    connect_to,
)
from system.systemd import ROOT, TREE

pytestmark = pytest.mark.long

SETTINGS = "/etc/dnsproxy/dnsproxy.yaml"
LOG = "/var/log/dnsproxy/events.jsonl"
ARCHIVE = "/root/dnsproxy.tgz"
DROP_IN = "/etc/systemd/system/dnsproxy.service.d/mine.conf"
MY_RULE = "ip daddr 192.0.2.7 accept"
ROTATE = "logrotate --force /etc/logrotate.d/dnsproxy"
JOB = f"[Service]\nExecStart=bash -c ': </dev/tcp/{USUAL}/7; exec sleep infinity'\n"
# Edits of the file of rules, each with the finding that it causes: no DNS, a renamed set, and a full one.
OUTAGES = {
    "s/hook output priority filter.*/& udp dport 53 drop/": "rules-block-dns",
    "s/allowed4/renamed4/": "set-failing",
    "s/type ipv4_addr/size 1; &/": "set-failing",
}


class Operated(Host):
    more_packages = ("logrotate",)

    def findings(self):
        metrics = ask_admin(self, "GET /metrics")
        return set(re.findall(r'(?m)^dnsproxy_findings\{code="(.*?)",severity="(?!note)', metrics))

    def await_findings(self, *codes):
        wait_for(lambda: self.findings() == set(codes), f"the findings {codes}", 60)

    def assert_logs(self, name, file=LOG):
        self.reaches(name)
        wait_for(lambda: self.succeeds("grep", "-q", name, file), f"{name} in {file}", 30)

    def lift_spacing_of_updates(self):
        """Otherwise no second update could leave for five minutes, whether it is needed or not."""
        self.sh(
            f"cd /usr/lib/{packages.NAME}/site/dnsproxy/dyndns; echo 'SPACING = 1.0' >>plan.py; rm -rf __py*"
        )

    def await_record(self):
        in_sync = 'dnsproxy_dyndns_in_sync{host="home.example.de"} 1'
        wait_for(lambda: in_sync in ask_admin(self, "GET /metrics"), "the record", 60)

    def copy(self, source, target):
        """Copy a file outside of the machine, whose own files are below ROOT."""
        self._box.run("cp", source, target)

    def updates(self):
        return re.findall(r"update \S+:(\S+) .*myip=([\d.]+)", self._box.log("provider"))


class Newer(Operated):
    release = "trixie"


@contextmanager
def replacement(old, directory, kind, release=None):
    """Take the steps of a move, and yield a fresh machine that has the archive.

    With a `release`, the archive is made by the script of that release's manual.
    """
    old.follow("operations.md", "Move to another machine")
    assert (old.show("ActiveState"), old.show("UnitFileState")) == ("inactive", "disabled")
    if release is None:
        old.follow("operations.md", "Back up")
    else:
        old.sh((TREE / "tests/releases" / release / "backup.sh").read_text())
    old.copy(ROOT + ARCHIVE, directory)
    old.halt()
    with Box(directory / "new") as box:
        new = kind(box)
        new.copy(directory / "dnsproxy.tgz", ROOT + ARCHIVE)
        yield new


def test_the_week_from_the_audit_to_another_machine(box, tmp_path):
    old = Operated(box)
    live_the_first_day(old)
    rotate_the_log(old)
    suffer_outages(old)
    back_up_and_go_back(old)
    with replacement(old, tmp_path, Newer, release="256e1380") as new:
        move_in(new)
    assert old.updates() == [("secret", WAN)]


def live_the_first_day(host):
    host.start()
    host.lift_spacing_of_updates()
    host.sh(f"echo 'events: {{file: {LOG}}}' >>{SETTINGS}")
    host.write(DROP_IN, "[Service]\nNice=1\n")
    host.step("3. Add a DynDNS record", editor="echo secret >")
    host.await_record()
    assert_alerts(host)
    host.step("4. List the names")
    host.save_policy("names", block(RESTRICT, "yaml"))
    host.sh(f"sed -i '/ip daddr @allowed4 /a {MY_RULE}' /etc/dnsproxy-rules.nft")
    host.step("Load the file of rules")
    ask_admin(host, f"POST /v1/policy/draft?endpoint=host&target={LATER}")
    assert LATER in host.sh("cat /var/lib/dnsproxy/saved.d/*")
    host.assert_restricted(LISTED, MATCHED, USUAL, LATER)
    host.await_findings()
    assert_alerts(host)


def rotate_the_log(host):
    host.follow("metrics.md", "Rotate the log")
    for day in "monday", "tuesday":
        host.sh(ROTATE)
        host.assert_logs(f"{day}.example.com")
    assert "monday" in host.sh(f"cat {LOG}.1")
    assert LISTED in host.sh(f"zcat {LOG}.2.gz")
    host.sh(f"mv {LOG} {LOG}.by-hand")
    wait_for(lambda: host.succeeds("test", "-e", LOG), "the new file", 30)
    host.assert_logs("tuesday-night.example.com")
    assert host.findings() == set()

    host.sh(f"sed -i 's/nocreate/create 0640 root adm/' /etc/logrotate.d/dnsproxy; {ROTATE}")
    host.assert_logs("tuesday-late.example.com")
    assert host.findings() == set()

    host.sh(f"echo >{LOG}.of-root; ln -f {LOG} {LOG}.1; mv -f {LOG}.of-root {LOG}")
    host.await_findings("query-log-kept")
    host.assert_logs("wednesday.example.com", f"{LOG}.1")
    host.sh("dnsproxy status; dnsproxy doctor")
    host.reboot()
    host.assert_restricted(LISTED, MATCHED)
    host.await_findings("task-failed")
    assert "move it away" in host.sh("dnsproxy status", code=1)
    host.follow("metrics.md", "Rotate the log")
    host.sh(ROTATE)
    host.assert_logs("thursday.example.com")
    host.await_findings()


def suffer_outages(host):
    def load_rules(edit=""):
        host.sh(f"(echo delete table inet allowlist; sed '{edit}' /etc/dnsproxy-rules.nft) | nft -f -")

    for edit, code in OUTAGES.items():
        load_rules(edit)
        wait_for(lambda code=code: code in host.findings(), code, 60)
        assert not all(host.reaches(LISTED, MATCHED))
        if code == "rules-block-dns":
            # These rules drop the daemon's own queries too. It is not ready once it has sent one in vain, so
            # have it send one now instead of whenever a renewal is due.
            host.sh(f"dnsproxy why unasked{MATCHED}", code=1)
            wait_for(lambda: "no-upstream" in host.findings(), "the silent server", 60)
            assert_alerts(host, "DnsproxyFinding", "DnsproxyNotReady")
        else:
            assert_alerts(host, "DnsproxyFinding")
        host.sh("dnsproxy doctor", code=1)
        load_rules()
        host.await_findings()


def back_up_and_go_back(host):
    process = host.show("MainPID")
    host.sh(f"touch {ARCHIVE}; chmod 644 {ARCHIVE}")
    assert host.follow("operations.md", "Back up") == ""
    assert (host.show("MainPID"), host.sh(f"stat -c %a {ARCHIVE}")) == (process, "600\n")

    host.sh("rm /var/lib/dnsproxy/saved.d/*")
    host.save_policy("more", block(RESTRICT, "yaml").replace("names", "more").replace(LISTED, VIDEO))
    assert host.reaches(VIDEO, LATER) == [True, False]
    host.follow("operations.md", "Restore")
    host.sh("systemctl start dnsproxy")
    assert host.reaches(VIDEO, LATER) == [False, True]
    host.await_record()
    host.assert_ends_well("operations.md")


def move_in(host):
    host.lift_spacing_of_updates()
    host.follow("operations.md", "Restore")
    policies = host.sh("grep -r . /etc/dnsproxy/policies.d")
    host.sh(commands_after("Then point this machine at the proxy", host.step("Start with a file of rules")))
    host.init("dyndns --fqdn home.example.de")
    host.sh("systemctl enable --now dnsproxy-rules; dnsproxy doctor")
    assert host.sh("grep -r . /etc/dnsproxy/policies.d") == policies

    # Only a pattern allows this name, and nobody has looked it up on this machine.
    assert host.reaches(SITES[MATCHED], SITES[OTHER]) == [True, False]
    host.assert_restricted(LISTED, USUAL, LATER)
    assert MY_RULE in host.sh("nft list table inet allowlist")
    assert host.show("Nice") == "1"
    host.sh(ROTATE)
    host.assert_logs("friday.example.com")
    host.await_record()
    host.assert_ends_well("operations.md")
    host.reboot()
    host.assert_restricted(SITES[MATCHED], LISTED)
    host.await_record()
    assert host.updates() == []

    host.sh(f"ip address add {NEXT_WAN}/24 dev wan; ip route add default via {GATEWAY} src {NEXT_WAN}")
    assert wait_for(host.updates, "the update for a new address", 90) == [("secret", NEXT_WAN)]


def test_a_restricted_service_and_a_router_move_too(box, tmp_path):
    def set_up(host):
        host.write("/etc/systemd/system/job.service", JOB)
        host.sh("systemctl start job")
        host.init("router --inside lan")
        host.init("unit job")

    old = Operated(box)
    set_up(old)
    old.follow("router.md", "2. Watch the device")
    assert "AUDITING" in old.sh("dnsproxy status")
    old.await_findings()
    assert_alerts(old)
    wait_for(lambda: USUAL in old.sh("dnsproxy learn job"), "the record")
    old.sh("dnsproxy learn job --apply")
    with replacement(old, tmp_path, Operated) as new:
        new.follow("operations.md", "Restore")
        set_up(new)
        assert "default/tv" in new.sh("dnsproxy endpoints list")
        in_slice = "systemd-run", "--wait", "--pipe", f"--slice={new.show('Slice', 'job')}"
        reached = [new.succeeds(*in_slice, *connect_to(SITES[name])) for name in (USUAL, OTHER)]
        assert reached == [True, False]


def test_no_alert_fires_in_the_audits_of_the_other_guides(box):
    host = DockerHost(box)
    host.load_busybox()
    host.sh("useradd alice")
    for use in "router --inside lan", "user alice", "docker", "host":
        host.init(use)
        if use.startswith("router"):
            host.follow("router.md", "2. Watch the device")
        if use == "docker":
            host.sh(f"docker run --detach --stop-signal KILL -l dnsproxy.mode=audit {BUSYBOX} sleep 600")
        assert "AUDITING" in host.sh("dnsproxy status")
        host.sh("systemctl restart dnsproxy")  # The metrics show findings that are up to ten seconds old.
        assert_alerts(host)


class Managed(Host):
    more_packages = "ansible-core", "git", "rsync"


def test_the_playbook_restarts_if_it_must_and_a_failed_start_ends_it(box):
    host = Managed(box)
    host.init("host")
    paths = block("With Ansible", "yaml", TREE / "docs/operations.md")
    host.write("/root/playbook.yaml", (TREE / "config/ansible/playbook.yaml").read_text())
    host.sh(f"""
        sed -i '/^policy:/a\\{paths.splitlines()[1]}' {SETTINGS}; systemctl restart dnsproxy
        cp {SETTINGS} /root; cp -r /etc/dnsproxy/policies.d /root/repository; cd /root/repository
        git init; git add .; git -c user.name=Test -c user.email=test@example.com commit -m Begin
    """)

    def play(edit, code=0):
        """Edit the settings, and run the playbook for two hosts, which are both this machine."""
        options = "-i first,second -c local -e repository=/root/repository"
        return host.sh(
            f"cd /root; {edit}; HOME=/root LC_ALL=C.UTF-8 ansible-playbook {options} playbook.yaml", code
        )

    def has_metrics():
        return host.succeeds("bash", "-c", ": </dev/tcp/127.0.0.1/9354")

    process = host.show("MainPID")
    play("echo '# Only a comment is new.' >>dnsproxy.yaml")
    assert (host.show("MainPID"), has_metrics()) == (process, False)
    play("""echo 'metrics: {listen: "127.0.0.1:9354"}' >>dnsproxy.yaml""")
    assert has_metrics()

    working = host.sh(f"cat {SETTINGS}")
    taken = "systemd-run --service-type=forking dnsmasq -Rz -u nobody -a 127.0.0.1 -p 9355"
    said = play(f"{taken}; sed -i s/9354/9355/ dnsproxy.yaml", code=2)
    assert "the former settings are in place" in said
    assert "[second]" not in said
    assert (host.sh(f"cat {SETTINGS}"), has_metrics()) == (working, True)
    assert host.reaches(OTHER) == [True]
