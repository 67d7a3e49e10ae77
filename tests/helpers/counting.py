"""Counts work, so that no test has to measure time."""

import sys


def calls_of(monkeypatch, owner, name):
    """Return a list that gets the arguments of each further call of a function or a method."""
    calls, original = [], getattr(owner, name)

    def counted(*arguments, **keywords):
        calls.append(arguments)
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, counted)
    return calls


def steps_of(work):
    """Return how many Python functions some work calls or resumes in this thread."""
    steps = 0

    def count(_frame, event, _argument):
        nonlocal steps
        steps += event == "call"

    former = sys.getprofile()
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(former)
    return steps
