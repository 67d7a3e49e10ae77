"""All commands and the dashboard read, check and write policy files in the same way."""

import asyncio
import fcntl
import json
import os
from unittest.mock import Mock

import pytest
import yaml
from helpers.commands.admin_world import CI, POLICY, World
from helpers.counting import calls_of

from dnsproxy import config
from dnsproxy.admin import drafts
from dnsproxy.cli import policy_files
from dnsproxy.cli.client import Admin
from dnsproxy.cli.learn import ALL_ALLOWED
from dnsproxy.errors import DnsproxyError, DocumentError, NetworkError
from dnsproxy.explain.entries import saving
from dnsproxy.explain.entries.recipients import Recipient
from dnsproxy.install.doctor import checks
from dnsproxy.install.doctor.settings import checked_files
from dnsproxy.rules import containers
from dnsproxy.sources.documents import documents, loading, parsing

SETTINGS = """
listen: ["10.1.0.1:53"]
upstream: {servers: [192.0.2.53]}
firewall: {inside: [br0]}
policy: {saved: saved}
"""
ENDPOINT = POLICY.partition("---")[0]
LEARNED = """apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: learned-ci}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow:
  - old.example.net:443  # für updates
"""
NAME = "new.example.net"
SEEN = {
    "type": "name",
    "name": f"{NAME}.",
    "endpoint-id": CI,
    "verdict": "audited",
    "reason": "no rule allows this name",
    "rule": None,
    "count": 2,
    "first-time": "2026-12-01T01:02:03.000004Z",
    "last-time": "2026-12-01T01:02:03.000004Z",
}
WRITERS = {"learn": ("learn", "ci", "--apply"), "allow": ("allow", NAME, "-e", "ci", "--save")}
BROKEN_RECORD = "kind: Domain\nspec: {fqdn: [\n"


@pytest.fixture
def policy(request, tmp_path):
    """The file to which the writer of the test adds its entry."""
    (tmp_path / "dnsproxy.yaml").write_text(SETTINGS)
    (tmp_path / "saved").mkdir()
    (tmp_path / "policies.d").mkdir()
    (tmp_path / "policies.d/ci.yaml").write_text(ENDPOINT)
    kind = "saved" if "[dashboard" in request.node.name else "learned"
    path = tmp_path / f"policies.d/{kind}_default_ci.yaml"
    path.write_text(LEARNED)
    return path


@pytest.fixture
def run(dnsproxy, daemon, policy, tmp_path):
    daemon.says("GET /v1/seen", [SEEN])
    daemon.has_nothing_to_add()
    daemon.says("GET /v1/why", {"details": []})
    daemon.says("POST /v1/reload", {"reloaded": True, "faults": []})
    return lambda *words: dnsproxy(*words, "--config", tmp_path / "dnsproxy.yaml")


@pytest.fixture
def world(policy):
    world = World(f"{ENDPOINT}---\n{LEARNED}")
    world.configure(directory=policy.parent)
    return world


@pytest.fixture(params=[*WRITERS, "dashboard"])
def add_entry(request, run, world):
    """Add an entry in one of the three ways, and return the errors."""

    async def click():
        try:
            draft = await drafts.draft(world.state, Recipient(world.endpoint()), NAME)
            return "".join(await drafts.write(world.state, draft))
        except DocumentError as error:
            return str(error)

    if request.param == "dashboard":
        return lambda: asyncio.run(click())
    return lambda: run(*WRITERS[request.param])[2]


def contents(folder):
    return {path: (path.is_symlink(), path.read_bytes()) for path in folder.rglob("*") if path.is_file()}


def move_behind_link(path, target):
    path.rename(target)
    path.symlink_to(os.path.relpath(target, path.parent))


@pytest.mark.parametrize("kind", ["plain", "link", "windows", "missing"])
def test_a_failed_reload_leaves_all_files_as_they_were(add_entry, daemon, world, policy, tmp_path, kind):
    if kind == "link":
        move_behind_link(policy, tmp_path / "checkout.yaml")
    elif kind == "windows":
        policy.write_text(LEARNED, "utf-8-sig", newline="\r\n")
    elif kind == "missing":
        policy.unlink()
        shared = LEARNED.replace("{matchLabels: {app: ci}}", "{}").replace("learned-ci", "shared")
        policy.with_name("shared.yaml").write_text(shared)
    fault = world.files.faults["policies"] = "other.yaml:1: is wrong"
    before, find = contents(tmp_path), daemon.find

    def fail_after_the_change(method, path):
        if contents(tmp_path) != before:
            daemon.says("POST /v1/reload", {"error": "reload failed", "faults": [fault]}, status=422)
        return find(method, path)

    daemon.find = fail_after_the_change
    assert fault in add_entry()
    assert contents(tmp_path) == before


