"""Times as text."""

from __future__ import annotations

import pytest

from dnsproxy.util import times


def test_a_time_is_rfc_3339_in_utc_with_six_digits_always():
    assert times.to_text(1_000_000_000.25) == "2001-09-09T01:46:40.250000Z"
    assert times.to_text(1_000_000_000) == "2001-09-09T01:46:40.000000Z"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "just now"),
        (-28, "in 28 s"),
        (119, "119 s ago"),
        (120, "2 min ago"),
        (7200, "2 h ago"),
        (600_000, "7 days ago"),
    ],
)
def test_a_time_is_told_in_its_largest_unit(seconds, text):
    assert times.relative(seconds) == text
