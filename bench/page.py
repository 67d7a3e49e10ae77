"""Markdown tables, and the places in the pages that the benchmark fills with them."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

END = "<!-- bench:end -->"


def table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return a table that reads well as it is and in Markdown; nothing without rows."""
    if not rows:
        return []
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    lines = [header, ["-" * width for width in widths], *rows]
    return [*(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines), ""]


def print_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table, and an empty line after it."""
    print(*table(header, rows), sep="\n", flush=True)


def print_if_missed(text: str, value: float, aim: float) -> None:
    """Report a figure that is above its aim. Standard error keeps this out of the manual."""
    if value > aim:
        figure = round(value, 2)
        print(f"Not reached: {text} is {figure:g}, and the aim is at most {aim:g}.", file=sys.stderr)


def fill(document: Path, section: str, text: str) -> None:
    """Put the text between the marker lines of a section."""
    begin = f"<!-- bench:{section} -->"
    before, found, rest = document.read_text().partition(begin)
    _, closed, after = rest.partition(END)
    if not found or not closed:
        raise DnsproxyError(f"{document} has no lines {begin} and {END} to write between")
    document.write_text(f"{before}{begin}\n\n{text.strip()}\n\n{END}{after}")
