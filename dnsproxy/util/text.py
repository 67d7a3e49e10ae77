"""Text that may not be shown or used as it is: control characters, long lines, what templates leave."""

from __future__ import annotations

import re

_VARIABLE = re.compile(r"\$[{(A-Za-z_]").search
_TEMPLATE = re.compile(r"\{[{%]").search


def printable(value: str) -> str:
    """Return a text with its control characters escaped, so that it cannot change the terminal."""
    if value.isprintable():
        return value
    return "".join(map(_escaped, value))


def _escaped(character: str) -> str:
    return character if character.isprintable() else repr(character)[1:-1]


def wrapped_to(most: float, value: str, indent: int = 0) -> str:
    """Return a text whose lines are broken between words to fit a width, further parts indented.

    Commands stay whole, so that they can be pasted: those in backticks, and indented lines below the first.
    """
    if all(len(line) <= most for line in value.split("\n")):
        return value
    import textwrap  # noqa: PLC0415 - most commands print only short lines

    if "\n " in value:
        indent = 0  # The rest of a sentence must not look like one of the commands below it.
    wrapper = textwrap.TextWrapper(
        int(most), subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False
    )

    def fill(line: str) -> str:
        glued = re.sub("`[^`]*`", lambda quoted: quoted[0].replace(" ", "\0"), line)
        return wrapper.fill(glued).replace("\0", " ")

    first, *others = value.split("\n")
    lines = [fill(first)]
    for line in others:
        is_command = line.startswith(" ")  # It has to stay in one line, so that it can be pasted.
        lines.append(line if is_command else fill(line))
    return "\n".join(lines)


def placeholder(text: str) -> str | None:
    """Return a message if a text still has `${VAR}` or `{{ }}`. It quotes nothing: this may be a password."""
    if _TEMPLATE(text):
        return "a template ({{ }}) was not rendered: render it first, as with `helm template`"
    if _VARIABLE(text):
        return "a variable was not replaced: write its value, or run `envsubst` first"
    return None
