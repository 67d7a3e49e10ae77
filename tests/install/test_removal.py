"""What a removal tells the user. tests/system/test_package.py removes a real service."""

import errno
import json
import os
import shutil
from dataclasses import replace

import pytest
from helpers.guides.sets_guide import ADMIT, block
from helpers.router.restricted_host import ADDRESSES, restricted_host

from dnsproxy.errors import DnsproxyError, NetworkError
from dnsproxy.install import machine, removal


@pytest.mark.parametrize(("policy", "warns"), [(block(ADMIT, "yaml"), True), ("", False), ("a: [", False)])
def test_it_warns_of_the_users_sets_that_stay_empty(tmp_path, monkeypatch, policy, warns):
    folder = tmp_path / "etc/dnsproxy/policies.d"
    folder.mkdir(parents=True)
    (folder / "admit.yaml").write_text(policy)
    (folder.parent / "dnsproxy.yaml").write_text("{}")
    monkeypatch.setattr(removal, "ROOT", tmp_path)
    monkeypatch.setattr(removal.service, "show", lambda unit: {})
    monkeypatch.setattr(removal, "_lift_firewall", lambda file: True)
    said = "\n".join(removal.retire())
    assert ("4#inet#admit#home4, 6#inet#admit#home6" in said) == warns
    assert "nothing is restricted" not in said


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A folder that stands for a machine without a service."""
    monkeypatch.setattr(removal, "ROOT", tmp_path)
    monkeypatch.setattr(removal.service, "show", lambda unit: {})
    monkeypatch.setattr(removal.switching, "require_root", lambda: None)
    monkeypatch.setattr(removal, "systemctl", lambda *words: None)
    monkeypatch.setattr(removal, "_lift_firewall", lambda file: False)
    return tmp_path


@pytest.mark.parametrize(
    ("resolvers", "listening", "warns"),
    [
        (["127.0.0.1"], [], True),
        (["127.0.0.1", "10.0.0.1"], [], False),
        (["127.0.0.1"], ["127.0.0.1"], False),
    ],
    ids=["only the proxy", "a second server", "another resolver in its place"],
)
def test_it_warns_if_the_machine_asks_only_the_stopped_proxy(root, monkeypatch, resolvers, listening, warns):
    (root / "etc/dnsproxy").mkdir(parents=True)
    (root / "etc/dnsproxy/dnsproxy.yaml").write_text("listen: ['127.0.0.1:53']")
    facts = replace(machine.inspect(), resolvers=tuple(resolvers), dns_listeners=frozenset(listening))
    monkeypatch.setattr(machine, "inspect", lambda: facts)
    assert ("only DNS server is 127.0.0.1" in "\n".join(removal.uninstall())) == warns


@pytest.mark.kernel
def test_the_printed_commands_remove_our_addresses_from_the_users_sets_and_no_others(root):
    four, six = ADDRESSES["one"]
    with restricted_host("own table") as host:
        assert host.edit("allow: [one.example.com:443, two.example.com]") == ""
        host.machine.run("nft", f"add element inet filter allowed4_ports {{ {four} . tcp . 22 }}")
        host.look_up("one")
        host.look_up("two")
        host.site.stop()
        shutil.copytree(host.site.policies, root / "etc/dnsproxy/policies.d")
        (root / "etc/dnsproxy/dnsproxy.yaml").write_text(json.dumps({"sets": {"with_ports": host.sets}}))

        said = host.machine.call(lambda: list(removal.uninstall()))
        stays = "2 elements of dnsproxy stay in your set inet filter allowed4_ports, for one.example.com."
        assert stays in "\n".join(said)
        host.machine.run("sh", "-ec", "\n".join(line for line in said if line.startswith("  nft ")))
        left = [host.open_services(address) for address in (four, six, *ADDRESSES["two"])]
        assert left == [{"22/tcp"}, set(), set(), set()]


@pytest.mark.parametrize("is_running", [False, True])
def test_without_a_service_the_rules_of_a_run_by_hand_go_too(root, monkeypatch, is_running):
    def lift(file):
        if is_running:
            raise NetworkError("the daemon is running")
        return True

    monkeypatch.setattr(removal, "_lift_firewall", lift)
    first, *_ = removal.uninstall()
    assert first.startswith("warning: the daemon is running" if is_running else "the firewall rules")


def undeletable_state(root, monkeypatch, code):
    state, rmdir = root / "var/lib/dnsproxy", os.rmdir
    (state / "saved").mkdir(parents=True)

    def refuse_state(path, **options):
        if str(path) == str(state):
            raise OSError(code, os.strerror(code), path)
        rmdir(path, **options)

    monkeypatch.setattr(os, "rmdir", refuse_state)
    return state


def test_a_mount_point_is_emptied_and_the_removal_goes_on(root, monkeypatch):
    state, logs = undeletable_state(root, monkeypatch, errno.EBUSY), root / "var/log/dnsproxy"
    logs.mkdir(parents=True)
    assert f"emptied {state}, which is a mount point" in list(removal.uninstall())
    assert (list(state.iterdir()), logs.exists()) == ([], False)


def test_what_cannot_be_deleted_is_an_error(root, monkeypatch):
    undeletable_state(root, monkeypatch, errno.EROFS)
    with pytest.raises(DnsproxyError, match="var/lib/dnsproxy: Read-only file system"):
        list(removal.uninstall())
