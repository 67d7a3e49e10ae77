"""Everyday changes and the ways back, each as one command. The tests are the life of one server, in order."""

import json

import pytest
from system.box import Box, wait_for
from system.containers import fetch
from system.image import BUSYBOX
from system.services import ADDRESSES, GATEWAY, NAMES, WAN, Debian13
from system.systemd import DNSPROXY, TREE

SETTINGS, POLICIES = "/etc/dnsproxy/dnsproxy.yaml", "/etc/dnsproxy/policies.d"
NAME, ADDRESS = NAMES["worker"], ADDRESSES["worker"]  # No policy allows them.
FIVE = ["host", "nginx", "alice", "container", "device"]
RESTRICTIONS = f"""
{{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {{name: tv}}, spec: {{addresses: [192.168.1.20]}}}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: all}}
spec: {{endpointSelector: {{}}, allow: ["{NAMES["nginx"]}:80"], deny: [{NAME}]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: host}}
spec: {{endpointSelector: {{matchLabels: {{"reserved:host": ""}}}}, allow: []}}
"""


class Site(Debian13):
    """The server, with a television behind it."""

    def __init__(self, box):
        super().__init__(box)
        self._links = "wan", "lan"
        box.sh("ip netns add tv; ssh-keygen -q -t ed25519 -N '' -f /run/key")
        box.write("/etc/netns/tv/resolv.conf", f"nameserver {GATEWAY}\n")
        self.write("/root/.ssh/authorized_keys", box.sh("cat /run/key.pub"))
        self.network("lan", "Address=192.168.1.1/24", "IPMasquerade=ipv4", "LinkLocalAddressing=no")
        self.write("/etc/docker/daemon.json", f'{{"dns": ["{GATEWAY}"]}}')
        # nginx would not start if it had to look a name up after a failed boot.
        self.offline("sed", "-i", "/location = /d", "/etc/nginx/sites-available/default")
        self.offline("sh", "-c", "ufw allow 22/tcp; ufw route allow in on lan; true")

    def _plug_in(self):
        super()._plug_in()
        self.box.sh("""
            ip link set lan netns tv; ip -n tv link set lan up
            ip -n tv address add 192.168.1.20/24 dev lan; ip -n tv route add default via 192.168.1.1
        """)

    def reaching(self, host):
        """Return those of the five clients that reach a web server."""
        words = {client: self.visit(client, host) for client in ("host", "nginx", "alice")}
        container = "docker", "exec", "job", "timeout", "4", "sh", "-c", fetch(host)
        words["container"] = self.run(*container, check=False).stdout.split()
        device = "ip", "netns", "exec", "tv", "curl", "--silent", "--noproxy", "*", "--max-time", "4", host
        words["device"] = self.box.run(*device, check=False).stdout.split()
        return [client for client in FIVE if words[client] == ["ok"]]

    def assert_opened_by(self, heading):
        """Follow a section of the manual during an ssh session, and return the output."""
        assert self.reaching(ADDRESS) == []
        master = self.show("MainPID", "nginx")
        ssh = "ssh -F none -i /run/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
        script = "mkfifo /run/session; cat /run/session; rm /run/session"
        session = self.box.start("ssh", *ssh.split(), "-n", WAN, script)
        wait_for(lambda: self.succeeds("test", "-p", "/run/session"), "the login", 30)
        said = self.follow("troubleshooting.md", heading)
        assert self.reaching(ADDRESS) == FIVE
        wait_for(lambda: self.reaching(NAME) == FIVE, "answers for all", 20)
        self.run("sh", "-c", "echo >/run/session")
        assert session.wait(30) == 0
        assert self.show("MainPID", "nginx") == master
        return said


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("back") / "box") as box:
        machine = Site(box)
        machine.boot()
        yield machine


