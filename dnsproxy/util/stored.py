"""Reading what an earlier process has stored, which must never prevent a start."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

import structlog

if TYPE_CHECKING:
    from collections.abc import Iterator

log = structlog.get_logger("dnsproxy")


@contextmanager
def skipping_unreadable(key: str) -> Iterator[None]:
    """Log any failure to restore a row of the state, and go on after the block."""
    try:
        yield
    except Exception as error:
        # The text of the error could quote labels, which may be secret.
        log.warning("skipped stored state that cannot be read", key=key, error=type(error).__name__)
