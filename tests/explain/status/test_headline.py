"""The words and the colour of the headline in `status` and in the dashboard."""

import pytest

from dnsproxy.errors import Finding
from dnsproxy.explain.status.findings import OPEN, headline

MODES = {"enforced": 1, "unfiltered": 0, "audited": 0, "strangers-blocked": 0}


@pytest.mark.parametrize(
    ("state", "severity", "tone"),
    [
        ("enforcing", "note", "good"),
        ("enforcing", "warning", "good"),
        ("enforcing", "error", "warn"),
        ("enforcing", "critical", "bad"),
        ("sets only", "error", "calm"),
        ("sets only", "critical", "bad"),
        ("not enforcing", "error", "bad"),
    ],
)
def test_the_worst_finding_decides_the_tone(state, severity, tone):
    findings = [Finding("first", "note", "", ""), Finding("second", severity, "", "")]
    assert headline(state, "", MODES, findings).tone == tone


@pytest.mark.parametrize(("state", "tone"), [("sets only", "warn"), ("not enforcing", "bad")])
def test_a_fault_of_the_users_rules_is_at_least_a_warning(state, tone):
    findings = [Finding("first", "note", "", ""), Finding(OPEN, "warning", "", "")]
    assert headline(state, "", MODES, findings).tone == tone


@pytest.mark.parametrize(
    ("state", "modes", "word", "meaning", "tone"),
    [
        ("enforcing", {}, "nothing restricted", "no policy restricts an endpoint", "warn"),
        ("enforcing", {"strangers-blocked": 1}, "enforcing", "only clients without an Endpoint", "warn"),
        ("not enforcing", {}, "not enforcing", "as given", "bad"),
        ("auditing", {"audited": 2}, "auditing", "as given", "warn"),
        ("auditing", {"audited": 2, "enforced": 1}, "auditing", "audited, and 1 is enforced", "warn"),
        ("sets only", {"audited": 2}, "sets only", "2 endpoints are in audit mode", "calm"),
    ],
)
def test_the_modes_of_the_endpoints_refine_the_state(state, modes, word, meaning, tone):
    found = headline(state, "as given", dict.fromkeys(MODES, 0) | modes, [])
    assert (found.word, found.tone) == (word, tone)
    assert meaning in found.meaning


@pytest.mark.parametrize("modes", [None, MODES])
@pytest.mark.parametrize("state", ["enforcing", "sets only"])
def test_without_anything_to_add_the_meaning_stays(state, modes):
    found = headline(state, "as given", modes, [])
    assert (found.word, found.meaning) == (state, "as given")
    assert found.tone in ("good", "calm")
