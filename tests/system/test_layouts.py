"""Stand-ins for other distributions: Debian's real programs, with the paths and units of those."""

import json
import re

import pytest
import trustme
from system.box import wait_for
from system.sets_host import GATEWAY, HOME, OTHER, POLICIES, SITES, USUAL, DockerHost, Host, commands_after
from system.systemd import ROOT

FEDORA_RULESET = "/etc/sysconfig/nftables.conf"
FEDORA_UNIT = f"""\
[Service]
ExecStart=
ExecStart=/sbin/nft -f {FEDORA_RULESET}
ExecReload=
ExecReload=/sbin/nft 'flush ruleset; include "{FEDORA_RULESET}";'
"""
SNAP = "snap.docker.dockerd.service"
SNAP_SETTINGS = "/var/snap/docker/3265/config/daemon.json"
SNAP_UNIT = f"""\
[Service]
Type=notify
Delegate=yes
RuntimeDirectory=snap.docker
ExecStart=dockerd --pidfile=/run/snap.docker/docker.pid --config-file={SNAP_SETTINGS}
"""
TIME_SERVER = HOME
CHRONY_SETTINGS = """\
sourcedir /etc/chrony/sources.d
ntsdumpdir /var/lib/chrony
ntstrustedcerts /etc/chrony/authority.pem
"""


class FedoraHost(Host):
    def prepare(self):
        self.offline("rm", "/etc/nftables.conf")
        self.write(FEDORA_RULESET, "# no rules yet\n")
        self.write("/etc/systemd/system/nftables.service.d/layout.conf", FEDORA_UNIT)
        self.offline("systemctl", "enable", "nftables")


def test_the_rules_outlive_a_flush_by_the_unit_of_nftables(box):
    host = FedoraHost(box)
    said = host.step("Start with a file of rules")
    host.sh(commands_after("Then point this machine at the proxy", said))
    assert host.reaches(USUAL) == [True]
    host.sh(commands_after("Later", said).replace("reboot", ":"))
    for action in "reload", "restart":
        host.sh(f"systemctl {action} nftables")
        assert host.reaches(SITES[OTHER]) == [False]
        wait_for(lambda: host.reaches(USUAL) == [True], "the refill", 30)
    assert FEDORA_RULESET not in host.sh("dnsproxy doctor")

    host.write(FEDORA_RULESET, "# no rules yet\n")
    host.sh(re.search(f"printf .*{FEDORA_RULESET}", host.sh("dnsproxy doctor"))[0])
    assert FEDORA_RULESET not in host.sh("dnsproxy doctor")

    host.write(FEDORA_RULESET, "# no rules yet\n")
    host.step("Load the file of rules")
    host.step("Add a recipe")
    host.reboot()
    host.sh("systemctl reload nftables")
    assert host.reaches(SITES[OTHER]) == [False]
    host.undo()
    assert host.sh(f"grep . {FEDORA_RULESET}") == "# no rules yet\n"


class SnapHost(DockerHost):
    def prepare(self):
        super().prepare()
        self.offline("sh", "-c", "rm /usr/lib/systemd/system/docker.* /etc/init.d/docker")
        self.write(SNAP_SETTINGS, '{"log-level": "error"}')
        self.write(f"/etc/systemd/system/{SNAP}", SNAP_UNIT)
        self.offline("systemctl", "add-wants", "multi-user.target", SNAP)


