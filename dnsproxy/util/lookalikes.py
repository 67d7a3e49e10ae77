"""Characters that cannot be seen, or that look like a sign of ASCII. They come from web pages and documents.

A message about a text with such a character seems wrong to its reader, unless it names the character.
"""

from __future__ import annotations

import re
import unicodedata
from string import punctuation

_NOT_ASCII = re.compile(r"[^\0-\x7f]")
_MIXED_WORD = re.compile(r"(?<=[A-Za-z])[^\W\0-\x7f]|[^\W\0-\x7f](?=[A-Za-z])")


def lookalike_in(text: str) -> str | None:
    """Return the first such character with advice, as in "an en dash (U+2013): replace it with '-'"."""
    for found in _NOT_ASCII.finditer(text):
        if advice := _advice(found[0]):
            return f"{_named(found[0])}: {advice}"
    return None


def foreign_letter_in(word: str) -> str | None:
    """Return the same for a letter of another alphabet, in a word that can only be written in ASCII."""
    found = _MIXED_WORD.search(word)
    return f"{_named(found[0])}: type the word again" if found else None


def _advice(character: str) -> str | None:
    category, name = unicodedata.category(character), unicodedata.name(character, "")
    if category == "Cf":  # These only format a text, as the zero width space and the soft hyphen do.
        return "remove it"
    if category.startswith("Z"):
        return "replace it with a normal space"
    if category == "Pd" or name == "MINUS SIGN":
        return "replace it with '-'"
    if "QUOTATION MARK" in name:
        quote = "'" if "SINGLE" in name else '"'
        return f"replace it with {quote!r}"
    plain = unicodedata.normalize("NFKC", character)  # This turns a fullwidth colon into a colon.
    return f"replace it with {plain!r}" if len(plain) == 1 and plain in punctuation else None


def _named(character: str) -> str:
    name = unicodedata.name(character, "character").lower()
    return f"{'an' if name[0] in 'aeio' else 'a'} {name} (U+{ord(character):04X})"
