"""The colour of the headline in `status` and in the dashboard."""

import pytest

from dnsproxy.explain.findings import Finding, headline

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
