"""Text that may not be shown or used as it is: control characters, and what template engines leave."""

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


def placeholder(text: str) -> str | None:
    """Return a message if a text still has `${VAR}` or `{{ }}`. It quotes nothing: this may be a password."""
    if _TEMPLATE(text):
        return "a template ({{ }}) was not rendered: render it first, as with `helm template`"
    if _VARIABLE(text):
        return "a variable was not replaced: write its value, or run `envsubst` first"
    return None
