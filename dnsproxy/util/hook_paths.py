"""Where the relative paths in the command of a hook lead."""

from __future__ import annotations

from os.path import exists
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


def located(command: Sequence[str], folder: Path) -> list[str]:
    """Return a command with the full paths of the files that it names in the `folder` of the settings.

    A file in the working directory wins. An argument can be any text, so it counts as a path only if it
    starts with `./` or `../`.
    """
    words = list(command)
    for position, word in enumerate(command):
        is_path = "/" in word if position == 0 else word.startswith(("./", "../"))
        if is_path and not exists(word) and exists(folder / word):  # noqa: PTH110 - raises nothing
            words[position] = str((folder / word).absolute())
    return words