def test_the_life_of_a_service(site):
    first = site.show("MainPID", "nginx")
    site.follow("host.md", "One service")
    master = site.show("MainPID", "nginx")
    assert master not in (first, "0")
    site.learn("nginx")
    saved, audited = NAMES["backup"], NAMES["alice"]
    assert site.visit("nginx", NAMES["nginx"], saved, ADDRESS) == ["ok", "failed", "failed"]

    site.sh(f"dnsproxy allow {saved}:80 -e nginx --save")
    wait_for(lambda: site.visit("nginx", saved) == ["ok"], "the saved name", 20)
    site.sh("dnsproxy audit nginx --for 30m")
    assert site.visit("nginx", audited) == ["ok"]
    wait_for(lambda: f"{audited}:80" in site.sh("dnsproxy learn nginx"), "the record", 30)
    site.sh("dnsproxy learn nginx --apply; dnsproxy grants revoke 1")
    assert site.visit("nginx", saved, audited, NAME) == ["ok", "ok", "failed"]
    site.assert_ends_well("host.md", "ready for DNS, but not enforcing")

    site.sh(f"echo 'typo: [' >>{SETTINGS}")
    assert "in force" in site.follow("host.md", "Free the service")
    wait_for(lambda: site.visit("nginx", ADDRESS, NAMES["host"]) == ["ok", "ok"], "the free service", 20)
    site.sh(f"sed -i '$d' {SETTINGS}; dnsproxy reload; dnsproxy check; dnsproxy status")
    site.follow("install.md", "Remove the service")
    assert site.sh("nft list tables | grep dnsproxy || find /etc /var/lib -name 'dnsproxy*'") == ""
    assert site.show("MainPID", "nginx") == master


def test_a_running_daemon_opens_all_despite_a_typo(site):
    site.load_busybox()
    stopped = site.sh("dnsproxy init user alice --now", code=1)
    assert site.show("ActiveState") == "inactive"
    site.take_steps(stopped)
    site.sh("dnsproxy init host; dnsproxy init docker; dnsproxy init router --inside lan")
    site.sh("ufw allow to any port 53")
    site.sh(f"rm {POLICIES}/audit-router.yaml")  # so that devices without an endpoint are blocked
    site.init("unit nginx")
    site.write(f"{POLICIES}/mine.yaml", RESTRICTIONS)
    options = f"--restart always --stop-signal KILL --label dnsproxy.allow={NAMES['nginx']}:80"
    site.sh(f"dnsproxy reload; dnsproxy firewall save; docker run --detach --name job {options} {BUSYBOX}")
    daemon = site.show("MainPID")
    site.sh("dnsproxy init host --now || true")  # Its last step is `doctor`, which may find fault with ufw.
    assert site.show("MainPID") == daemon
    site.sh(f"echo 'typo: [' >>{SETTINGS}; rm /etc/resolv.conf; echo nameserver {GATEWAY} >/etc/resolv.conf")

    assert "keeps answering" in site.assert_opened_by("Switch everything off")

    assert ADDRESS in site.sh(f"dig +short @192.168.1.1 {NAME}")
    site.box.sh("ip -n tv address add 192.168.1.99/24 dev lan")
    assert site.box.sh(f"ip netns exec tv curl -s --max-time 9 --interface 192.168.1.99 {ADDRESS}") == "ok\n"
    site.sh("dnsproxy firewall on", code=3)
    assert "NOT ENFORCING" in site.sh(f"sed -i '$d' {SETTINGS}; dnsproxy status", code=1)
    status = site.sh("dnsproxy status", code=1)
    assert "0 enforced" in status
    assert "selects no endpoint" not in status
    assert "switched off" in site.show("StatusText")
    site.sh("systemctl stop system-dnsproxy-nginx.slice; systemctl start nginx")  # without its gate
    site.sh("dnsproxy firewall on; dnsproxy status")
    assert site.visit("nginx", NAMES["nginx"], ADDRESS) == ["ok", "failed"]
    assert site.show("MainPID") == daemon


def test_a_failed_boot_with_the_units_of_0_4_0(site):
    assert site.reaching(ADDRESS) == []
    for path, text in json.loads((TREE / "tests/releases/59c5214/init.json").read_text())["unit"].items():
        if path.endswith(".service"):
            site.write(f"/{path}", text)
    site.sh(f"echo 'typo: [' >>{SETTINGS}")
    site.reboot()
    assert "need another DNS server" in site.assert_opened_by("Switch everything off")
    site.sh("systemctl restart dnsproxy-boot dnsproxy-gate@nginx")
    site.sh("systemctl start nginx")  # It restarts with its gate, and that command does not wait for it.
    assert site.reaching(ADDRESS) == FIVE

    site.write("/etc/resolv.conf", "nameserver 192.168.1.1\n")
    assert "This machine asks only 192.168.1.1" in site.sh("dnsproxy firewall off --all")
    site.sh(f"sed -i '$d; s/servers: \\[\\]/servers: [{GATEWAY}]/' {SETTINGS}; systemctl start dnsproxy")
    assert site.reaching(NAME) == FIVE, "a daemon that starts later refuses nothing either"
    site.write("/etc/resolv.conf", f"nameserver {GATEWAY}\n")
    site.sh("dnsproxy firewall on")