def test_the_daemon_reads_the_restored_file_before_a_refused_save_ends(run, daemon, policy):
    read, find = [], daemon.find

    def refuse_the_change(method, path):
        if path.startswith("/v1/reload"):
            read.append(policy.read_text())
            daemon.says(
                "POST /v1/reload",
                {"error": "reload failed", "faults": ["wrong"]},
                status=200 if read[-1] == LEARNED else 422,
            )
        return find(method, path)

    daemon.find = refuse_the_change
    assert "nothing was saved" in run(*WRITERS["learn"])[2]
    assert [text == LEARNED for text in read[-2:]] == [False, True]


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize("broken", ["policies.d/other.yaml", "dnsproxy.yaml", "only-for-the-daemon"])
def test_an_error_in_another_file_says_that_nothing_was_saved(run, daemon, policy, tmp_path, writer, broken):
    (tmp_path / broken).write_text("a: [")
    daemon.says("POST /v1/reload", {"error": "reload failed", "faults": [broken]}, status=422)
    code, _, err = run(*WRITERS[writer])
    assert (code, policy.read_text()) == (3, LEARNED)
    assert broken in err
    assert "nothing was saved" in err


@pytest.mark.parametrize("slow_reload", [1, 2], ids=["before the write", "after it"])
def test_a_reload_that_takes_too_long_tells_whether_the_entry_was_saved(
    run, policy, monkeypatch, slow_reload
):
    effects = [None] * (slow_reload - 1) + [NetworkError("the change may still apply")]
    monkeypatch.setattr(Admin, "_await_change", Mock(side_effect=effects))
    code, _, err = run(*next(iter(WRITERS.values())))
    is_saved = slow_reload == 2
    assert (code, policy.read_text() != LEARNED, "nothing was saved" not in err) == (4, is_saved, is_saved)


@pytest.mark.parametrize("writer", WRITERS)
def test_a_command_parses_each_unchanged_file_once(run, monkeypatch, writer):
    calls = calls_of(monkeypatch, parsing, "_split")
    assert run(*WRITERS[writer])[0] == 0
    assert [parsed.text for parsed, _ in calls].count(ENDPOINT) == 1


@pytest.mark.parametrize("writer", WRITERS)
def test_a_command_compiles_the_files_once_before_its_change_and_once_after(run, monkeypatch, writer):
    calls = calls_of(monkeypatch, loading, "assemble")
    assert run(*WRITERS[writer])[0] == 0
    assert len(calls) == 2


def test_a_link_stays_a_link(add_entry, policy, tmp_path):
    move_behind_link(policy, tmp_path / "checkout.yaml")
    assert add_entry() == ""
    assert policy.is_symlink()
    assert NAME in (tmp_path / "checkout.yaml").read_text()


def test_an_entry_is_added_to_a_file_that_windows_has_saved(add_entry, policy):
    policy.write_text(LEARNED, "utf-8-sig", newline="\r\n")
    assert add_entry() == ""
    assert policy.read_bytes().startswith(LEARNED.encode())
    assert NAME in policy.read_text()


def test_a_link_in_the_saved_folder_is_refused(add_entry, world, policy, tmp_path):
    world.configure(saved=tmp_path / "saved")
    (tmp_path / "other.yaml").write_text(LEARNED.replace("learned-ci", "saved-ci"))
    (tmp_path / "saved/saved_default_ci.yaml").symlink_to("../other.yaml")
    before = contents(tmp_path)
    assert "links are not allowed in policy.saved" in add_entry()
    assert contents(tmp_path) == before


@pytest.mark.parametrize("writer", WRITERS)
def test_a_chain_of_links_does_not_lead_out_of_the_saved_folder(run, policy, tmp_path, writer):
    move_behind_link(policy, tmp_path / "saved/rules")
    move_behind_link(tmp_path / "saved/rules", tmp_path / "other.yaml")
    before = contents(tmp_path)
    assert "links are not allowed in policy.saved" in run(*WRITERS[writer])[2]
    assert contents(tmp_path) == before


