"""What to close at boot if the settings cannot be read: the daemon records what it governs."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.config import read
from dnsproxy.errors import DocumentError
from dnsproxy.util.files import read_text

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.config import Config

FILE: Final = "boot.json"  # in `state.directory`; it has the form of the settings
VERSION: Final = 1  # Only later ones are written, as `version`: release 0.2.0 refuses a file with that key.

log = structlog.get_logger("dnsproxy")


def record(config: Config) -> None:
    """Store the settings that `firewall close` needs."""
    if config.state.directory is None or not config.firewall.governs:
        return
    firewall = {"inside": config.firewall.inside, "host": config.firewall.host}
    draft = config.state.directory / f"{FILE}.new"
    try:
        draft.write_text(json.dumps({"firewall": firewall, "sets": {"table": str(config.sets.table)}}))
        draft.replace(config.state.directory / FILE)
    except OSError as error:
        log.warning("the interfaces for closed_at_boot were not stored", error=str(error))


def recorded(directory: Path) -> Config | None:
    """Return the settings of the last start, if they are known and close something."""
    path = directory / FILE
    if not os.path.exists(path):  # noqa: PTH110 - raises nothing
        return None
    try:
        config = _read(path)
    except (DocumentError, ValueError) as error:
        log.warning(
            "the stored interfaces for closed_at_boot cannot be used", file=str(path), error=str(error)
        )
        return None
    return config if config.firewall.governs else None


def _read(path: Path) -> Config:
    stored = json.loads(read_text(path))
    if isinstance(stored, dict) and (version := stored.pop("version", 1)) != VERSION:
        raise ValueError(f"unknown version {version}; this release reads version {VERSION}")
    return read(json.dumps(stored), FILE)
