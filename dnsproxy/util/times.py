"""Wall-clock times as text, and the boot that monotonic times belong to."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

UNITS = ((86_400, "days"), (3_600, "h"), (60, "min"))


def to_text(wall: float) -> str:
    """Return seconds since 1970 as RFC 3339 in UTC, with microseconds: `2001-09-09T01:46:40.250000Z`."""
    return datetime.fromtimestamp(wall, UTC).isoformat(timespec="microseconds").removesuffix("+00:00") + "Z"


def boot() -> str:
    """Return the ID of this boot of the host, which the kernel makes anew each time; empty if unknown."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def rounded(seconds: float) -> str:
    """Return a length of time as `3 min` or `28 s`."""
    size, unit = next((each for each in UNITS if seconds >= 2 * each[0]), (1, "s"))
    return f"{seconds / size:.0f} {unit}"


def relative(seconds: float) -> str:
    """Return a time that has passed, or a negative one that is to come, as `3 min ago` or `in 28 s`."""
    if 0 <= seconds < 1:
        return "just now"
    text = rounded(abs(seconds))
    return f"{text} ago" if seconds >= 0 else f"in {text}"
