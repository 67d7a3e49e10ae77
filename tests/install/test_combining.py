"""A further `dnsproxy init` on a machine that has a use. system/test_server.py starts what it writes."""

import json
import os
import shutil
import stat
from itertools import permutations
from pathlib import Path

import pytest
from helpers.variants import exhaustive_after

from dnsproxy.cli import init
from dnsproxy.install import dnsmasq, setups
from dnsproxy.install.setups import DYNDNS_UNIT, PASSWORD, POLICIES, PROXY_UNIT, SETTINGS
from dnsproxy.sources import inputs
from dnsproxy.sources.files import load_documents

USES = "router", "host", "docker", "dyndns --fqdn home.example.org"
TREE = Path(__file__).parents[2]
RELEASED = json.loads((TREE / "tests/releases/c437d6b/init.json").read_text())
DNSMASQ = {"dns_listeners": frozenset({"192.168.1.1"})}


@pytest.fixture(autouse=True)
def _installed_as_in_the_manual(monkeypatch):
    monkeypatch.setattr(init, "_program", lambda: [setups.PROGRAM])


def contents(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def write(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)


def assert_has_all_uses(root):
    settings = inputs.settings(root / SETTINGS)
    assert (settings.firewall.inside, settings.firewall.host) == (["br-lan"], True)
    assert settings.docker is not None
    assert settings.dns.intercept == "selected"
    assert ("192.168.1.1", 53) in settings.listen
    assert settings.upstream.servers == []
    loaded = load_documents(settings)
    assert [statement.audit for statement in loaded.policy.statements] == [True] * 3
    assert [domain.hostname for domain in loaded.records.domains] == ["home.example.org"]
    assert {path.name for path in (root / f"{PROXY_UNIT}.d").iterdir()} >= {"engine.conf", "password.conf"}
    assert (root / PROXY_UNIT).read_text() == (TREE / "config/systemd/dnsproxy.service").read_text()
    text = (root / SETTINGS).read_text()
    assert "dnsproxy-dyndns" not in text
    assert text.count("After a change") == 1


@pytest.mark.parametrize("order", exhaustive_after(2, permutations(USES)), ids=lambda order: ",".join(order))
def test_all_uses_end_in_one_service_in_any_order(run, tmp_path, order):
    run(order[0])
    for use in order[1:]:
        said = run(use)
        assert "  systemctl restart dnsproxy\n" in said
        assert ("disable --now dnsproxy-dyndns" in said) == ("dyndns" in order[0])
    assert_has_all_uses(tmp_path)
    assert (tmp_path / DYNDNS_UNIT).exists() == ("dyndns" in order[0])
    before = contents(tmp_path)
    for use in order:
        # The daemon runs by now, and must not be taken for another DNS server.
        assert "Next" in run(use, dns_listeners=frozenset({"192.168.1.1"}))
    assert contents(tmp_path) == before


@pytest.mark.parametrize(("use", "unit"), [("host", PROXY_UNIT), ("dyndns", DYNDNS_UNIT)])
def test_a_first_init_closes_the_folder_and_a_further_one_repeats_a_missed_step(run, tmp_path, use, unit):
    for _ in range(2):
        assert "chmod 750 /etc/dnsproxy" in run(use).partition("systemctl enable")[0]
        assert list(tmp_path.rglob("private.conf")) == [tmp_path / f"{unit}.d/private.conf"]


@pytest.mark.parametrize(("path", "is_private"), [("dns-query", False), ("a1b2c3", True)])
def test_an_older_folder_is_closed_only_for_a_token(run, tmp_path, path, is_private):
    run(f"host --upstream https://9.9.9.9/{path}#dns.test")
    (tmp_path / f"{PROXY_UNIT}.d/private.conf").unlink()
    assert ("chmod 750 /etc/dnsproxy" in run("host")) == is_private
    run("dyndns --fqdn home.example.org")
    assert [file.parent.name for file in tmp_path.rglob("private.conf")] == [
        "dnsproxy.service.d"
    ] * is_private


def test_the_proxy_can_read_a_folder_that_was_closed_for_dyndns_alone(run, tmp_path):
    run("dyndns --fqdn home.example.org")
    units = tmp_path / "etc/systemd/system"
    (units / "dnsproxy-dyndns.service.d").mkdir(exist_ok=True)
    (units / "dnsproxy-dyndns.service.d/private.conf").write_text("[Service]\n")
    run("host")
    assert "SupplementaryGroups=dnsproxy-files" in (units / "dnsproxy.service.d/private.conf").read_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", RELEASED)
@pytest.mark.parametrize("release", ["c437d6b", "3185caf"])
def test_it_adds_to_the_files_of_a_release(run, tmp_path, release, first):
    write(tmp_path, json.loads((TREE / "tests/releases" / release / "init.json").read_text())[first])
    for use in USES:
        assert "Next" in run(use)
    assert_has_all_uses(tmp_path)


def test_edits_comments_modes_and_links_stay(run, tmp_path):
    mine = "# Mine.\nlisten:\n- '192.168.1.1:53'  # LAN\nfirewall:\n    inside: [br-lan]\n"
    mine += "\n# Quiet.\nlog: {level: error}\n"
    run("router")
    write(tmp_path, {"kept-in-git.yaml": mine, PROXY_UNIT: "# My unit.\n", PASSWORD: "secret"})
    (tmp_path / "kept-in-git.yaml").chmod(0o640)
    (tmp_path / SETTINGS).unlink()
    (tmp_path / SETTINGS).symlink_to(tmp_path / "kept-in-git.yaml")
    assert "dnsproxy.service differs from the default and was not changed" in run("host")
    assert "secret" not in run(USES[3])
    added = "    # The programs of this machine follow the policies of the endpoint `host`.\n    host: true\n"
    text = (tmp_path / "kept-in-git.yaml").read_text()
    assert text.startswith(mine.partition("\n\n")[0] + "\n" + added)
    assert text.endswith("\n\n# Quiet.\nlog: {level: error}\n")
    assert (tmp_path / SETTINGS).stat().st_mode & 0o777 == 0o640
    assert [(tmp_path / path).read_text() for path in (PROXY_UNIT, PASSWORD)] == ["# My unit.\n", "secret"]


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_settings_that_windows_has_saved_are_combined(run, tmp_path, encoding, newline):
    run("router")
    file = tmp_path / SETTINGS
    mine = file.read_text() + "  # Café\n"
    file.write_text(mine, encoding, newline=newline)
    assert "changed" not in run("router")
    assert "changed" in run("host")
    added = "  # The programs of this machine follow the policies of the endpoint `host`.\n  host: true\n"
    expected = mine.replace("  # Café", added + "  # Café")
    assert file.read_bytes() == expected.encode()


def test_a_password_in_a_drop_in_of_dyndns_stays_private(run, tmp_path):
    run(USES[3])
    write(tmp_path, {f"{DYNDNS_UNIT}.d/mine.conf": "[Service]\nEnvironment=PASSWORD=sesame\n"})
    (tmp_path / f"{DYNDNS_UNIT}.d/mine.conf").chmod(0o600)
    assert "sesame" not in run("router")
    copy = tmp_path / f"{PROXY_UNIT}.d/mine.conf"
    assert "sesame" in copy.read_text()
    assert copy.stat().st_mode & 0o777 == 0o600


def test_the_steps_do_not_delete_an_edited_unit_of_dyndns(run, tmp_path):
    run(USES[3])
    assert f"  rm -r /{DYNDNS_UNIT}*\n" in run("router")
    unit = tmp_path / DYNDNS_UNIT
    unit.write_text(unit.read_text().replace("[Service]", "[Service]\nEnvironmentFile=/etc/passwords"))
    said = run("router")
    assert "disable --now dnsproxy-dyndns" in said
    assert "  rm " not in said
    assert f"/{DYNDNS_UNIT} has local changes" in said


def test_it_adds_to_the_sample_with_every_setting(run, tmp_path):
    sample = (TREE / "config/dnsproxy.yaml").read_text()
    write(tmp_path, {SETTINGS: sample})
    for use in USES:
        assert "Next" in run(use)
    lines = (tmp_path / SETTINGS).read_text().splitlines()
    changed = [new for old, new in zip(sample.splitlines(), lines, strict=True) if old != new]
    assert changed == [
        'listen: ["127.0.0.1:53", "[::1]:53", "192.168.1.1:53"]',
        '  inside: ["br-lan"]',
        "  host: true",
        'docker: {"dns": []}',
    ]


def test_a_deleted_first_policy_does_not_come_back(run, tmp_path):
    run("router")
    (tmp_path / POLICIES / "audit.yaml").unlink()
    assert "Next" in run("router")
    assert not list((tmp_path / POLICIES).iterdir())


def test_the_first_policy_goes_into_the_folder_of_the_settings(run, tmp_path):
    write(tmp_path, {SETTINGS: "policy: {directory: /srv/policies}\n"})
    run("host")
    assert [path.name for path in (tmp_path / "srv/policies").iterdir()] == ["audit-host.yaml"]


def test_a_further_interface_and_a_further_record_are_added(run, tmp_path):
    addresses = {"br-lan": ["192.168.1.1"], "guests": ["192.168.2.1"]}
    for use in (
        "router --inside br-lan",
        "router --inside guests",
        "dyndns",
        USES[3],
        "dyndns --fqdn b.example",
    ):
        assert "Next" in run(use, addresses=addresses)
    settings = inputs.settings(tmp_path / SETTINGS)
    assert settings.firewall.inside == ["br-lan", "guests"]
    assert list(map(str, settings.listen)) == ["192.168.1.1:53", "192.168.2.1:53"]
    records = load_documents(settings).records.domains
    assert {record.hostname for record in records} == {"home.example.org", "b.example"}


def test_of_the_unchanged_files_only_a_password_is_listed(run, tmp_path):
    assert "kept" not in run("router")
    assert "kept" not in run(USES[3])
    again = run(USES[3]).splitlines()
    assert "note    all files are in place already" in again
    assert [line for line in again if line.startswith("kept")] == [f"kept    {tmp_path / PASSWORD}"]


def test_a_further_record_needs_no_restart_once_there_is_a_password(run, tmp_path):
    run("router")
    assert "restart" in run(USES[3])
    assert "restart" in run(USES[3]), "the steps have not been run"
    (tmp_path / PASSWORD).write_text("secret")
    steps = run("dyndns --fqdn b.example").partition("/etc:\n")[2].split("\n  ")
    assert [step.strip() for step in steps if "groupadd" not in step] == [
        "systemctl enable --now dnsproxy",
        "systemctl reload dnsproxy",
        "dnsproxy domains list",
    ]


@pytest.mark.parametrize("order", [("router", "host"), ("host", "router")])
def test_a_restricted_host_lets_the_queries_of_its_devices_server_pass(run, tmp_path, monkeypatch, order):
    run(order[0], **DNSMASQ)
    before = contents(tmp_path)
    assert "would loop" in run(order[1], **DNSMASQ), "its user is not known"
    assert contents(tmp_path) == before
    monkeypatch.setattr(init, "_users", lambda _: ["dnsmasq"])
    run(order[1], **DNSMASQ)
    assert inputs.settings(tmp_path / SETTINGS).firewall.resolver_users == ["dnsmasq"]


@pytest.mark.parametrize("router", ["router", "router --upstream 192.0.2.1"])
def test_a_dnsmasq_that_asks_systemd_resolved_has_to_change_first(run, tmp_path, monkeypatch, router):
    monkeypatch.setattr(init, "_other_dns_servers", lambda: {7: "dnsmasq"})
    monkeypatch.setattr(init, "_users", lambda _: ["dnsmasq"])
    monkeypatch.setattr(dnsmasq, "asks_resolved", lambda pid: pid == 7)
    assert "Next" in run(router, **DNSMASQ)
    before = contents(tmp_path)
    assert "resolv-file=/run/systemd/resolve/resolv.conf" in run("host", **DNSMASQ)
    assert contents(tmp_path) == before


def test_the_advice_for_a_dnsmasq_of_guests_names_the_settings_of_its_manager(run, monkeypatch):
    monkeypatch.setattr(init, "_other_dns_servers", lambda: {7: "dnsmasq"})
    monkeypatch.setattr(init, "_users", lambda _: ["dnsmasq"])
    monkeypatch.setattr(dnsmasq, "asks_resolved", lambda _: True)
    monkeypatch.setattr(dnsmasq, "guest_addresses", lambda *_: ["192.168.1.1"])
    assert "Next" in run("router", **DNSMASQ)
    assert "virsh net-edit" in run("host", **DNSMASQ)


def test_no_note_asks_to_exempt_a_server_that_init_exempts(run, monkeypatch):
    monkeypatch.setattr(init, "_users", lambda _: ["dnsmasq"])
    addresses = {"br-lan": ["192.168.1.1"], "lxcbr0": ["10.0.3.1"]}
    facts = {"addresses": addresses, "dns_listeners": frozenset(["192.168.1.1", "10.0.3.1"])}
    assert "Next" in run("router --inside br-lan --upstream 192.0.2.1", **facts)
    said = " ".join(run("host", **facts).split())
    assert "queries from the user dnsmasq are not filtered" in said
    assert "will also apply" not in said


@pytest.mark.parametrize(
    ("files", "command", "message"),
    [
        ({SETTINGS: "firewal: {}"}, "router", "dnsproxy.yaml:1:1"),
        (
            {SETTINGS: "upstream: {servers: [192.0.2.1]}"},
            "router --upstream 192.0.2.2",
            "omit the option",
        ),
        ({SETTINGS: "sets: {backend: show}"}, "router", "the firewall would not be loaded"),
        ({SETTINGS: "dns: {servers: &none []}\nfirewall: {inside: *none}"}, "router", "yourself"),
        ({f"{POLICIES}/mine.yaml": RELEASED["router"][setups.FIRST_POLICY] + "\n"}, "router", "everybody"),
        ({f"{POLICIES}/domain.yaml": "kind: Domain\nspec: ["}, "dyndns", "domain.yaml:"),
        ({f"{PROXY_UNIT}.d": "a file"}, "docker", "nothing was written"),
    ],
)
def test_at_an_obstacle_nothing_changes(run, tmp_path, files, command, message):
    run("host")
    shutil.rmtree(tmp_path / f"{PROXY_UNIT}.d")
    write(tmp_path, files)
    before = contents(tmp_path)
    assert message in run(command)
    assert contents(tmp_path) == before


@pytest.mark.parametrize(("use", "facts"), [("sets", {}), ("router", DNSMASQ), ("host", {})])
def test_the_upstream_servers_of_dyndns_alone_stay_when_a_proxy_is_added(run, tmp_path, use, facts):
    run(USES[-1])
    with (tmp_path / SETTINGS).open("a") as settings:
        settings.write("upstream: {servers: [192.0.2.1]}\n")
    assert "it forwards to 192.0.2.1" in run(use, **facts)


@pytest.mark.parametrize(
    ("upstream", "use", "words"),
    [
        ("{servers: [100.100.100.100]}", "host", "replace it in upstream.servers"),
        ("{resolv_conf: /run/other.conf}", "sets", "it forwards to 192.0.2.7"),
    ],
)
def test_the_upstream_of_dyndns_alone_is_not_taken_over_if_it_would_loop(run, tmp_path, upstream, use, words):
    run(USES[-1])
    with (tmp_path / SETTINGS).open("a") as settings:
        settings.write(f"upstream: {upstream}\n")
    assert words in run(use, resolvers=("192.0.2.7",))


@pytest.mark.parametrize("earlier", ["router", "docker"])
def test_a_host_is_not_added_while_the_upstream_is_the_server_of_tailscale(run, tmp_path, earlier):
    run(f"{earlier} --upstream 100.100.100.100")
    before = contents(tmp_path)
    assert "replace it in upstream.servers" in run("host")
    assert contents(tmp_path) == before


def test_a_full_disk_at_the_last_file_undoes_the_others(run, tmp_path, monkeypatch):
    write(tmp_path, RELEASED["router"])
    before = contents(tmp_path)
    failures = iter([False, True])

    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            return
        if next(failures, False):
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    assert "No space left on device; nothing was written" in run("host")
    assert contents(tmp_path) == before


def test_it_updates_the_units_of_0_4_0(run, tmp_path):
    write(tmp_path, json.loads((TREE / "tests/releases/59c5214/init.json").read_text())["host"])
    assert "differs from the default" not in run("host")
    for path, text in setups.proxy_units([setups.PROGRAM]).items():
        assert (tmp_path / path).read_text() == text
