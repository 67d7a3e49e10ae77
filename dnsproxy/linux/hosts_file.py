"""The file /etc/hosts, in which programs find addresses without a query."""

from __future__ import annotations

import socket
from contextlib import suppress
from functools import cache, lru_cache
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.util import files
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

HOSTS: Final = Path("/etc/hosts")
MOST_NAMES: Final = 5_000  # that count as answers; each change of a policy judges them all at once
_BLOCKED: Final = ("0.0.0.0", "::", "::0", "0")  # lists of advertisers give these to 100,000 names
_NOWHERE: Final = tuple(address + blank for address in _BLOCKED for blank in " \t")  # how their lines begin
_LOOPBACK: Final = "127.", "::1 ", "::1\t"


def read() -> Iterator[tuple[bytes, list[str]]]:
    """Yield the packed address and the names of each line. Like the C library, skip bad lines (hosts(5))."""
    parse = cache(addresses.from_text)
    with suppress(OSError), HOSTS.open(errors="replace") as file:
        for line in _without_blocklists(file):
            fields = line.lower().partition("#")[0].split()
            if len(fields) > 1 and fields[0] not in _BLOCKED:
                with suppress(ValueError):
                    yield parse(fields[0]), fields[1:]


def _without_blocklists(lines: Iterable[str]) -> Iterator[str]:
    """Yield the lines that may matter. Beyond the first ones for the loopback, only the host's name does."""
    own_name, room = socket.gethostname().lower(), MOST_NAMES
    for line in lines:
        if line.startswith(_NOWHERE):
            continue
        if line.startswith(_LOOPBACK):
            room -= 1
            if room < 0 and own_name not in line.lower():
                continue
        yield line


def cached_lines() -> list[tuple[bytes, list[str]]]:
    """Return what `read` yields. The file is read again only after a change."""
    return _lines_of(files.signature([HOSTS]))


@lru_cache(1)
def _lines_of(_version: files.Signature) -> list[tuple[bytes, list[str]]]:
    return list(read())


def loopback_names() -> set[str]:
    """Return the names that mean the loopback."""
    return {"localhost"}.union(*(texts for address, texts in cached_lines() if is_loopback(address)))


def is_loopback(address: bytes) -> bool:
    """Tell whether an address means the machine, or the sandbox, that uses it."""
    address = addresses.judged(address)
    return address[0] in (0, 127) if len(address) == 4 else int.from_bytes(address) <= 1


class HostsTable:
    """The wire names and packed addresses of some lines, in their order. The loopback is left out."""

    def __init__(self, lines: Iterable[tuple[bytes, list[str]]] = ()) -> None:
        self.addresses: dict[bytes, tuple[bytes, ...]] = {}  # by name
        self.names: dict[bytes, list[bytes]] = {}  # by address
        for address, texts in lines:
            if is_loopback(address):
                continue
            for text in texts:
                with suppress(ValueError):
                    self._add(names.from_text(text), address)
        # A blocklist gives one address to thousands of names, and must not crowd out the other lines.
        blocklists_last = sorted(self.names.values(), key=len)
        self.within_limit = frozenset(islice(dict.fromkeys(chain(*blocklists_last)), MOST_NAMES))

    def opening_names(self, address: bytes, most: int) -> list[bytes]:
        """Return those of the first names of an address that are within the limit."""
        return [name for name in self.names.get(address, [])[:most] if name in self.within_limit]

    def _add(self, name: bytes, address: bytes) -> None:
        known = self.addresses.get(name, ())
        if address not in known:
            self.addresses[name] = (*known, address)
            self.names.setdefault(address, []).append(name)


def read_table() -> HostsTable:
    """Return what the file has now; nothing if it cannot be read."""
    return HostsTable(read())
