"""`--options-file FILE`: options of a command in a file, written as on the command line."""

from __future__ import annotations

import os
import shlex
from string import Template
from typing import TYPE_CHECKING

import click

from dnsproxy.errors import DocumentError
from dnsproxy.util import files

if TYPE_CHECKING:
    from pathlib import Path

OPTION = "--options-file"


def read(path: Path, context: click.Context) -> list[str]:
    """Return the words of a file of options. UsageError names the line of a mistake."""
    try:
        text = files.read_input(path)
    except DocumentError as error:
        raise click.UsageError(str(error), context) from None
    words = []
    for number, line in enumerate(text.splitlines(), 1):
        try:
            of_line = _split(line)
            _check(of_line, context)
        except ValueError as error:
            raise click.UsageError(f"{path}:{number}: {error}", context) from None
        except click.UsageError as error:
            raise click.UsageError(f"{path}:{number}: {error.format_message()}", context) from None
        words += of_line
    return words


def _split(line: str) -> list[str]:
    """Return the words of a line up to a comment, with each option apart from its value."""
    lexer = shlex.shlex(line, posix=True)
    lexer.whitespace_split, lexer.commenters = True, ""  # shlex would also cut at a # inside a word
    words = []
    while not line[lexer.instream.tell() :].lstrip().startswith("#"):  # type: ignore[attr-defined]
        word = lexer.get_token()
        if word is None:
            break
        words += word.split("=", 1) if word.startswith("--") else [word]
    return [_expanded(word) for word in words]


def _expanded(word: str) -> str:
    template = Template(word)
    if not template.is_valid():
        raise ValueError(f"invalid variable in {word!r}: write $NAME or ${{NAME}}, and $$ for a dollar sign")
    for name in template.get_identifiers():
        if not os.environ.get(name):
            raise ValueError(f"the variable {name} is not set")
    return os.path.expanduser(template.substitute(os.environ))  # noqa: PTH111 - it may be no path


def _check(words: list[str], context: click.Context) -> None:
    """Check one line alone, so that an error can name it."""
    if OPTION in words:
        raise ValueError(f"a file of options cannot have {OPTION}: name both files on the command line")
    values, _, given = context.command.make_parser(context).parse_args(list(words))
    for parameter in given:
        value = values.get(parameter.name or "")
        if isinstance(parameter, click.Option):
            parameter.type_cast_value(context, value)
        elif "--" in words or (isinstance(value, tuple) and value):
            raise ValueError(
                "expected an option, such as --allow NAME; the command belongs on the command line"
            )
