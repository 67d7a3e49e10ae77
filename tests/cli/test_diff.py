"""How `dnsproxy diff` reads the daemon's report. tests/e2e/test_diff.py has it with real traffic."""

import json
import re
from pathlib import Path

import pytest
from helpers.router.home import document, native

from dnsproxy.cli.diff import SHOWN

CHANGE = {"target": "a.test", "ports": ["443/tcp"], "reason": "no entry", "last-seen": None, "entry": None}
UNCHANGED = {
    "endpoint-id": "build/ci",
    "new-endpoint-id": "build/ci",
    "before": "enforced",
    "after": "enforced",
    "loses-policy": False,
    "history-since": None,
    "lost": [],
    "unknown": [],
    "allowed": [],
}


@pytest.fixture
def diff(dnsproxy, daemon, folder):
    def run(row, *options, unknown=(), directory="policies.d"):
        daemon.says("POST /v1/policy/diff", {"endpoints": [UNCHANGED, UNCHANGED | row], "unknown": unknown})
        code, out, _ = dnsproxy("diff", folder / directory, "-c", folder / "dnsproxy.yaml", *options)
        return code, " ".join(out.split())

    return run


@pytest.mark.parametrize(
    ("row", "unknown", "code", "result"),
    [
        ({}, [], 0, "no-loss"),
        ({"allowed": [CHANGE]}, [], 0, "no-loss"),
        ({"lost": [CHANGE], "unknown": [CHANGE]}, [], 7, "loss"),
        ({"loses-policy": True}, [], 7, "loss"),
        ({"unknown": [CHANGE]}, [], 8, "unknown"),
        ({}, [CHANGE], 8, "unknown"),
    ],
)
def test_the_worst_change_decides_the_exit_code(diff, row, unknown, code, result):
    found, out = diff(row, "-o", "json", unknown=unknown)
    assert (found, json.loads(out)["result"]) == (code, result)


@pytest.mark.parametrize(
    ("row", "beginning"),
    [
        ({}, "There is no history yet. Nothing that is on record would be lost."),
        ({"lost": [CHANGE]}, "build/ci would stay enforced (no history) lost a.test 443/tcp no entry There"),
        (
            {"allowed": [CHANGE | {"target": None, "ports": []}]},
            "build/ci would stay enforced (no history) allowed any traffic no",
        ),
        ({"after": "audited"}, "build/ci would become audited"),
        ({"after": "free", "loses-policy": True}, "build/ci would be left without a restricting policy"),
        ({"loses-policy": True}, "build/ci would be left without a restricting policy"),
        ({"new-endpoint-id": "build/lan"}, "Clients that move from build/ci to build/lan would stay"),
        ({"new-endpoint-id": None}, "Clients that leave build/ci"),
        ({"endpoint-id": None}, "build/ci would get new clients"),
    ],
)
def test_only_endpoints_with_a_change_are_shown(diff, row, beginning):
    assert diff(row)[1].startswith(beginning)


def test_a_change_has_its_time_and_its_entry(diff):
    time = "2020-02-02T12:00:00Z"
    _, out = diff(
        {"history-since": time, "lost": [CHANGE | {"last-seen": time, "entry": {"at": "ci.yaml:7"}}]}
    )
    for words in "history since", "last seen", "oldest remembered use was":
        assert re.search(rf"{words} \d+ days ago", out)
    assert "entry at ci.yaml:7" in out


@pytest.mark.parametrize(("count", "says_more"), [(SHOWN, False), (SHOWN + 3, True)])
def test_a_long_list_is_cut_with_the_number_of_the_rest(diff, count, says_more):
    _, out = diff({}, unknown=[CHANGE] * count)
    assert out.startswith("Endpoints that may appear later")
    assert out.count("a.test") == SHOWN
    assert ("unknown 3 more" in out, "more" in out) == (says_more, says_more)


def test_a_policy_that_a_reload_would_leave_out_is_an_error(diff, daemon, folder):
    policy = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "more"}}
    (folder / "policies.d" / "more.json").write_text(json.dumps(policy | {"spec": {"alow": []}}))
    assert (diff({})[0], daemon.asked) == (3, [])


@pytest.mark.parametrize(("saved", "others"), [("saved", {"saved.yaml"}), ("policies.d", set())])
def test_the_new_files_replace_the_policy_directory_and_secrets_are_not_sent(
    diff, daemon, folder, saved, others
):
    (folder / "dnsproxy.yaml").write_text(f"upstream: {{servers: [192.0.2.53]}}\npolicy: {{saved: {saved}}}")
    texts = {
        "saved/saved.yaml": native("other", "b.test"),
        "new/endpoint.yaml": document("Endpoint", "ci", addresses=["10.1.0.5"]),
        "new/policy.yaml": native("ci", {"file": "names.txt"} if others else "a.test"),
        "new/names.txt": "a.test\n",
        "new/secret.yaml": "{apiVersion: v1, kind: Secret, metadata: {name: a}, stringData: {password: b}}",
    }
    for name, text in texts.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    assert diff({}, directory="new")[0] == 0
    sent = json.loads(daemon.last_body)
    assert {Path(file).name for file in sent["files"]} == {"endpoint.yaml", "policy.yaml"} | others
    assert list(sent["lists"].values()) == (["a.test\n"] if others else []), "a saved file cannot name a list"
