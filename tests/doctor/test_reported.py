"""The findings and the headline that newer commands make from the status of a daemon up to 0.5.0."""

import pytest

from dnsproxy.doctor.reported import findings_in, headline_in

FINE = {
    "state": "enforcing",
    "meaning": "it was read back",
    "problem": None,
    "problems": [],
    "upstreams": [{"usable": False}, {"usable": True}],
}


@pytest.mark.parametrize(
    ("facts", "code", "severity"),
    [
        ({"problems": ["it"]}, "daemon", "error"),
        ({"failed-hooks": {"notices.hook_url": "it"}}, "hook-failed", "warning"),
        ({"set-warnings": ["it"]}, "set-warning", "warning"),
        ({"unit-warnings": ["it"]}, "unit-uncovered", "warning"),
        ({"unit-notes": ["it"]}, "unit-uncovered", "note"),
        ({"floods": [{"endpoint-id": "default/ci", "problem": "it"}]}, "flood", "warning"),
    ],
)
def test_each_fact_becomes_a_finding(facts, code, severity):
    [finding] = findings_in(FINE | facts)
    assert (finding.code, finding.severity) == (code, severity)
    assert finding.message.endswith("it")


NOBODY = {"enforced": 0, "unfiltered": 0, "audited": 0, "strangers-blocked": 0}


@pytest.mark.parametrize(
    ("facts", "word", "tone"),
    [
        ({}, "enforcing", "good"),
        ({"modes": NOBODY}, "nothing restricted", "warn"),
        ({"modes": NOBODY, "problem": "a slow repair"}, "enforcing", "good"),
        ({"upstreams": [{"usable": False}]}, "enforcing", "bad"),
        *(({key: ["it"]}, "enforcing", "bad") for key in ("lost-queries", "faults", "left-out", "broken")),
        ({"headline": {"word": "newer", "meaning": "", "tone": "calm"}}, "newer", "calm"),
    ],
)
def test_the_headline(facts, word, tone):
    found = headline_in(FINE | facts)
    assert (found.word, found.tone) == (word, tone)
