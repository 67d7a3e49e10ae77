"""`dnsproxy domains` and `dyndns`."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import pytest

ROW = {
    "apiVersion": "dyndns.contrib.strato.com/v1alpha1",
    "kind": "Domain",
    "metadata": {"name": "www", "namespace": "default"},
    "spec": {"fqdn": "www.example.de", "enabled": True, "interval": 5},
    "status": {
        "ipAddress": "192.0.2.1",
        "mode": "Dynamic",
        "lastLoop": "2026-12-01T00:00:00Z",
        "lastResult": False,
        "phase": "halted",
        "message": "badauth: the password is wrong",
    },
}
EVENT = {
    "at": "2026-12-01T00:00:00Z",
    "type": "Warning",
    "reason": "DynDnsUpdateHalted",
    "message": "badauth",
}


def test_the_list_has_the_columns_of_the_original(dnsproxy, daemon):
    daemon.says("GET /v1/domains", [ROW])
    code, out, _ = dnsproxy("domains", "list")
    heading, line = out.splitlines()
    assert code == 0
    assert heading.split("  ")[0] == "Fqdn"
    assert heading.split() == ["Fqdn", "IP", "Address", "Mode", "Successful", "Last", "Run", "Enabled"]
    assert line.split() == ["www.example.de", "192.0.2.1", "Dynamic", "no", "2026-12-01T00:00:00Z", "yes"]
    assert "badauth: the password is wrong" in dnsproxy("domains", "list", "-o", "wide")[1]
    assert json.loads(dnsproxy("domains", "list", "-o", "json")[1]) == [ROW]


def test_the_list_points_to_the_cause_of_a_failure(dnsproxy, daemon):
    working = ROW | {"status": ROW["status"] | {"lastResult": True, "phase": "in-sync"}}
    disabled = ROW | {"spec": ROW["spec"] | {"enabled": False}}
    daemon.says("GET /v1/domains", [ROW, working, disabled])
    assert (
        dnsproxy("domains", "list")[2] == "note: for the cause, run `dnsproxy domains show www.example.de`\n"
    )
    assert dnsproxy("domains", "list", "-o", "json")[2] == ""


def test_one_is_shown_with_its_events(dnsproxy, daemon):
    daemon.says("GET /v1/domains/www.example.de", ROW | {"events": [EVENT]})
    code, out, _ = dnsproxy("domains", "show", "www.example.de")
    assert code == 0
    said = " ".join(out.split())
    assert said.startswith("record www.example.de address 192.0.2.1 state halted: badauth: the password")
    assert "next step fix the cause, and run `dnsproxy domains resume www.example.de`" in said
    assert "lastResult" not in said
    assert "DynDnsUpdateHalted: badauth" in out.splitlines()[-1]


def test_a_record_that_waits_says_for_what(dnsproxy, daemon):
    starting = ROW | {"status": {"mode": "Dynamic", "phase": "pending"}}
    daemon.says("GET /v1/domains", [starting])
    assert "finding the public address" in dnsproxy("domains", "list")[1]

    turn = datetime.now(UTC) + timedelta(seconds=190)
    waiting = ROW | {"status": {"mode": "Dynamic", "phase": "spaced", "nextRun": turn.isoformat()}}
    daemon.says("GET /v1/domains", [waiting])
    daemon.says("GET /v1/domains/www.example.de", waiting | {"events": []})
    assert "next update in 3 min" in dnsproxy("domains", "list", "-o", "wide")[1]
    assert "next update in 3 min" in dnsproxy("domains", "show", "www.example.de")[1]
    assert json.loads(dnsproxy("domains", "list", "-o", "json")[1]) == [waiting]


@pytest.mark.parametrize(
    ("phase", "words"), [("in-sync", "up to date"), ("waiting-for-secret", "waiting for the password")]
)
def test_the_state_is_in_plain_words(dnsproxy, daemon, phase, words):
    daemon.says("GET /v1/domains/www.example.de", ROW | {"status": {"phase": phase}, "events": []})
    assert words in dnsproxy("domains", "show", "www.example.de")[1]
    assert phase in dnsproxy("domains", "show", "www.example.de", "-o", "json")[1]


def test_an_event_does_not_repeat_the_state(dnsproxy, daemon):
    message = ROW["status"]["message"]
    daemon.says("GET /v1/domains/www.example.de", ROW | {"events": [EVENT | {"message": message}]})
    out = dnsproxy("domains", "show", "www.example.de")[1]
    assert out.count(message) == 1
    assert "DynDnsUpdateHalted" in out


@pytest.mark.parametrize("verb", ["force", "resume"])
def test_what_is_refused_is_said(dnsproxy, daemon, verb):
    daemon.says(f"POST /v1/domains/www.example.de/{verb}", {"done": True})
    assert dnsproxy("domains", verb, "www.example.de")[0] == 0
    daemon.says(f"POST /v1/domains/www.example.de/{verb}", {"error": "an hour is not over"}, status=409)
    code, _, err = dnsproxy("domains", verb, "www.example.de")
    assert code == 1
    assert "an hour is not over" in err


def test_check_reads_the_documents_of_dyndns(dnsproxy, folder, write):
    write(
        folder,
        "policies.d/domain.yaml",
        """
        apiVersion: dyndns.contrib.strato.com/v1alpha1
        kind: Domain
        metadata: {name: www}
        spec: {fqdn: localhost, interval: 1, password: {env: P}}
        """,
    )
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert code == 3
    assert "domain.yaml:4:14: spec.fqdn: " in err
    assert "spec.interval: " in err


def test_a_first_try_without_a_password_says_how_to_give_one(dnsproxy, monkeypatch):
    monkeypatch.delenv("DYNDNS_PASSWORD", raising=False)
    code, _, err = dnsproxy("dyndns", "--once", "--dry-run", "--fqdn", "www.example.de")
    assert (code, err) == (1, "dnsproxy: no password: pass --password-file, or set DYNDNS_PASSWORD\n")


def test_a_first_try_tells_what_it_would_send(dnsproxy, tmp_path, monkeypatch):
    monkeypatch.setenv("DYNDNS_PASSWORD", "geheim")
    (tmp_path / "policies").mkdir()
    (tmp_path / "policies" / "domain.yaml").write_text(
        "apiVersion: dyndns.contrib.strato.com/v1alpha1\nkind: Domain\nmetadata: {name: www}\n"
        "spec: {fqdn: www.example.de, ipAddress: 93.184.216.34, password: {env: DYNDNS_PASSWORD}}\n"
    )
    settings = tmp_path / "dnsproxy.yaml"
    settings.write_text("policy: {directory: policies}\nstate: {directory: state}\n")
    code, out, _ = dnsproxy("dyndns", "--once", "--dry-run", "--config", settings)
    assert code == 1
    assert out.splitlines() == [
        "www.example.de", "  IPv4: 93.184.216.34 (ipAddress)", "  would be sent: 93.184.216.34"
    ]  # fmt: skip
    code, _, err = dnsproxy("dyndns", "--dry-run", "--config", settings)
    assert (code, "require --once" in err) == (2, True)
