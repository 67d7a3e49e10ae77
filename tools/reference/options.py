"""Makes docs/options.md from the help of the commands."""

from __future__ import annotations

import re
import textwrap
from typing import TYPE_CHECKING

from tools.release import command_help

if TYPE_CHECKING:
    from collections.abc import Iterator

    import click

INTRODUCTION = """\
# All commands and options

<!-- Made by `make generate` from the help of the commands. Do not edit. -->

This page has the same text as `dnsproxy COMMAND --help` and the package's `man dnsproxy`.
[Commands](commands.md) gives an overview, with links to the guides."""


def page(root: click.Group) -> str:
    """Return the page in Markdown."""
    commands = command_help.read(root)
    links = []
    for command in commands:
        words = command.path.split()
        if len(words) == 2:
            links.append(f"[{words[1]}](#{'-'.join(words)})")
    blocks = [INTRODUCTION, ",\n".join(links)]
    for command in commands:
        blocks += _section(command)
    return "\n\n".join(blocks) + "\n"


def _section(command: command_help.Help) -> Iterator[str]:
    level = max(2, len(command.path.split()))
    yield f"{'#' * level} {command.path}"
    yield f"`{command.path} {command.arguments}`"
    yield from map(_paragraph, command.description)
    if command.options:
        rows = ["| option | meaning |", "|---|---|"]
        for flags, description in command.options:
            cells = [cell.replace("|", r"\|") for cell in (f"`{flags}`", _escape(description))]
            rows.append(f"| {' | '.join(cells)} |")
        yield "\n".join(rows)
    yield from map(_paragraph, command.epilog)


def _paragraph(paragraph: command_help.Paragraph) -> str:
    if paragraph.is_verbatim:
        return f"```text\n{textwrap.dedent(paragraph.text)}\n```"
    return _escape(paragraph.text)


def _escape(text: str) -> str:
    """Return text that Markdown shows as it is. What the help has in backticks becomes code."""
    parts = text.split("`")
    parts[::2] = [re.sub(r"[\\*<~$]", r"\\\g<0>", prose) for prose in parts[::2]]
    return "`".join(parts)
