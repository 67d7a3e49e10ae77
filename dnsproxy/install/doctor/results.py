"""The findings of a check. They have no code and no subject until `checks.examine` gives them its name."""

from __future__ import annotations

from dnsproxy.errors import Finding


def passed(message: str, fix: str = "") -> Finding:
    """Return the finding that something is in order."""
    return Finding("", "note", "", message, fix)


def warning(message: str, fix: str = "") -> Finding:
    """Return the finding that something may be wrong, or that it cannot be checked."""
    return Finding("", "warning", "", message, fix)


def failure(message: str, fix: str = "") -> Finding:
    """Return the finding that something is wrong, for which `doctor` exits with 1."""
    return Finding("", "error", "", message, fix)
