"""The note of `check` for an entry of `allow` that `deny` leaves nothing of."""

import pytest
from helpers.router.home import ENDPOINTS, document

from dnsproxy.explain.entries import overrides
from dnsproxy.sources.documents.loading import load


def policy(name, app=None, **spec):
    selector = {"matchLabels": {"app": app}} if app else {}
    return document("EgressPolicy", name, endpointSelector=selector, **spec)


def notes(documents):
    table, compiled = load([("policy.yaml", documents)])
    return [(note.path, note.message) for note in overrides.notes(compiled, table.endpoints)]


@pytest.mark.parametrize(
    ("allow", "deny", "is_covered"),
    [
        ("www.example.com:443", "www.example.com", True),
        ("*.ads.example.com", "**.example.com", True),
        ("10.2.9.1:22", "10.2.0.0/16", True),
        ("**.example.com", "*.example.com", False),
        ("**.example.com", "telemetry.example.com", False),
        ("10.2.0.0/16", "10.2.9.0/24", False),
        ("10.2.9.1", "10.2.0.0/16:22", False),
    ],
)
def test_an_entry_has_a_note_if_nothing_is_left_of_it(allow, deny, is_covered):
    entries = ["other.test", allow]
    together = policy("app", "app", allow=entries, deny=[deny])
    apart = policy("app", "app", allow=entries) + policy("block", deny=[deny])
    for documents in ENDPOINTS + together, together, ENDPOINTS + apart:
        found = notes(documents)
        assert [path for path, _ in found] == (["spec.allow[1]"] if is_covered else [])
        assert all("spec.deny[0]" in message for _, message in found)


@pytest.mark.parametrize(
    ("allow", "deny", "is_covered"),
    [
        ("10.2.9.1:80-443", [{"address": "10.2.0.0/16", "ports": [80, 443]}], False),
        ("10.2.9.1:80-443", [{"address": "10.2.0.0/16", "ports": ["1-99", "100-500"]}], True),
        ("**.example.com", ["*.example.com", "*.*.example.com"], False),
        ("**.example.com", ["*.example.com", "**.*.example.com"], True),
    ],
)
def test_denials_of_both_ends_leave_what_is_between_or_below(allow, deny, is_covered):
    assert bool(notes(policy("app", allow=[allow], deny=deny))) == is_covered


def test_an_exception_for_one_endpoint_has_no_note():
    shared = policy("all", allow=["www.example.com"])
    assert notes(ENDPOINTS + shared + policy("app", "app", deny=["www.example.com"])) == []


def test_a_deny_in_audit_mode_has_no_note():
    trial = policy("block", mode="audit", deny=["www.example.com", "10.2.0.0/16"])
    assert notes(ENDPOINTS + policy("app", "app", allow=["www.example.com", "10.2.0.1"]) + trial) == []
