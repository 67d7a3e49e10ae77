"""Bad days of a machine with `init sets`, with the printed commands and those of the manual."""

import json
import re

import pytest
from helpers.guides.sets_guide import RESTRICT, block
from system.box import wait_for
from system.sets_host import (
    GATEWAY,
    LISTED,
    MATCHED,
    OTHER,
    POLICIES,
    SITES,
    DockerHost,
    Host,
)
from system.systemd import TREE

pytestmark = pytest.mark.long

ON_AGAIN = "switched on again"
TELEVISION = f"""
{{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {{name: tv, labels: {{app: tv}}}},
 spec: {{addresses: [10.1.0.20]}}}}
---
{{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {{name: tv}},
 spec: {{endpointSelector: {{matchLabels: {{app: tv}}}}, allow: [{LISTED}]}}}}
"""


class PipHost(Host):
    def install(self):
        self.follow("install.md", "Install with pip", SOURCE="/root/*.whl")


def restrict(host):
    host.start()
    host.sh("systemctl restart dnsproxy")
    paste(host, host.sh("dnsproxy firewall off --all"))
    assert "load" not in host.sh("dnsproxy firewall on"), "in the audit, it is too early for the rules"
    assert "dport 53 redirect" in host.sh("nft list table inet allowlist"), "the audit needs the redirect"
    host.step("4. List the names")
    host.save_policy("names", block(RESTRICT, "yaml"))
    host.step("Load the file of rules")
    host.assert_restricted(LISTED)


def paste(host, said):
    """Run all commands that stand in lines of their own."""
    host.sh("".join(re.findall(r"(?m)^  .*\n", said)))


def assert_restricted_for_good(host):
    host.assert_restricted(LISTED, MATCHED)
    host.sh("dnsproxy status")
    host.reboot()
    host.assert_restricted(LISTED, MATCHED)
    assert host.sh("grep ^nameserver /etc/resolv.conf") == "nameserver 127.0.0.1\n"


@pytest.mark.parametrize("off", ["off", "off --all"])
def test_a_dead_daemon_during_the_first_audit(box, off):
    host = Host(box)
    host.start()
    host.sh("systemctl restart dnsproxy; systemctl stop dnsproxy")
    host.sh(f"echo nameserver {GATEWAY} >/etc/resolv.conf")  # as `off --all` advises
    assert host.reaches(OTHER) == [False], "the redirect outlives the daemon"
    paste(host, host.sh(f"dnsproxy firewall {off}"))
    assert host.reaches(OTHER) == [True]
    host.sh("systemctl start dnsproxy; dnsproxy firewall on")
    assert "dport 53 redirect" in host.sh("nft list table inet allowlist")


def test_a_daemon_that_fails_at_each_start(box):
    drop_in = "/etc/systemd/system/dnsproxy.service.d/zz-broken.conf"
    host = Host(box)
    restrict(host)
    host.sh(f"printf '[Service]\\nExecStart=\\nExecStart=/bin/false\\n' >{drop_in}; systemctl daemon-reload")
    host.sh("systemctl restart --no-block dnsproxy")
    wait_for(lambda: int(host.show("NRestarts", "dnsproxy")) > 1, "some failed starts", 30)
    host.sh(f"echo nameserver {GATEWAY} >/etc/resolv.conf")  # as `off --all` advises
    paste(host, host.sh("dnsproxy firewall off --all"))
    assert host.show("ActiveState", "dnsproxy") in ("inactive", "failed"), "a start would redirect again"
    assert host.reaches(OTHER) == [True]

    host.sh(f"rm {drop_in}; systemctl daemon-reload; echo nameserver 127.0.0.1 >/etc/resolv.conf")
    paste(host, host.sh("dnsproxy firewall on"))
    assert_restricted_for_good(host)


def test_a_night_with_everything_switched_off(box):
    host = Host(box)
    restrict(host)
    host.sh(re.search(r"`(dnsproxy allow '\*'.*?)`", (TREE / "docs/sets.md").read_text())[1])
    assert host.reaches(OTHER, "93.184.216.77") == [True, False]
    host.sh("dnsproxy grants revoke 1")
    assert ON_AGAIN in host.sh("dnsproxy firewall off --all; dnsproxy firewall on")
    host.assert_restricted(LISTED)

    # In the second night, the rules are in the kernel although their unit is stopped.
    for evening in "true", "systemctl stop dnsproxy-rules; nft -f /etc/nftables.conf":
        host.sh(evening)
        said = host.follow("troubleshooting.md", "Switch everything off")
        assert "dnsproxy init sets --undo" in said
        assert host.reaches(SITES[OTHER]) == [False], "the command itself leaves the rules alone"
        paste(host, said)
        assert host.reaches(OTHER, SITES[OTHER]) == [True, True]
        for _ in range(2):
            said = host.sh("dnsproxy firewall on")
            assert ON_AGAIN not in said
            assert host.reaches(SITES[OTHER]) == [True]
        paste(host, said)
        assert_restricted_for_good(host)

    paste(host, host.sh("systemctl stop dnsproxy; dnsproxy firewall off"))
    assert host.reaches(SITES[OTHER]) == [True]
    paste(host, host.sh("systemctl start dnsproxy; dnsproxy firewall on"))
    assert_restricted_for_good(host)