def test_docker_from_a_snap_gets_its_own_file_and_unit(box):
    host = SnapHost(box)
    host.load_busybox()
    host.sh("docker network create apps")
    steps = commands_after("Next", host.sh("dnsproxy init docker"))
    host.sh(steps.replace("systemctl restart snap", "# The reader puts this off: "))
    assert f"systemctl restart {SNAP}" in host.sh("dnsproxy doctor")
    assert f"systemctl restart {SNAP}" in host.sh("dnsproxy init docker")
    host.sh(steps)
    options = f"--network apps --label dnsproxy.allow={USUAL}:80"
    assert host.container_fetches(options, USUAL, OTHER, SITES[OTHER]) == ["ok", "denied", "refused"]
    assert json.loads(host.sh(f"cat {SNAP_SETTINGS}")) == {"log-level": "error", "dns": [GATEWAY]}
    assert "dnsproxy.service" in host.show("After", SNAP).split(), "containers wait for us at a boot"
    assert "daemon.json" not in host.sh("dnsproxy doctor")

    host.sh(f"mkdir -p /etc/docker; mv {SNAP_SETTINGS} /etc/docker; echo {{}} >{SNAP_SETTINGS}")
    assert SNAP_SETTINGS in host.sh("dnsproxy doctor")
    # An ordinary user cannot identify that process, so the usual file proves nothing to them.
    said = host.sh("setpriv --reuid=nobody --regid=docker --groups=dnsproxy-files dnsproxy doctor || true")
    assert "cannot find the process of dockerd" in said


class NtsHost(Host):
    """Its chrony has keys for NTS, and keeps them across restarts, as on Ubuntu."""

    more_packages = "chrony", "curl"

    def prepare(self):
        authority = trustme.CA()
        certificate = authority.issue_cert(TIME_SERVER).private_key_and_cert_chain_pem
        self.write("/root/time.pem", certificate.bytes().decode())
        self.write("/etc/chrony/authority.pem", authority.cert_pem.bytes().decode())
        self.write("/etc/chrony/chrony.conf", CHRONY_SETTINGS)
        self.write("/etc/chrony/sources.d/pools.sources", f"pool {TIME_SERVER} iburst maxsources 1 nts\n")
        self.write("/etc/default/chrony", 'DAEMON_OPTS="-x"\n')  # It must not set the clock.
        self.write("/etc/systemd/system/chrony.service.d/box.conf", "[Unit]\nConditionCapability=\n")
        settings = "local stratum 8", "allow all", "cmdport 0", "bindcmdaddress /", "pidfile /run/server.pid"
        keys = "ntsserverkey /root/time.pem", "ntsservercert /root/time.pem"
        self._box.start("time", "chroot", ROOT, "chronyd", "-xd", "-u", "root", *settings, *keys)

    def restart_and_get_time(self):
        def has_time():
            return re.search(r"Total valid RX *: [1-9]", self.run("chronyc", "ntpdata", check=False).stdout)

        self.sh("systemctl reset-failed; systemctl restart chrony")
        wait_for(has_time, "a reply for chrony", 60)


@pytest.mark.parametrize("use", ["host", "unit chrony"])
def test_chrony_can_renew_its_keys_under_the_learned_policy(box, use):
    host, endpoint = NtsHost(box), use.split()[-1]
    host.restart_and_get_time()
    host.init(use)
    host.restart_and_get_time()
    wait_for(lambda: f"{TIME_SERVER}:123/UDP" in host.sh(f"dnsproxy learn {endpoint}"), "the record", 30)
    # The dashboard's review is made by the daemon, which sees less of the machine than the command does.
    review = f"http://localhost/v1/endpoints/default/{endpoint}/review"
    assert "4460/TCP" in host.sh(f"curl -sS --unix-socket /run/dnsproxy/admin.sock {review}")
    host.sh(f"dnsproxy learn {endpoint} --apply")
    host.write("/etc/chrony/chrony.conf", CHRONY_SETTINGS + "ntsrefresh 1\n")  # Now the keys are too old.
    host.restart_and_get_time()
    assert "NTS" in host.sh(f"grep 4460/TCP {POLICIES}/learned*")

    host.sh(f"sed -i /4460/d {POLICIES}/learned*; dnsproxy reload")
    host.sh(re.search("dnsproxy allow .*4460.*", host.sh("dnsproxy doctor"))[0])
    host.restart_and_get_time()
    assert "NTS" not in host.sh("dnsproxy doctor")
