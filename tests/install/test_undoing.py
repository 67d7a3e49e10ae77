"""`init --undo` below a folder, and the steps of `init --now`."""

import errno
import json
import os
import shlex
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from dnsproxy.errors import DnsproxyError
from dnsproxy.install import drop_ins, installed, steps, switching, undoing
from dnsproxy.install.setups import POLICIES, SETTINGS, UNITS, Setup
from dnsproxy.sources import inputs

RELEASED = json.loads((Path(__file__).parents[1] / "releases/59c5214/init.json").read_text())


def files(root):
    return {path: path.read_text() for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    "use",
    ["unit php8.4-fpm", "unit worker@", "unit backup.timer", "user 4321", "dyndns --fqdn a.example.com"],
)
def test_other_endpoints_stay_as_they_were(run, tmp_path, use):
    run("unit nginx")
    before = files(tmp_path / POLICIES), drop_ins.written(tmp_path)
    assert "wrote" in run(use)
    assert "moved" in run(f"{use} --undo")
    assert (files(tmp_path / POLICIES), drop_ins.written(tmp_path)) == before
    assert "has not set up" in run(f"{use} --undo")


@pytest.mark.parametrize("has_proxy", [False, True])
def test_the_last_record_names_what_stays(run, tmp_path, has_proxy):
    if has_proxy:
        run("unit nginx")
    run("dyndns --fqdn a.example.com")
    run("dyndns --fqdn b.example.com")
    assert len(run("dyndns --fqdn a.example.com --undo").splitlines()) == 1
    said = run("dyndns --undo")
    _, command = said.split("to erase the password: ")
    assert shlex.split(command) == ["truncate", "-s", "0", f"{tmp_path}/etc/dnsproxy/dyndns-password"]
    assert ("systemctl disable --now dnsproxy-dyndns" in said) == (not has_proxy)


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize(
    ("written", "asked"),
    [
        ("www.müller.example", "www.müller.example"),
        ("www.müller.example", "www.xn--mller-kva.example"),
        ("www.xn--mller-kva.example", "www.Müller.example"),
        ("WWW.example.com", "www.example.com."),
    ],
)
def test_a_record_is_found_by_any_spelling_of_its_name(run, tmp_path, written, asked, is_first):
    for name in (written, "other.example.com") if is_first else ("other.example.com", written):
        run(f"dyndns --fqdn {name}")
    assert "has not set up" in run("dyndns --fqdn ü..example --undo")
    assert "moved" in run(f"dyndns --fqdn {asked} --undo")
    (staying,) = files(tmp_path / POLICIES).values()
    assert "other.example.com" in staying


@pytest.mark.parametrize(
    ("use", "owner", "step"),
    [
        ("host", shutil, "copystat"),
        ("host", Path, "mkdir"),
        ("host", Path, "write_text"),
        ("unit nginx", Path, "mkdir"),
        ("unit nginx", Path, "write_text"),
    ],
)
def test_a_full_disk_is_an_error_after_which_the_command_can_be_repeated(run, tmp_path, use, owner, step):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    run(use)
    before = files(tmp_path)
    kind, *names = use.split()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, step, fail)
        with pytest.raises(DnsproxyError, match="No space left on device"):
            list(undoing.undo(tmp_path, kind, names))
    assert before.items() <= files(tmp_path).items()
    assert not files(tmp_path / undoing.ASIDE)
    assert "moved" in run(f"{use} --undo")


RECORD = json.dumps(
    {
        "apiVersion": "dyndns.contrib.strato.com/v1alpha1",
        "kind": "Domain",
        "metadata": {"name": "b"},
        "spec": {"fqdn": "b.example.com", "enabled": True, "password": {"credential": "dyndns-password"}},
    }
)


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("kind: Domain\nspec: [", id="invalid YAML"),
        pytest.param(RECORD.replace("Domain", "Domian"), id="a misspelt kind"),
        pytest.param(f"apiVersion: v1\nkind: List\nitems: [{RECORD}]", id="in a List"),
    ],
)
def test_another_record_keeps_the_service_and_the_password(run, tmp_path, text):
    run("dyndns --fqdn a.example.com")
    (tmp_path / POLICIES / "other.yaml").write_text(text)
    (line,) = run("dyndns --undo").splitlines()
    assert line.startswith("moved")