@pytest.mark.parametrize("words", [*WRITERS.values(), ("learn", "host", "--unit", "job", "--apply")], ids=str)
def test_the_folder_is_locked_until_the_reload(run, daemon, policy, monkeypatch, words):
    refusals = []

    def reload(*_, **_query):
        descriptor = os.open(policy.parent, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            refusals.append(error)
        os.close(descriptor)

    daemon.says("GET /v1/seen", [SEEN | {"senders": [{"unit": "job.service", "user": "root"}]}])
    monkeypatch.setattr(Admin, "post", reload)
    assert run(*words)[0] == 0
    assert len(refusals) == 2  # before and after the change


@pytest.mark.parametrize("words", [*WRITERS.values(), ("why", "old.example.net", "--files")], ids=str)
@pytest.mark.parametrize(
    ("text", "code"), [(BROKEN_RECORD, 0), (f"{LEARNED}---\n{BROKEN_RECORD}", 3)], ids=["alone", "mixed"]
)
def test_a_broken_dyndns_file_is_skipped_unless_it_has_policies(run, policy, words, text, code):
    policy.with_name("record.yaml").write_text(text)
    assert run(*words)[0] == code


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("apiVersion: v0\nkind: Domain\nmetadata: {name: home}\n", "for the kind Domain"),
        (BROKEN_RECORD, "wrong.yaml"),
        (
            ENDPOINT.replace("name: ci", "name: me").partition("spec")[0] + "spec: {users: [no-one]}",
            "unknown user",
        ),
    ],
    ids=["record", "syntax", "user"],
)
def test_doctor_reports_each_error_of_check_once(run, policy, monkeypatch, text, word):
    policy.with_name("wrong.yaml").write_text(text)
    monkeypatch.setattr(checks, "CHECKS", {"settings": checks.settings, "services": checks.services})
    rows = json.loads(run("doctor", "-o", "json")[1])
    (row,) = (row for row in rows if word in row["message"])
    assert row["result"] == "fail"
    assert row["check"] == ("services" if word == "unknown user" else "settings")
    assert row["message"] in run("check")[2]


def test_why_knows_that_docker_brings_the_firewall(run, policy, tmp_path):
    policy.write_text(LEARNED.replace(":443", ":443/TLS"))
    (tmp_path / "dnsproxy.yaml").write_text(SETTINGS.replace("firewall: {inside: [br0]}", "docker: {}"))
    code, answer, _ = run("why", "old.example.net:443", "--files")
    assert "under `allow`" not in answer
    assert code == 0


ENTRY_WITH = {
    "name": {"name": NAME},
    "pattern": {"pattern": "*.example.net"},
    "address": {"address": "2001:db8::/32"},
    "ports": {"name": NAME, "ports": [22, "80-82/tcp", "443/TLS", "ping"]},
    "cidrs": {"name": NAME, "cidrs": ["10.0.0.0/8", "fd00::/8"]},
    "cnames": {"name": NAME, "cnames": True},
    "sets": {"name": NAME, "set": "mine"},
    "follow": {"name": NAME, "set": "mine", "follow": True},
}


@pytest.mark.parametrize(
    "field", sorted(documents.Allow.model_fields.keys() - {"file", "subdomains", "exceptions"})
)
def test_each_field_of_an_entry_is_saved(run, policy, field):
    entry = ENTRY_WITH[field]
    run("allow", json.dumps(entry), "-e", "ci", "--save")
    saved = yaml.safe_load(policy.read_text())["spec"]["allow"][-1]
    assert documents.Allow.model_validate(saved) == documents.Allow.model_validate(entry)


def test_a_future_field_is_not_dropped(monkeypatch):
    class Extended(documents.Allow):
        max_age: int | None = None

    monkeypatch.setattr(documents, "Allow", Extended)
    proposal, _ = saving.read_entry("{name: a.test, maxAge: 0}")
    assert proposal.as_entry() == '{name: "a.test", maxAge: 0}'


@pytest.mark.parametrize(
    ("given", "written"),
    [
        ("{name: a.test, ports: [443], cidrs: [], set: [], follow: false}", '"a.test:443"'),
        ("{name: a.test, pattern: null, ports: [], cidrs: null}", '{name: "a.test", ports: []}'),
        (
            "{cnames: true, cidrs: [10.0.0.1], ports: [22], name: a.test}",
            '{name: "a.test", ports: [22], cidrs: ["10.0.0.1"], cnames: true}',
        ),
    ],
)
def test_an_entry_is_saved_in_its_usual_form(run, policy, given, written):
    _, shown, _ = run("allow", given, "-e", "ci", "--save")
    assert policy.read_text() == f"{LEARNED}  - {written}  # {saving.COMMENT}\n"
    assert '"' not in shown.partition("saved: ")[2], "this is also the form for a label"


