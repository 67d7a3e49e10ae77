"""`--summary FILE`: the report in Markdown, as for the summary of a CI job."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.sandbox.failed_lookups import FAILURES
from dnsproxy.wire.addresses import with_port

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

_SHOWN: Final = 100  # rows of a table
_REASONS: Final = {
    "policy": "not allowed",
    "tls-name": "TLS name not allowed",
    "no-tls-name": "no TLS name",
    "budget": "DNS budget used up",
    "http-host": "HTTP host not allowed",
    "no-http-host": "no HTTP host",
    "quic": "QUIC",
    "unresolved": "no address, see `--proxy-resolves`",
}


def markdown(document: Mapping[str, Any]) -> str:
    """Return the summary of a report's document."""
    refused = dict.fromkeys(
        (_code(_target(row)), _reason(row), _code(row["allow"] or ""))
        for row in document["refused"]
        if not row.get("incidental")
    )
    reached: Counter[str] = Counter()
    for row in document["reached"]:
        if row["type"] == "connection":
            reached[_target(row)] += row["count"]
    lines = [f"### dnsproxy: {len(refused) or 'nothing'} refused, {len(reached) or 'nothing'} reached", ""]
    lines += _table(("Refused", "Reason", "Entry that allows it"), list(refused))
    lines += _table(("Reached", "Connections"), [(_code(key), str(reached[key])) for key in sorted(reached)])
    failed = [(_code(row["name"]), FAILURES[row["reason"]]) for row in document["failed"]]
    lines += _table(("Allowed, but a lookup failed", "Reason"), failed)
    if document["truncated"]:
        lines += ["The command used more names and connections than were recorded.", ""]
    return "\n".join([*lines, ""])


def _reason(row: Mapping[str, Any]) -> str:
    if "denied-by" in row:
        return f"denied by {_code(row['denied-by'])}"
    return str(_REASONS.get(row["reason"], row["reason"]))


def _target(row: Mapping[str, Any]) -> str:
    if row["type"] == "name":
        return str(row["name"])
    host = row["names"][-1] if row["names"] else row["address"]
    return f"{with_port(host, row['port']) if row['port'] else host}/{row['protocol']}"


def _table(heads: Sequence[str], rows: Sequence[Iterable[str]]) -> list[str]:
    if not rows:
        return []
    lines = [f"| {' | '.join(cells)} |" for cells in (heads, ["---"] * len(heads), *rows[:_SHOWN])]
    if len(rows) > _SHOWN:
        lines += ["", f"{len(rows) - _SHOWN} more are not shown."]
    return [*lines, ""]


def _code(text: str) -> str:
    """Return a code span. The command has chosen the text, so nothing in it may end the span or the cell."""
    escaped = re.sub(r"[^ -~]|\\?[`|]", lambda found: f"\\{ord(found[0][-1]):03}", text)
    return f"`{escaped}`" if text else ""
