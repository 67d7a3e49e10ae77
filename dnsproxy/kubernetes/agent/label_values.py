"""Notes on selectors with a value that no label can have, such as `*`.

Cilium refuses such a policy. Here an error would close pods that earlier releases have left open.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.errors import Problem
    from dnsproxy.util.yaml.yamldoc import Document

# The length is not limited, because the name of a service account counts as a label, too.
_VALID: Final = re.compile(r"([A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?)?")


def notes(document: Document) -> Iterator[Problem]:
    """Yield a note for each impossible value in the selectors of a policy."""
    for path, value in _strings(document.value, ()):
        is_label_value = "matchLabels" in path or ("matchExpressions" in path and "values" in path)
        if is_label_value and not _VALID.fullmatch(value):
            yield document.problem(
                path,
                f"no label can have the value {value!r}: write an exact value, "
                "or use matchExpressions with the operator Exists for any value",
            )


def _strings(value: object, path: tuple[str | int, ...]) -> Iterator[tuple[tuple[str | int, ...], str]]:
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _strings(item, (*path, key))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _strings(item, (*path, index))