@pytest.mark.parametrize("dhcp_client", [None, "dhclient"], ids=["systemd-resolved", "dhclient"])
def test_a_new_python_under_an_installation_by_pip(box, dhcp_client):
    def install_again():
        host.follow("install.md", "Another version of Python", SOURCE="/root/*.whl")

    host = PipHost(box, dhcp_client)
    restrict(host)
    lose_python = "ln -sf /usr/bin/python3.0 /opt/dnsproxy/bin/python3; ! dnsproxy version"
    host.sh(re.search(r"`(dnsproxy allow '\*'.*?)`", (TREE / "docs/install.md").read_text())[1])
    host.sh(lose_python)
    host.sh("rm -r /opt/dnsproxy/lib")  # So does `venv --clear`, before pip needs the network.
    assert host.reaches(OTHER) == [True]
    install_again()
    host.sh("dnsproxy grants revoke 1")
    host.assert_restricted(LISTED)

    host.sh(lose_python)
    for _ in range(2):
        host.reboot()
        assert host.reaches(LISTED, SITES[OTHER]) == [False, False]
        host.follow("troubleshooting.md", "Switch off without Python")
        wait_for(lambda: host.reaches(OTHER, SITES[OTHER]) == [True, True], "the network", 30)
    install_again()
    paste(host, host.follow("troubleshooting.md", "Switch on again after init sets"))
    assert_restricted_for_good(host)


def test_a_boot_with_a_read_only_root(box):
    def grants():
        return [row["name"] for row in json.loads(host.sh("dnsproxy grants list -o json"))]

    def assert_both_restricted():
        host.assert_restricted(LISTED, MATCHED)
        assert host.tv_reaches(LISTED, OTHER, SITES[OTHER]) == [True, False, False]

    host = Host(box)
    restrict(host)
    host.step("3. Add a DynDNS record", editor="echo secret >")
    host.sh("dnsproxy init router --inside lan --now")
    host.save_policy("tv", TELEVISION)
    host.sh(f"rm {POLICIES}/audit-router.yaml; dnsproxy reload; dnsproxy allow a.example.net --for 1h -e tv")
    assert_both_restricted()
    granted = grants()

    host.nspawn_options = "--read-only"
    host.reboot()
    assert not host.succeeds("touch", "/var/lib/probe")
    assert host.reaches(SITES[MATCHED]) == [True], "only the state has this address"
    assert_both_restricted()
    assert grants() == granted
    status = " ".join(host.sh("dnsproxy status").split())
    for words in "Read-only file system", "DynDNS sends nothing", "restart the daemon":
        assert words in status
    paste(host, host.sh("dnsproxy firewall off --all"))
    assert host.reaches(OTHER) == host.tv_reaches(OTHER) == [True]
    paste(host, host.sh("dnsproxy firewall on"))
    assert_both_restricted()

    host.sh("mount -o remount,bind,rw /; systemctl restart dnsproxy")
    wait_for(lambda: "state written to disk" in host.sh("dnsproxy status"), "the first write", 30)
    host.nspawn_options = ""
    host.reboot()
    assert_both_restricted()
    assert grants() == granted
    assert host.sh("find /var/lib/dnsproxy/ -name 'state.db.*'") == ""


def test_docker_comes_later(box):
    host = DockerHost(box)
    host.load_busybox()
    host.sh("docker network create mine; systemctl stop docker.socket docker; rm /run/docker.sock")
    restrict(host)
    host.sh("systemctl start docker.socket")
    assert "Docker" not in host.sh("dnsproxy doctor")
    assert host.show("ActiveState", "docker") == "inactive"

    assert host.container_fetches("--network mine", OTHER) != ["ok"]
    advice = re.search(r"run `(dnsproxy init .*?)` again", " ".join(host.sh("dnsproxy doctor").split()))
    host.take_steps(host.sh(advice[1]))
    assert GATEWAY in host.sh("cat /etc/docker/daemon.json")
    assert host.container_fetches("--network mine", OTHER) == ["ok"]
    assert "Docker sends" not in host.sh("dnsproxy doctor")
    assert_restricted_for_good(host)
    assert host.container_fetches("--network mine", OTHER) == ["ok"]


def test_the_policy_is_pruned(box):
    def watched():
        shown = json.loads(host.sh("dnsproxy endpoints show host -o json"))
        return next(row["watched-seconds"] for row in shown["uses"] if row["text"] == "*.cdn.example.com")

    def unused():
        return host.sh("dnsproxy endpoints show host --unused 1s")

    host = Host(box)
    host.start()
    host.step("3. Add a DynDNS record", editor="echo secret >")
    host.step("4. List the names")
    host.save_policy("names", block(RESTRICT, "yaml") + "\n  - v4.ident.me\n")  # as in an older set-up
    assert host.reaches(LISTED) == [True]
    assert "no firewall is known to restrict" in " ".join(unused().split())
    assert watched() == 0, "no rules restrict the host yet"

    host.step("Load the file of rules")
    said = wait_for(lambda: "Last used" in (said := unused()) and said, "some watched time", 30)
    assert "*.cdn.example.com" in said
    assert LISTED not in said
    assert "more than a week" in said
    assert "v4.ident.me is unused, but dnsproxy itself can need it" in " ".join(said.split())
    assert host.reaches(MATCHED) == [True]
    assert "*.cdn.example.com" not in unused()
