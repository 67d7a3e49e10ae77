"""Counts work, so that no test has to measure time."""


def calls_of(monkeypatch, owner, name):
    """Return a list that gets the arguments of each further call of a function or a method."""
    calls, original = [], getattr(owner, name)

    def counted(*arguments, **keywords):
        calls.append(arguments)
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, counted)
    return calls
