"""The time servers that this host's chrony asks with Network Time Security (NTS, RFC 8915)."""

from __future__ import annotations

import glob
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import processes, systemd

if TYPE_CHECKING:
    from collections.abc import Sequence

UNITS: Final = "chronyd.service", "chrony.service", "chronyd-restricted.service"
# chronyd is built with one of these as its default.
_USUAL_FILES: Final = "/etc/chrony/chrony.conf", "/etc/chrony.conf"
_INCLUDED: Final = {"include": "{}", "confdir": "{}/*.conf", "sourcedir": "{}/*.sources"}


class NtsSource(NamedTuple):
    """A time server, with its ports as a policy writes them."""

    host: str  # a name without the final dot, or an address
    time_port: str
    key_port: str


def nts_sources() -> tuple[str, list[NtsSource]]:
    """Return the unit of the running chronyd, and its sources with NTS; none if no such unit runs."""
    # A process of that name could be any user's, and must not put entries into a policy. So systemd is asked.
    shown = systemd.show(list(UNITS), ["Id", "MainPID"])
    for unit, pid in zip(shown.get("Id", ()), shown.get("MainPID", ()), strict=False):
        if pid != "0":
            # The daemon cannot see other processes, so a review in the dashboard relies on the usual files.
            named = dict(processes.options_of(int(pid))).get("-f")
            return unit, read_sources([named] if named else _USUAL_FILES)
    # D-Bus may turn the daemon's temporary user away, and then systemd shows nothing.
    if not shown and (started := next(filter(systemd.is_started, UNITS), None)):
        return started, read_sources(_USUAL_FILES)
    return "", []


def read_sources(files: Sequence[str]) -> list[NtsSource]:
    """Return the sources with NTS in some files of chrony, and in the files that those include."""
    files, sources = list(files), []
    for file in files:  # The list grows with each further file that is included.
        for directive, arguments in _directives(file):
            if directive in _INCLUDED:
                for pattern in map(_INCLUDED[directive].format, arguments):
                    files += sorted(set(glob.glob(pattern)) - set(files))  # noqa: PTH207 - an absolute pattern
            elif directive in ("server", "pool") and "nts" in map(str.lower, arguments[1:]):
                numbers = {key.lower(): value for key, value in pairwise(arguments) if value.isdecimal()}
                time_port, key_port = numbers.get("port", 123), numbers.get("ntsport", 4460)
                host = arguments[0].lower().removesuffix(".")
                sources.append(NtsSource(host, f"{time_port}/UDP", f"{key_port}/TCP"))
    return list(dict.fromkeys(sources))


def _directives(file: str) -> list[tuple[str, list[str]]]:
    try:
        lines = Path(file).read_text(errors="replace").splitlines()
    except OSError:
        return []
    return [(words[0].lower(), words[1:]) for words in map(str.split, lines) if words]
