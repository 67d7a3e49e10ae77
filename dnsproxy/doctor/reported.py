"""Reads the verdict in the answer of /v1/status."""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING, Any

from dnsproxy.explain.findings import Finding, Headline

if TYPE_CHECKING:
    from collections.abc import Mapping


def findings_in(status: Mapping[str, Any]) -> list[Finding]:
    """Return the findings of a daemon."""
    keys = [field.name for field in fields(Finding)]  # A newer daemon may send more.
    return [Finding(*(row[key] for key in keys)) for row in status["findings"]]


def headline_in(status: Mapping[str, Any]) -> Headline:
    """Return the headline of a daemon."""
    sent = status["headline"]
    return Headline(sent["word"], sent["meaning"], sent["tone"])
