"""A reload keeps the objects of all that has not changed, and ends where a fresh start would."""

import gc
import json
import os
import random
import time
import weakref
from functools import cache
from unittest.mock import Mock

import pytest

from dnsproxy import config
from dnsproxy.errors import DocumentError
from dnsproxy.sources.documents import parsing
from dnsproxy.sources.files import load_documents
from dnsproxy.util import files
from dnsproxy.util.yaml import yamlparse


def client(number, allow="example.com", address=None):
    """Return an endpoint and its policy, a line for each."""
    head = {"apiVersion": "dnsproxy/v1", "metadata": {"name": f"c{number}", "labels": {"id": str(number)}}}
    endpoint = {"kind": "Endpoint", "spec": {"addresses": [f"10.0.0.{address or number}"]}}
    selector = {"matchLabels": {"id": str(number)}}
    policy = {"kind": "EgressPolicy", "spec": {"endpointSelector": selector, "allow": [allow]}}
    return f"{json.dumps(head | endpoint)}\n{json.dumps(head | policy)}\n"


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "sub").mkdir()
    for number, name in enumerate(("a.yaml", "b.json", "sub/c.yaml"), 1):
        (tmp_path / name).write_text(client(number))
    return config.read("policy: {directory: ., recursive: true}", str(tmp_path / "settings"))


def test_only_a_changed_file_is_read_and_parsed(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "time_ns", lambda: time.time_ns() + 10**10)
    before = load_documents(settings)
    monkeypatch.setattr(files, "read_text", read := Mock(wraps=files.read_text))
    monkeypatch.setattr(parsing, "parse", parse := Mock(wraps=parsing.parse))
    (tmp_path / "a.yaml").write_text(client(1, "other.example"))
    after = load_documents(settings, before)
    assert (read.call_count, parse.call_count) == (1, 1)
    assert after.endpoints.endpoints == before.endpoints.endpoints
    assert after.policy.statements[1:] == before.policy.statements[1:]
    assert "other.example." in after.policy.selectors


def test_a_write_within_one_tick_of_the_clock_is_not_missed(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "time_ns", lambda: 1001)
    monkeypatch.setattr(files, "_mark", lambda file: (file, 1, 1, 1000, 1000, 1))
    before = load_documents(settings)
    (tmp_path / "a.yaml").write_text(client(1, "example.org"))
    assert "example.org." in load_documents(settings, before).policy.selectors


def test_a_change_is_read_although_stat_still_answers_from_a_cache(settings, tmp_path, monkeypatch):
    """An NFS client does so for up to a minute, unless the file is opened."""
    monkeypatch.setattr(files, "time_ns", lambda: time.time_ns() + 10**10)
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", cache(os.stat))
        before = load_documents(settings)
        (tmp_path / "a.yaml").write_text(client(1, "other.example"))
        after = load_documents(settings, before)
    assert "other.example." in after.policy.selectors


def test_the_policy_stays_until_a_document_or_the_enforcement_changes(settings, tmp_path):
    before = load_documents(settings)
    (tmp_path / "a.yaml").write_text(client(1) + "\n")
    assert load_documents(settings, before).policy is before.policy
    auditing = settings.model_copy(
        update={"policy": settings.policy.model_copy(update={"enforcement": "audit"})}
    )
    assert load_documents(auditing, before).policy.audits


def test_a_changed_file_keeps_its_other_documents_and_follows_their_lines(settings, tmp_path):
    before = load_documents(settings)
    (tmp_path / "a.yaml").write_text(client(1) + client(4))
    assert load_documents(settings, before).policy.statements[0] is before.policy.statements[0]
    (tmp_path / "a.yaml").write_text("\n" + client(1))
    moved = load_documents(settings, before)
    assert moved.endpoints.endpoints == before.endpoints.endpoints
    assert moved.policy.statements[0].place.line == 3


def test_unchanged_files_count_towards_the_limits(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(yamlparse, "MAX_ENTRIES", 12)
    before = load_documents(settings)
    (tmp_path / "d.yaml").write_text(client(4) + client(5))
    with pytest.raises(DocumentError, match="too large"):
        load_documents(settings, before)


CONNECTS_ONLY = """
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: more}
spec: {endpointSelector: {matchLabels: {id: "1"}}, egress: [{toFQDNs: [{matchName: more.test}]}]}
"""


def test_a_note_follows_changes_in_other_files_and_old_statements_are_freed(settings, tmp_path):
    (tmp_path / "more.yaml").write_text(CONNECTS_ONLY)
    loaded = load_documents(settings)
    first = weakref.ref(loaded.policy.statements[0])
    for allow, noted in (("*.test", False), ("other.test", True), ("more.test", False)):
        (tmp_path / "a.yaml").write_text(client(1, allow))
        loaded = load_documents(settings, loaded)
        assert ("may connect to this name but cannot resolve it" in str(loaded.notes)) == noted
    gc.collect()
    assert first() is None


def outcome(settings, former=None):
    try:
        loaded = load_documents(settings, former)
    except DocumentError as error:
        return former, error.problems
    rules = [
        (
            endpoint.key,
            endpoint.file,
            endpoint.prefixes,
            [statement.grants for statement in loaded.policy.selecting(endpoint)],
        )
        for endpoint in loaded.endpoints.endpoints
    ]
    return loaded, (rules, loaded.notes)


@pytest.mark.exhaustive
def test_any_series_of_edits_gives_the_result_of_a_fresh_start(settings, tmp_path):
    chance, loaded, accepted = random.Random(1), None, 0
    for _ in range(200):
        path = tmp_path / chance.choice(["a.yaml", "b.json", "sub/c.yaml", "d.yaml"])
        allow = chance.choice(["a.test", "b.test", "a**.test", "10.1.*", "10.0.0.0/8", "a..b"])
        text = client(chance.randint(1, 6), allow, chance.randint(1, 9))
        path.unlink(missing_ok=True)
        if chance.random() < 0.7:
            path.write_text(chance.choice([text, "\n" + text, *text.splitlines()]))
        former = loaded
        loaded, result = outcome(settings, former)
        assert result == outcome(settings)[1]
        accepted += loaded is not former
    assert 50 < accepted < 200
