"""Messages for the user of a sandbox."""

from __future__ import annotations

import sys
from contextlib import suppress


def say(*messages: str) -> None:
    """Write lines to standard error."""
    with suppress(OSError):  # a closed standard error must not change the exit code
        for message in messages:
            print(f"dnsproxy: {message}", file=sys.stderr, flush=True)