def test_the_recipe_without_python(site):
    site.sh("systemctl stop dnsproxy; dnsproxy firewall off")
    site.sh("systemctl restart dnsproxy-boot dnsproxy-gate@nginx")
    site.sh("systemctl start nginx")  # It restarts with its gate, and that command does not wait for it.
    site.sh(f"mv {DNSPROXY} /root")
    site.assert_opened_by("Switch off without Python")
    site.sh(f"mv /root/dnsproxy {DNSPROXY}; dnsproxy firewall on")


def test_a_daemon_that_hangs_is_replaced(site):
    site.sh("systemctl kill --signal=STOP dnsproxy")
    assert "keeps answering" in site.sh("dnsproxy firewall off --all")
    assert site.reaching(ADDRESS) == FIVE


def test_a_stop_and_a_failed_start_leave_everything_off(site):
    site.sh("systemctl stop dnsproxy")
    wait_for(lambda: site.reaching(NAME) == FIVE, "answers without the daemon", 20)
    diagnosis = site.sh("dnsproxy doctor", code=1)
    assert "all restrictions are switched off" in diagnosis
    assert "no known way around" not in diagnosis
    site.sh(f"chmod 600 {SETTINGS}")
    assert "stay off" in site.sh("dnsproxy firewall on", code=1)
    site.sh(f"chmod 644 {SETTINGS}; systemctl restart dnsproxy-boot dnsproxy-gate@nginx")
    site.sh("systemctl start nginx")  # It restarts with its gate, and that command does not wait for it.
    assert site.reaching(ADDRESS) == FIVE
    site.sh("dnsproxy firewall on")


def test_a_user_is_freed_after_a_failed_boot(site):
    site.sh("systemctl stop dnsproxy; dnsproxy firewall off; systemctl restart dnsproxy-boot")
    site.sh(f"nft delete table inet dnsproxy; echo 'typo: [' >>{SETTINGS}")  # The host is closed too.
    assert site.visit("alice", ADDRESS) == ["refused"]
    site.sh("dnsproxy init user alice --undo; test ! -e /var/lib/dnsproxy-boot/30-users.nft")
    assert site.visit("alice", ADDRESS) == ["ok"]
    site.sh(f"sed -i '$d' {SETTINGS}; mv /etc/dnsproxy/undone/user-* {POLICIES}; systemctl start dnsproxy")


def test_each_init_is_undone_alone(site):
    uses = "host", "unit nginx", "user alice", "docker", "router"
    for number, use in enumerate(uses, 1):
        site.sh(f"dnsproxy init {use} --undo")
        assert site.reaching(ADDRESS) == FIVE[:number]
    assert site.sh(f"cat {POLICIES}/mine.yaml") == RESTRICTIONS


def test_a_daemon_without_a_firewall_denies_no_name(site):
    site.sh(f"sed -i '/units: true/d' {SETTINGS}; systemctl restart dnsproxy")
    ask = f"dig +short @192.168.1.1 {NAME}"
    assert "your own rules" in site.sh("dnsproxy firewall off --all")
    assert ADDRESS in site.sh(ask)
    site.sh("dnsproxy firewall on")
    assert ADDRESS not in site.sh(ask)


def test_a_daemon_that_reloads_counts_as_running(site):
    site.sh(f"rm {POLICIES}/mine.yaml")
    site.init("host")
    # This holds the service in the state that it passes through after each edit of a policy.
    site.sh(r"""
        folder=/run/systemd/system/dnsproxy.service.d; mkdir -p $folder
        printf '[Service]\nExecReload=\nExecReload=sleep infinity\n' >$folder/slow.conf
        systemctl daemon-reload; systemctl reload --no-block dnsproxy
    """)
    wait_for(lambda: site.show("SubState") == "reload", "the reload", 20)

    repeated = site.sh("dnsproxy init host")
    assert site.show("ActiveState") == "reloading"
    undone = site.sh("dnsproxy init host --undo")

    assert "systemctl reload-or-restart dnsproxy" in repeated
    assert "The change is in force." in undone
