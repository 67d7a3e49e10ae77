"""How `dnsproxy endpoints show` prints the use of entries."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from dnsproxy.cli.output import moment, show, wrapped
from dnsproxy.util.text import printable
from dnsproxy.util.times import rounded
from dnsproxy.util.words import counted

if TYPE_CHECKING:
    from dnsproxy.cli.output import Columns, Row

NAMED = 3  # entries in a note


def last_use(use: Row) -> str | None:
    """Return when an entry was last used; None for a denial, or if the daemon is too old to tell."""
    if "last-used" not in use or (use.get("lines") is not None and use["used-lines"] is None):
        return None
    if use["unknown"]:
        return f"unknown (seen {moment(use['last-used'])})" if use["last-used"] else "unknown"
    return moment(use["last-used"]) or "never"


def watched(use: Row) -> str | None:
    """Return for how long an entry has been watched, and since when."""
    if not use.get("watched-since"):
        return None
    return f"{rounded(use['watched-seconds'])}, starting on {use['watched-since'].partition('T')[0]}"


def entry_text(row: Row) -> str:
    """Return an entry as it is written, or the name of a list with the count of its lines."""
    if row.get("lines") is None:
        return str(row["text"])
    lines = counted(row["lines"], "line", "lines")
    if row["selected-lines"] is not None:
        return f"{row['selected-lines']} of {lines} in {row['text']} ({row['used-lines'] or 0} used)"
    if row["used-lines"] is not None:
        lines = f"{row['used-lines']} of {lines} used"
    exceptions = f" except {row['exceptions']}" if row.get("exceptions") else ""
    return f"{row['text']} ({lines}){exceptions}"


USE_COLUMNS: Columns = {"Last used": last_use, "Watched": watched}


def print_unused(found: Row) -> None:
    """Print the entries to delete, and on standard error why others are not among them."""
    if found["unused"]:
        show(found["unused"], {"At": "at", "Entry": entry_text, **USE_COLUMNS}, "table")
    else:
        print("no entry to delete")
    sys.stdout.flush()
    if any(row.get("lines") for row in found["unused"]):
        _note("`-o json` names each unused line of a list")
    if found.get("under-own-rules"):
        _note("under your own rules, short connections can be missed, so choose a time of more than a week")
    for row in found["kept"]:
        _note(f"{row['at']}: {entry_text(row)} is unused, but {row['advice']}")
    if rows := found["too-new"]:
        entries = counted(sum(row.get("selected-lines") or 1 for row in rows), "entry", "entries")
        longest = rounded(max(row["watched-seconds"] for row in rows))
        _note(f"too early to tell for {entries} without a use: watched for only {longest}")
    by_reason: dict[str, list[str]] = {}
    for row in found["unknown"]:
        by_reason.setdefault(row["unknown"], []).append(row["text"])
    for reason, texts in by_reason.items():
        more = f" and {len(texts) - NAMED} more" if len(texts) > NAMED else ""
        _note(f"the use of {', '.join(texts[:NAMED])}{more} is unknown: {reason}")


def _note(text: str) -> None:
    print(wrapped(printable(f"note: {text}"), indent=6), file=sys.stderr)
