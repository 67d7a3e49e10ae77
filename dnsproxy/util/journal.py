"""Levels for the lines that go to systemd's journal (sd-daemon(3))."""

from __future__ import annotations

import os
from typing import Final

PRIORITIES: Final = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}


def is_stderr() -> bool:
    """Tell whether standard error leads to the journal. The variable alone may be inherited."""
    if not (stream := os.environ.get("JOURNAL_STREAM")):
        return False
    stderr = os.fstat(2)
    return stream == f"{stderr.st_dev}:{stderr.st_ino}"


def with_level(level: str, text: str) -> str:
    """Return a text with the prefix of a level on each line."""
    return "\n".join(f"<{PRIORITIES.get(level, 6)}>{line}" for line in text.split("\n"))
