"""`--options-file FILE`: options of a command in a file, written as on the command line."""

from __future__ import annotations

import glob
import os
import re
import shlex
from string import Template
from typing import TYPE_CHECKING

import click

from dnsproxy.errors import DocumentError
from dnsproxy.sandbox.messages import say
from dnsproxy.util import files

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

OPTION = "--options-file"
_BRACES = re.compile(r"\{([^{}]*,[^{}]*)\}")


def read(path: Path, context: click.Context) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the words of each line of a file. UsageError names the line of a mistake."""
    try:
        text = files.read_input(path)
    except DocumentError as error:
        raise click.UsageError(str(error), context) from None
    lines = enumerate(text.splitlines(), 1)
    for number, line in lines:
        try:
            of_line = [_expanded(word) for word in _split(_joined(line, lines))]
            _check(of_line, context)
        except ValueError as error:
            raise click.UsageError(f"{path}:{number}: {error}", context) from None
        except click.UsageError as error:
            raise click.UsageError(f"{path}:{number}: {error.format_message()}", context) from None
        yield number, _with_hidden_matches(of_line)


def _joined(line: str, following: Iterator[tuple[int, str]]) -> str:
    """Return a line together with those that continue it after a backslash."""
    while line.endswith("\\"):
        try:
            _split(line)
        except ValueError:
            _, continuation = next(following, (0, ""))
            line = line[:-1] + continuation
        else:  # The backslash is escaped, or in a comment.
            break
    return line


def _with_hidden_matches(words: list[str]) -> list[str]:
    """Replace each pattern after --hide with one such option for each match."""
    result: list[str] = []
    for word in words:
        if result[-1:] != ["--hide"]:
            result.append(word)
            continue
        result.pop()
        for pattern in dict.fromkeys(_alternatives(word)):
            result += (f"--hide={match}" for match in _matches(pattern))
    return result


def _alternatives(word: str) -> Iterator[str]:
    """Yield the words that braces such as `.{aws,kube}` stand for in a shell."""
    braces = _BRACES.search(word)
    if braces is None or os.path.lexists(word):
        yield os.path.expanduser(word)  # noqa: PTH111 - it may be a pattern
    if braces is not None:
        for choice in braces[1].split(","):
            yield from _alternatives(word[: braces.start()] + choice + word[braces.end() :])


def _matches(pattern: str) -> list[str]:
    matches = sorted(glob.glob(pattern))  # noqa: PTH207 - unlike Path.glob, it matches as a shell does
    if not os.path.lexists(pattern):
        return matches or [pattern]
    if set(matches) - {pattern}:  # An earlier command may have made that file, to uncover the others.
        say(f"warning: --hide {pattern} hides only the file with that very name, not the others that match")
    return [pattern]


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
    return words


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