@pytest.mark.parametrize(("file", "prefix"), [("other.yaml", "# "), (".hidden.yaml", "")])
def test_a_record_that_the_daemon_does_not_read_needs_no_password(run, tmp_path, file, prefix):
    run("dyndns --fqdn a.example.com")
    (tmp_path / POLICIES / file).write_text(f"{prefix}{RECORD}\n")
    assert "to erase the password" in run("dyndns --undo")


@pytest.mark.parametrize(
    ("file", "text", "expected"),
    [
        (".hidden.yaml", RECORD, "placeholder.yaml"),
        ("kustomization.yaml", "resources: []", "placeholder.yaml"),
        ("package.json", "{}", "placeholder.yaml"),
        ("other.yaml", RECORD, "other.yaml"),
    ],
)
def test_the_daemon_has_a_file_to_read_after_the_last_policy_is_gone(run, tmp_path, file, text, expected):
    run("unit php8.4-fpm")
    (tmp_path / POLICIES / file).write_text(text)
    run("unit php8.4-fpm --undo")
    assert [path for path, _ in inputs.texts([tmp_path / POLICIES])] == [str(tmp_path / POLICIES / expected)]


@pytest.mark.parametrize("has_placeholder", [False, True])
def test_an_unreadable_file_does_not_count_as_a_policy_that_stays(run, tmp_path, has_placeholder):
    run("unit php8.4-fpm")
    placeholder = tmp_path / POLICIES / "placeholder.yaml"
    if has_placeholder:
        placeholder.write_text("# edited\n")
    (tmp_path / POLICIES / "broken.yaml").symlink_to("missing")
    run("unit php8.4-fpm --undo")
    assert (placeholder.read_text() == "# edited\n") == has_placeholder


def test_edits_are_kept_and_a_typo_is_no_obstacle(run, tmp_path):
    run("unit php8.4-fpm")
    mine = tmp_path / UNITS / "php8.4-fpm.service.d/mine.conf"
    mine.write_text("[Service]\n")
    (tmp_path / POLICIES / "learned_default_php8-4-fpm.yaml").write_text("my: [")
    (tmp_path / SETTINGS).write_text("typo: [")
    run("unit php8.4-fpm --undo")
    assert list(mine.parent.iterdir()) == [mine]
    assert "my: [" in files(tmp_path / "etc/dnsproxy/undone").values()
    assert [path.name for path in files(tmp_path / POLICIES)] == ["placeholder.yaml"]
    _, policy = inputs.load(inputs.texts([tmp_path / POLICIES]), None)
    assert policy.notes == []


def test_a_shared_endpoint_is_left_to_the_user(run, tmp_path):
    run("unit nginx")
    policy = tmp_path / POLICIES / "unit-nginx.yaml"
    policy.write_text(policy.read_text().replace('"nginx.service"', "nginx.service, php.service"))
    before = files(tmp_path)
    assert "remove nginx.service there" in run("unit nginx --undo")
    assert files(tmp_path) == before


@pytest.mark.parametrize("use", ["host", "router", "docker"])
def test_a_use_of_the_last_release_is_undone(run, tmp_path, use):
    for path, text in RELEASED[use].items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    assert installed.find(tmp_path).settings.firewall.governs
    run(f"{use} --undo")
    assert not installed.find(tmp_path).settings.firewall.governs


def test_one_interface_of_a_router_is_undone(run, tmp_path):
    run("router --inside br-lan --inside port")
    run("router --inside port --undo")
    assert list(installed.find(tmp_path).settings.firewall.inside) == ["br-lan"]


def test_broken_settings_still_name_their_table(tmp_path):
    (tmp_path / "settings").write_text("# table: inet old\nsets: {table: inet mine}\ntypo: [")
    assert switching.settings_or_guess(tmp_path / "settings").sets.table == ("inet", "mine")


def test_now_refuses_another_root(run, tmp_path):
    assert "--now cannot be used with --root" in run("host --now")
    assert not files(tmp_path)


