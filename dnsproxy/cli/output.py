"""Printing: tables for people, JSON or YAML for programs, and a standard output that is closed early."""

from __future__ import annotations

import io
import json
import os
import sys
from contextlib import suppress
from datetime import UTC, datetime
from itertools import compress
from math import inf
from typing import IO, TYPE_CHECKING, Any, TypeAlias

import click

from dnsproxy.util.text import printable, wrapped_to
from dnsproxy.util.times import relative

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from dnsproxy.errors import Problem
    from dnsproxy.util.log_queue import LogQueue

Row: TypeAlias = "Mapping[str, Any]"
Columns: TypeAlias = "Mapping[str, str | Callable[[Row], object]]"  # heading -> key of a row, or function

EMPTY = "-"  # an empty cell
GAP = 3  # characters between two columns


class Outlet:
    """A stream whose reader may close it early, as `head` does; later output is dropped without an error.

    The command still runs to its end, so its exit code stays the same. An endless command has to look at
    `gone`.
    """

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream
        self.rewrite: Callable[[str], str] = lambda text: text  # pasting.py replaces this.
        self.gone = False
        self.queue: LogQueue | None = None

    def write_through(self, queue: LogQueue) -> None:
        """Pass all further lines to a queue, and never wait for the reader."""
        self.flush()
        self.queue = queue
        self._stream = io.TextIOWrapper(queue, self.encoding, self.errors, line_buffering=True)

    def write(self, text: str) -> int:
        """Write as the stream does."""
        try:
            self._stream.write(self.rewrite(text))
        except BrokenPipeError:
            self._leave()
        return len(text)

    def flush(self) -> None:
        """Flush as the stream does."""
        try:
            self._stream.flush()
        except BrokenPipeError:
            self._leave()

    def _leave(self) -> None:
        """Send the stream's buffer, and all later output, to /dev/null."""
        self.gone = True
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, self._stream.fileno())
        os.close(nowhere)
        with suppress(BrokenPipeError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - whatever else the stream has
        return getattr(self._stream, name)


def queue_log() -> None:
    """Keep the reader of standard error from stopping this command, which is a daemon."""
    from dnsproxy.util.log_queue import LogQueue

    out, err = sys.stdout, sys.stderr
    if isinstance(out, Outlet) and isinstance(err, Outlet):
        # Without a descriptor, or if the system refuses a thread, the stream stays as it is.
        with suppress(AttributeError, OSError, RuntimeError):
            queue = LogQueue(err.fileno())
            err.write_through(queue)
            if os.path.sameopenfile(out.fileno(), err.fileno()):  # `sets.backend: show` prints there.
                out.write_through(queue)


def show(
    rows: Iterable[Row], columns: Columns, output: str, *, bad: Callable[[Row], object] = lambda _: False
) -> None:
    """Print rows as a table with these columns, or whole as JSON or YAML. `bad` rows are red."""
    found = list(rows)
    if output != "table":
        show_value(found, output)
        return
    heading, *lines = table(columns, found, room())
    print(heading)
    for row, line in zip(found, lines, strict=True):
        print(paint(line, "red") if bad(row) else line)


def show_value(value: object, output: str) -> None:
    """Print a value as JSON or YAML."""
    if output == "json":
        print(json.dumps(value, indent=2, ensure_ascii=False))
        return
    import yaml

    print(yaml.dump(value, Dumper=yaml.CSafeDumper, sort_keys=False, allow_unicode=True, width=1000), end="")


def table(columns: Columns, rows: Iterable[Row], most: float = inf) -> list[str]:
    """Return the heading and the rows of a table as text.

    If a row has more than `most` characters, empty columns are left out. If that is not enough, the first
    column gets lines of its own, one for equal values in a row, and the last column continues below.
    """
    cells = [list(columns), *([cell(row, column) for column in columns.values()] for row in rows)]
    lines = _aligned(cells, GAP)
    if max(map(len, lines)) <= most:
        return lines
    full = [any(each != EMPTY for each in column) for _, *column in zip(*cells, strict=True)]
    cells = [list(compress(line, full)) for line in cells]
    lines = _aligned(cells, GAP - 1)
    if max(map(len, lines)) <= most:
        return lines
    rest = _aligned([line[1:-1] for line in cells], GAP - 1)
    indent = max(map(len, rest)) + 4 if max(map(len, rest)) < most / 2 else 6
    folded, before = [], ""
    for (first, *_, last), line in zip(cells, rest, strict=True):
        row = wrapped(f"  {line.ljust(indent - 4)}  {last.replace(',', ', ')}", indent, most)
        folded.append(row if first == before else f"{first}\n{row}")
        before = first
    return folded


def _aligned(cells: Sequence[Sequence[str]], gap: int) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return [
        "".join(each.ljust(width + gap) for each, width in zip(line, widths, strict=True)).rstrip()
        for line in cells
    ]


def cell(row: Row, column: str | Callable[[Row], object]) -> str:
    """Return the text of a cell."""
    return text(row[column] if isinstance(column, str) else column(row))


def text(value: object) -> str:
    """Return a value as text for people."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        value = ",".join(map(str, value))
    return EMPTY if value in (None, "") else printable(str(value))


def room() -> float:
    """Return the characters in a line of the terminal; without a terminal, there is no limit."""
    if not sys.stdout.isatty():
        return inf
    # A serial console has the width 0, and so has the terminal that apt makes when a script runs it.
    return os.get_terminal_size(sys.stdout.fileno()).columns or inf


def table_row(value: str, indent: int) -> str:
    """Return a text for the terminal whose further lines, its own and wrapped ones, start at `indent`."""
    first, *further = map(printable, value.split("\n"))
    return "\n".join([wrapped(first, indent), *(" " * indent + line for line in further)])


def wrapped(value: str, indent: int = 0, most: float | None = None) -> str:
    """Return a text whose lines fit the terminal, or have at `most` so many characters."""
    return wrapped_to(room() if most is None else most, value, indent)


def paint(value: str, colour: str) -> str:
    """Return a text in a colour, if there is one, a terminal shows it, and NO_COLOR is not set."""
    if (
        not colour
        or not sys.stdout.isatty()
        or os.environ.get("NO_COLOR")
        or os.environ.get("TERM") == "dumb"
    ):
        return value
    return click.style(value, fg=colour)


def moment(stamp: str | None) -> str | None:
    """Return a time stamp as people tell it: `3 min ago`, `in 28 s`."""
    if stamp is None:
        return None
    return relative((datetime.now(UTC) - datetime.fromisoformat(stamp)).total_seconds())


def in_order(problems: Iterable[Problem]) -> list[Problem]:
    """Return problems as they stand in the files."""
    return sorted(problems, key=lambda problem: (problem.file, problem.line, problem.column))
