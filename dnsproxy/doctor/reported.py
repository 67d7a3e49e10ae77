"""Reads the verdict in the answer of /v1/status. Up to 0.5.0, a daemon sent only the facts for it."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any

from dnsproxy.explain.findings import Finding, Headline, headline

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


def findings_in(status: Mapping[str, Any]) -> list[Finding]:
    """Return the findings of a daemon."""
    if "findings" not in status:
        return list(_of_older_daemon(status))
    keys = [field.name for field in fields(Finding)]  # A newer daemon may send more.
    return [Finding(*(row[key] for key in keys)) for row in status["findings"]]


def headline_in(status: Mapping[str, Any]) -> Headline:
    """Return the headline of a daemon."""
    if sent := status.get("headline"):
        return Headline(sent["word"], sent["meaning"], sent["tone"])
    modes = None if status["problem"] else status.get("modes")
    derived = headline(status["state"], status["meaning"], modes, findings_in(status))
    has_server = any(server["usable"] for server in status["upstreams"])
    has_failed = any(status.get(key) for key in ("lost-queries", "faults", "left-out", "broken"))
    return replace(derived, tone="bad") if has_failed or not has_server else derived


def _of_older_daemon(status: Mapping[str, Any]) -> Iterator[Finding]:
    for problem in status["problems"]:
        yield Finding("daemon", "error", "", problem)
    for setting, reason in status.get("failed-hooks", {}).items():
        yield Finding("hook-failed", "warning", setting, f"the last call of {setting} failed: {reason}")
    for warning in status.get("set-warnings", []):
        yield Finding("set-warning", "warning", "", warning)
    for warning in status.get("unit-warnings", []):
        yield Finding("unit-uncovered", "warning", "", warning)
    for flood in status.get("floods", [])[:5]:
        yield Finding("flood", "warning", flood["endpoint-id"], flood["problem"])
    for note in status.get("unit-notes", []):
        yield Finding("unit-uncovered", "note", "", note)