@pytest.mark.parametrize(("saved", "stays_link"), [("policies.d", False), (".", True)])
def test_a_link_can_be_written_if_the_saved_folder_has_all_policies(run, policy, tmp_path, saved, stays_link):
    # The settings are no policy, so they must not be in that folder.
    store = tmp_path / "saved"
    policy.parent.rename(store / "policies.d")
    policy = store / "policies.d" / policy.name
    folders = f"saved: {store / saved}, directory: {store}/policies.d"
    (tmp_path / "dnsproxy.yaml").write_text(SETTINGS.replace("saved: saved", folders))
    move_behind_link(policy, tmp_path / "checkout.yaml")
    assert run(*WRITERS["allow"])[0] == 0
    assert NAME in policy.read_text()
    assert policy.is_symlink() == stays_link


def test_follow_without_a_set_is_a_wrong_argument(run, policy):
    code, _, errors = run("allow", f"{{name: {NAME}, follow: true}}", "-e", "ci", "--save")
    assert (code, policy.read_text()) == (2, LEARNED)
    assert "add the key `set`" in errors


def test_an_entry_may_have_the_keys_of_cilium(run, policy):
    assert run("allow", f"{{matchName: {NAME}, ports: [22]}}", "-e", "ci", "--save")[0] == 0
    assert f'"{NAME}:22"' in policy.read_text()


@pytest.mark.parametrize("writer", WRITERS)
def test_a_set_that_the_label_of_a_container_fills_is_not_taken(run, daemon, policy, writer):
    policy.unlink()
    text = LEARNED.replace("learned-ci", "own") + '  set: "4#inet#t#web"\n'
    policy.with_name("own.yaml").write_text(text)
    labels = {containers.POLICY: "label-1", containers.ALLOW: "{name: a.test, set: '4#inet#t#web'}"}
    daemon.says("GET /v1/endpoints", [{"endpoint-id": "docker/job", "labels": labels, "source": "docker"}])
    daemon.says("GET /v1/endpoints?endpoint=ci", [])
    assert run(*WRITERS[writer])[0] == 0
    (written,) = (path.read_text() for path in policy.parent.iterdir() if NAME in path.read_text())
    assert "4#inet#t#web" not in written


def test_learn_promises_nothing_if_no_lookup_could_be_recorded(run, policy, tmp_path):
    (tmp_path / "dnsproxy.yaml").write_text(SETTINGS.replace("firewall: {inside: [br0]}", ""))
    policy.write_text(f'{LEARNED}  resolve: ["*"]\n  mode: audit\n')
    _, *shown = run("learn", "ci")
    assert "none is recorded" in "".join(shown)
    assert ALL_ALLOWED not in "".join(shown)


def test_a_json_policy_stays_json_and_its_error_is_named(run, policy):
    policy.unlink()
    file = policy.with_name("rules.json")
    file.write_text(json.dumps(yaml.safe_load(LEARNED)))
    run("allow", "{name: nas.test, ports: [443/TCP], cidrs: [10.0.0.0/8]}", "-e", "ci", "--save")
    assert json.loads(file.read_text())["spec"]["allow"][1]["cidrs"] == ["10.0.0.0/8"]
    file.write_text(file.read_text().replace("allow", "alow"))
    code, _, error = run(*WRITERS["allow"])
    assert (code, "alow" in error) == (3, True)


def test_a_command_does_not_overwrite_a_file_that_was_edited_meanwhile(tmp_path):
    settings, file = config.read(SETTINGS, str(tmp_path / "dnsproxy.yaml")), tmp_path / "policy.yaml"
    file.write_text("# edited\n")
    with pytest.raises(DnsproxyError, match="has changed meanwhile"):
        policy_files.apply(Mock(), settings, saving.Change(file, "# as it was read\n", "# with an entry\n"))
    assert file.read_text() == "# edited\n"


def test_check_of_a_path_skips_a_few_bad_lines_of_a_list_as_the_daemon_does(tmp_path):
    (tmp_path / "p.yaml").write_text(f"{LEARNED}  deny: [{{file: ads}}]\n")
    (tmp_path / "ads").write_text("ads.example\n" * 99 + "shop.example/ads\n")
    assert not checked_files(tmp_path / "settings", None, [tmp_path / "p.yaml"]).faults
