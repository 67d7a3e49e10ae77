"""Finds keys that are meant as our annotations or labels, and have no effect as they are written.

An annotation begins with `dnsproxy/`, and the label of a container with `dnsproxy.`. A key with the other
prefix, or in the other place, is valid for any other program. So it is reported, and changes nothing.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dnsproxy.rules import containers
from dnsproxy.sources.documents.documents import EndpointDocument
from dnsproxy.sources.documents.fields import ANNOTATION_READERS, ANNOTATIONS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.errors import Problem
    from dnsproxy.sources.documents.documents import Object

_ANNOTATIONS: Final = {key.partition("/")[2]: key for key in (*ANNOTATIONS, *ANNOTATION_READERS)}
_LABELS: Final = {
    key.partition(".")[2]: key
    for key in (containers.ALLOW, containers.DENY, containers.CHECK_NAMES, containers.MODE)
}
_WORDS: Final = {word.replace("-", ""): word for word in _ANNOTATIONS | _LABELS}
_KEY: Final = re.compile(
    r"""
    \W*                     # a blank or a quote that has become part of the key
    (?:[a-z0-9-]+\.){0,2}   # a reversed domain, as in `io.dnsproxy.`; a longer one is another program's
    dns[-_.\ ]?proxy
    (?:\.[a-z]+(?=/))?      # a domain, as in `dnsproxy.io/`
    (?P<separator>[\W_]*)
    (?P<word>[\w.-]*)
    """,
    re.VERBOSE,
)


@lru_cache(4096)
def _meant_word(key: str) -> str | None:
    """Return the word behind the prefix that a key means; "" if it is unknown, None if it is not ours."""
    found = _KEY.match(key.lower())
    if found is None:
        return None
    word = _WORDS.get(re.sub(r"[^a-z]", "", found["word"]))
    # Anybody may have a label such as `dnsproxy-version`, but a slash marks a prefix.
    return word or ("" if "/" in found["separator"] else None)


def is_meant_for_us(key: str) -> bool:
    """Tell whether `of_document` may have a note on a key."""
    return _meant_word(key) is not None or key.lower().startswith("dnsproxy.")


def of_document(source: Object) -> Iterator[Problem]:
    """Yield a note for each key in the metadata of a policy or an Endpoint that is misspelt or misplaced."""
    metadata, is_endpoint = source.model.metadata, isinstance(source.model, EndpointDocument)
    for place, keys in ("annotations", metadata.annotations), ("labels", metadata.labels):
        for key in keys or ():
            if place == "annotations" and key in _ANNOTATIONS.values() and not is_endpoint:
                continue
            word = _meant_word(key)
            if word is None and place == "annotations" and key.lower().startswith("dnsproxy."):
                word = ""
            # A label that we do not know may be there for a selector.
            if word or (word == "" and place == "annotations"):
                advice = _advice_for_document(word, is_endpoint=is_endpoint)
                yield source.document.problem(("metadata", place, key), f"this has no effect: {advice}")


def _advice_for_document(word: str, *, is_endpoint: bool) -> str:
    where = " of a policy that selects this endpoint" if is_endpoint else ""
    if word in _ANNOTATIONS:
        return f"write {_ANNOTATIONS[word]} under metadata.annotations{where}"
    if word:
        return f"write its entries under spec.{word}{where}"
    return f"the annotations of a policy are {', '.join(_ANNOTATIONS.values())}"


def of_container_label(key: str) -> str:
    """Return what is wrong with a label that is meant for us and lacks our prefix, or ""."""
    word = _meant_word(key)
    # A label with our prefix is checked where it is read, and a wrong one closes its container.
    if word is None or key.lower().startswith("dnsproxy."):
        return ""
    return f"the label {key!r} has no effect: {_advice_for_container(word)}"


def of_container_annotation(key: str) -> str:
    """Return what is wrong with an annotation of a container that is meant for us, or ""."""
    word = _meant_word(key)
    return f"the annotation {key!r} has no effect: {_advice_for_container(word)}" if word else ""


def _advice_for_container(word: str) -> str:
    if word in _LABELS:
        return f"write the label {_LABELS[word]}, and recreate the container"
    if word:
        return f"write {_ANNOTATIONS[word]} under metadata.annotations of a policy in a file"
    return f"the labels of a container are {', '.join(_LABELS.values())}"
