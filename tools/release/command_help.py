"""Reads the help of all commands, for the manual page."""

from __future__ import annotations

import inspect
from typing import NamedTuple

import click


class Paragraph(NamedTuple):
    """Prose on one line, or lines that have to stay as they are, such as examples."""

    text: str
    is_verbatim: bool


class Help(NamedTuple):
    """What `--help` says about one command."""

    path: str  # such as "dnsproxy init router"
    arguments: str
    description: list[Paragraph]
    options: list[tuple[str, str]]  # the flags, and what they do
    epilog: list[Paragraph]


def read(command: click.Command, name: str = "dnsproxy", parent: click.Context | None = None) -> list[Help]:
    """Return the help of a command, followed by that of all commands below it that are not hidden."""
    context = click.Context(command, parent, info_name=name, **command.context_settings)
    own = Help(
        path=context.command_path,
        arguments=" ".join(command.collect_usage_pieces(context)),
        description=_paragraphs(command.help),
        options=_options(context),
        epilog=_paragraphs(command.epilog),
    )
    found = [own]
    if isinstance(command, click.Group):
        for child_name, child in sorted(command.commands.items()):
            if not child.hidden:
                found += read(child, child_name, context)
    return found


def _options(context: click.Context) -> list[tuple[str, str]]:
    # Every command has --help, so only the top level shows it.
    parameters = context.command.params if context.parent else context.command.get_params(context)
    options = []
    for parameter in parameters:
        if isinstance(parameter, click.Option) and (record := parameter.get_help_record(context)):
            flags, description = record
            options.append((flags, " ".join(description.split())))
    return options


def _paragraphs(text: str | None) -> list[Paragraph]:
    paragraphs = []
    for block in filter(None, inspect.cleandoc(text or "").split("\n\n")):
        first, *others = block.splitlines()
        if first.strip() == "\b":  # click's sign for lines that stay as they are
            paragraphs.append(Paragraph("\n".join(others), is_verbatim=True))
        else:
            paragraphs.append(Paragraph(" ".join(block.split()), is_verbatim=False))
    return paragraphs
