"""Makes docs/options.md from the help of the commands."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from typing import TYPE_CHECKING

from tools.release import command_help

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    import click

INTRODUCTION = """\
# All commands and options

<!-- Made by `make generate` from the help of the commands. Do not edit. -->

This page has the same text as `dnsproxy COMMAND --help` and the package's `man dnsproxy`.
[Commands in scripts](commands.md) has the exit codes, the signals and the admin API."""
COMMON = 5  # An option that this many commands share is explained only once.
_PLAIN_USAGES = "[OPTIONS]", "[OPTIONS] COMMAND [ARGS]..."  # These would only repeat the heading.


def page(root: click.Group) -> str:
    """Return the page in Markdown."""
    commands = command_help.read(root)
    links = []
    for command in commands:
        words = command.path.split()
        if len(words) == 2:
            links.append(f"[{words[1]}](#{'-'.join(words)})")
    uses = Counter(option for command in commands for option in command.options)
    common = [option for option, count in uses.most_common() if count >= COMMON]
    blocks = [INTRODUCTION, ",\n".join(links), "## Common options", _table(common)]
    for command in commands:
        blocks += _section(command, common)
    return "\n\n".join(blocks) + "\n"


def _section(command: command_help.Help, common: list[tuple[str, str]]) -> Iterator[str]:
    level = max(2, len(command.path.split()))
    yield f"{'#' * level} {command.path}"
    if command.arguments.strip() not in _PLAIN_USAGES:
        yield f"`{command.path} {command.arguments}`"
    yield from map(_paragraph, command.description)
    if own := [option for option in command.options if option not in common]:
        yield _table(own)
    if shared := [flags for flags, description in command.options if (flags, description) in common]:
        long_flags = re.findall(r"--[\w-]+", " ".join(shared))
        yield "[Common options](#common-options): " + ", ".join(f"`{flag}`" for flag in long_flags)
    yield from map(_paragraph, command.epilog)


def _table(options: Iterable[tuple[str, str]]) -> str:
    rows = ["| option | meaning |", "|---|---|"]
    for flags, description in options:
        cells = [cell.replace("|", r"\|") for cell in (f"`{flags}`", _escape(description))]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def _paragraph(paragraph: command_help.Paragraph) -> str:
    if paragraph.is_verbatim:
        return f"```text\n{textwrap.dedent(paragraph.text)}\n```"
    return _escape(paragraph.text)


def _escape(text: str) -> str:
    """Return text that Markdown shows as it is. What the help has in backticks becomes code."""
    parts = text.split("`")
    parts[::2] = [re.sub(r"[\\*<~$]", r"\\\g<0>", prose) for prose in parts[::2]]
    return "`".join(parts)
