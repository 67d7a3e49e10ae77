"""Python code that was written against a release still finds its names, and its calls still fit."""

import pytest
from releases.python_api import accepts_calls_of, breaks
from releases.scenario import HERE


@pytest.mark.parametrize("recording", sorted(HERE.glob("*/python.txt")), ids=lambda path: path.parent.name)
def test_released_names_take_the_released_arguments(recording):
    assert list(breaks(recording.read_text())) == []


@pytest.mark.parametrize(
    ("today", "compatible"),
    [
        (lambda a, b=0, *, c=0: None, True),
        (lambda a=0, b=0, new=0, c=0: None, True),
        (lambda a, b=0, *, c=0, new: None, False),
        (lambda a, new=0, b=0, *, c=0: None, False),
        (lambda renamed, b=0, *, c=0: None, False),
        (lambda a, b, *, c=0: None, False),
        (lambda a, *, b=0, c=0: None, False),
        (lambda a, b=0: None, False),
    ],
)
def test_a_changed_signature_is_judged_by_the_calls_that_it_takes(today, compatible):
    assert accepts_calls_of("(a, b=..., *, c=...)", today) == compatible
