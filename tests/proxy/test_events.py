"""Events: what became of the query."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dnsproxy.proxy.events import ConnectionEvent, RequestEvent, ResponseEvent, new_event

ALLOWED = SimpleNamespace(allowed=True, audited=False)
DENIED, AUDITED = (SimpleNamespace(allowed=False, audited=audited) for audited in (False, True))


@pytest.mark.parametrize(
    ("verdict", "outcome"), [(ALLOWED, "allowed"), (DENIED, "denied"), (AUDITED, "audited"), (None, "denied")]
)
def test_a_request_is_allowed_or_denied(verdict, outcome):
    assert new_event(RequestEvent, (1.0, "", b"", False, b"\0", 1, verdict)).outcome == outcome


@pytest.mark.parametrize(("cause", "outcome"), [("", "allowed"), ("timeout", "failed")])
def test_a_response_has_failed_where_it_has_a_cause(cause, outcome):
    values = (1.0, "", b"", False, b"\0", 1, 0, (), (), None, 0.0, 0.0, "", cause, ())
    assert new_event(ResponseEvent, values).outcome == outcome


@pytest.mark.parametrize(("audited", "outcome"), [(False, "denied"), (True, "audited")])
def test_a_connection_was_refused_or_would_have_been(audited, outcome):
    assert ConnectionEvent(1.0, "", b"", b"", 443, 6, audited, "no rule", ()).outcome == outcome