@pytest.mark.parametrize("step", ["editor file", "echo firewall"])
def test_now_stops_before_a_step_for_the_user(capfd, step):
    setup = Setup({}, ["dnsproxy first", step, "echo last"], manual={"echo firewall": "changes a firewall"})
    assert not steps.run(setup, ["echo", "ran"])
    said = capfd.readouterr().out
    assert "ran first\n" in said
    assert said.endswith(f"Next:\n  {step}\n  echo last\n")


def test_now_stops_at_a_step_that_fails(capfd):
    with pytest.raises(DnsproxyError, match="`exit 7` failed with exit code 7"):
        steps.run(Setup({}, ["exit 7", "echo last"]), [])
    assert capfd.readouterr().out.endswith("Next:\n  exit 7\n  echo last\n")


def write_policy(root, file, labels):
    head = f"apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {{name: {file.replace('_', '-')}}}\n"
    spec = f"spec: {{endpointSelector: {{matchLabels: {labels}}}, allow: [example.com]}}\n"
    (root / POLICIES / file).write_text(head + spec)


def test_a_policy_that_restricts_others_too_is_not_taken_away(run, tmp_path):
    run("unit nginx cron")
    write_policy(tmp_path, "learned_default_nginx.yaml", "{}")
    before = files(tmp_path)
    assert "also applies to default/cron" in run("unit nginx --undo")
    assert files(tmp_path) == before


def test_undoing_a_router_frees_its_devices_and_no_service(run, tmp_path):
    run("router --inside br-lan --inside port")
    run("unit nginx")
    (tmp_path / POLICIES / "tv.yaml").write_text(
        "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: tv, labels: {device: tv}}, "
        "spec: {addresses: [192.168.1.20]}}"
    )
    write_policy(tmp_path, "learned_default_nginx.yaml", "{unit: nginx}")
    write_policy(tmp_path, "mine.yaml", "{device: tv}")
    staying = files(tmp_path / POLICIES)
    for prefix in "learned", "allowed", "reviewed":
        write_policy(tmp_path, f"{prefix}_default_tv.yaml", "{device: tv}")
    assert "moved" not in run("router --inside port --undo")
    assert "mine.yaml" in run("router --undo")
    assert files(tmp_path / POLICIES) == staying


def test_the_former_settings_are_kept(run, tmp_path):
    run("host")
    settings = (tmp_path / SETTINGS).read_text()
    run("host --undo")
    assert settings in files(tmp_path / "etc/dnsproxy/undone").values()


@pytest.mark.parametrize(
    ("use", "settings"), [("host", "# mine\nfirewall:\n  host: true\n"), ("docker", "docker: {}")]
)
def test_settings_still_load_after_their_only_key_is_undone(run, tmp_path, use, settings):
    run("host")
    (tmp_path / SETTINGS).write_text(settings)
    assert "changed" in run(f"{use} --undo")
    assert not inputs.settings(tmp_path / SETTINGS).firewall.governs


@pytest.mark.parametrize("file", [SETTINGS, f"{POLICIES}/mine.yaml"])
def test_the_daemon_is_not_restarted_into_an_error(run, tmp_path, file):
    run("host")
    (tmp_path / file).write_text("typo: [")
    before = files(tmp_path)
    assert "firewall off --all" in run("host --undo")
    assert files(tmp_path) == before


def test_a_freed_service_is_told_of_the_policy_of_the_host(run):
    run("host")
    run("unit nginx")
    assert "follows the host's policy" in run("unit nginx --undo")


def test_now_prints_a_brief_status(capfd):
    assert steps.run(Setup({}, ["dnsproxy status"]), ["echo"])
    assert capfd.readouterr().out == "+ dnsproxy status\nstatus --brief\n"


def test_a_restart_is_followed_by_a_reload_since_it_applies_no_held_edit(tmp_path, monkeypatch):
    machine = Mock()
    machine._ask_daemon.return_value.returncode = 0
    for name in "systemctl", "_ask_daemon", "boot", "switching", "inputs":
        monkeypatch.setattr(undoing, name, getattr(machine, name))
    monkeypatch.setattr(undoing, "service", Mock(SERVICES=["dnsproxy.service"]))
    undoing._put_in_force(undoing.Changes(settings="{}"), tmp_path / SETTINGS)
    commands = [call.args[0] for call in machine.mock_calls if call[0] in ("systemctl", "_ask_daemon")]
    assert commands == ["daemon-reload", "restart", "reload"]
