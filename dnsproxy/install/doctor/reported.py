"""Reads the verdict in the answer of /v1/status."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dnsproxy.errors import Finding
from dnsproxy.explain.status.findings import Headline

if TYPE_CHECKING:
    from collections.abc import Mapping


def findings_in(status: Mapping[str, Any]) -> list[Finding]:
    """Return the findings of a daemon."""
    return [Finding(**row) for row in status["findings"]]


def headline_in(status: Mapping[str, Any]) -> Headline:
    """Return the headline of a daemon."""
    return Headline(**status["headline"])
