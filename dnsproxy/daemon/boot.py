"""What to close at boot if the settings cannot be read: the daemon records what it governs."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.config import read
from dnsproxy.errors import DocumentError
from dnsproxy.util.files import read_text

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.config import Config

FILE: Final = "boot.json"  # in `state.directory`; it has the form of the settings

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
    try:
        config = read(read_text(directory / FILE), FILE)
    except DocumentError:
        return None
    return config if config.firewall.governs else None
