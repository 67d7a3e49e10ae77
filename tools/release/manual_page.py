"""Makes the manual page dnsproxy(1) from the help of the commands."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import command_help

if TYPE_CHECKING:
    from collections.abc import Iterator

    import click

SUMMARY = "egress firewall that works with names"
MANUAL = "The manual is in /usr/share/doc/dnsproxy-egress/docs. Begin with README.md there."
_ESCAPES = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", "~": r"\(ti", "^": r"\(ha", '"': r"\(dq"}


def render(root: click.Group, version: str, seconds: int) -> str:
    """Return the page in the format of man(7). `seconds` is its date."""
    top, *commands = command_help.read(root)
    date = time.strftime("%Y-%m-%d", time.gmtime(seconds))
    lines = [
        f'.TH DNSPROXY 1 {date} "dnsproxy {version}" "User Commands"',
        ".nh",  # An option or a path must not be hyphenated.
        ".ad l",
        ".SH NAME",
        rf"dnsproxy \- {SUMMARY}",
        ".SH SYNOPSIS",
        _usage(top),
        ".SH DESCRIPTION",
        *_paragraphs(top.description),
        ".SH OPTIONS",
        *_options(top),
        ".SH COMMANDS",
        *_commands(commands),
        '.SH "EXIT STATUS"',
        *_paragraphs(top.epilog),
        '.SH "SEE ALSO"',
        ".BR nft (8),",
        ".BR systemctl (1)",
        ".PP",
        _escape(MANUAL),
    ]
    return "\n".join(lines) + "\n"


def _commands(commands: list[command_help.Help]) -> Iterator[str]:
    for command in commands:
        yield f'.SS "{_escape(command.path)}"'
        yield _usage(command)
        yield from _paragraphs(command.description)
        yield from _options(command)
        yield from _paragraphs(command.epilog)


def _usage(command: command_help.Help) -> str:
    return rf"\fB{_escape(command.path)}\fR {_escape(command.arguments)}"


def _options(command: command_help.Help) -> Iterator[str]:
    for flags, description in command.options:
        yield from (".TP", rf"\fB{_escape(flags)}\fR", _escape(description))


def _paragraphs(paragraphs: list[command_help.Paragraph]) -> Iterator[str]:
    for paragraph in paragraphs:
        if paragraph.is_verbatim:
            yield from (".PP", ".EX", *map(_escape, paragraph.text.splitlines()), ".EE")
        else:
            yield from (".PP", _escape(paragraph.text))


def _escape(text: str) -> str:
    """Return text that roff prints as it is, also at the start of a line."""
    escaped = "".join(_ESCAPES.get(character, character) for character in text)
    return rf"\&{escaped}" if escaped.startswith(".") else escaped
