"""The user saves `nft list ruleset` as /etc/nftables.conf. The tests are the life of one host, in order."""

import json

import pytest
from system.box import Box, wait_for
from system.services import ADDRESSES, NAMES, WAN, Debian12, Debian13

CONF = "/etc/nftables.conf"
OWN_RULES = "table inet mine { chain input { type filter hook input priority 0; tcp dport 80 reject; }; }"
SAVE = f"(echo flush ruleset; nft list ruleset) >{CONF}"


@pytest.fixture(scope="module", params=[Debian13, pytest.param(Debian12, marks=pytest.mark.long)])
def host(request, tmp_path_factory):
    with Box(tmp_path_factory.mktemp("saved") / "box") as box:
        machine = request.param(box)
        machine.offline("sed", "-i", "/location = /d", "/etc/nginx/sites-available/default")
        machine.offline("systemctl", "mask", "ufw", "docker.service", "docker.socket", "containerd")
        machine.offline("systemctl", "enable", "nftables")
        machine.boot()
        machine.sh("dnsproxy init host --now")
        machine.learn("host")
        assert not is_protected(machine)
        machine.run("nft", OWN_RULES)
        yield machine


def is_protected(host):
    assert host.show("ActiveState", "nginx") == "active"
    # `-e true` ends nc once it has connected. Without it, nc hangs for a minute if the rules load just then.
    return not host.box.succeeds("busybox", "nc", "-w", "5", WAN, "80", "-e", "true")


def fixes(host):
    findings = json.loads(host.sh("dnsproxy status -o json"))["findings"]
    return [finding["fix"] for finding in findings if finding["code"] == "saved-ruleset"]


def test_the_users_tables_load_at_the_boot(host):
    host.sh(f"visit {ADDRESSES['nginx']}; {SAVE}")
    saved = host.run("cat", CONF).stdout
    assert f"{ADDRESSES['nginx']} . " in saved, "the note of the refused packet names a control group too"
    host.reboot()
    assert is_protected(host), host.journal("dnsproxy-fallback")
    assert host.visit("host", NAMES["host"], ADDRESSES["nginx"]) == ["ok", "refused"]
    assert host.run("cat", CONF).stdout == saved


def test_they_load_when_nftables_restarts_beside_the_daemon(host):
    host.sh("nft delete table inet mine; systemctl restart nftables || true")
    wait_for(lambda: is_protected(host), "the user's tables", 30)


def test_status_names_the_file_and_its_fix_works(host):
    (fix,) = fixes(host)
    host.sh("nft delete table inet mine")  # as after a boot with the units of 0.5.0
    host.sh(fix)
    host.sh(fix.partition("then run: ")[2])
    assert fixes(host) == []
    assert is_protected(host)


def test_uninstall_names_the_file_and_its_fix_works(host):
    host.sh(f"{SAVE}; systemctl stop 'dnsproxy.s*'")
    host.sh("nft 'table inet dnsproxy-ended { set ended4 { type ipv4_addr; }; }'")  # as after a crash
    *_, warning, fix, _ = host.sh("dnsproxy uninstall --yes | grep -v ^deleted").splitlines()
    assert "dnsproxy" not in host.sh("nft list tables")
    assert warning.startswith(f"warning: {CONF}")
    tables = host.sh(f"{fix}\nsystemctl restart nftables; nft list tables")
    assert tables.splitlines() == ["table inet filter", "table inet mine"]  # The first is from Debian.
    assert host.sh("find /etc/systemd -name 'dnsproxy*'") == ""
