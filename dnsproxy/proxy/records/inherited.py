"""The names that an endpoint has only inherited, and has not asked for since.

A device that gets an endpoint of its own inherits the addresses of its whole network (daemon/moves.py),
because nobody has recorded which device asked for which name. These addresses have to stay open. But the
dashboard must not tell the user that the television has looked up what the laptop beside it has.
"""

from __future__ import annotations

import json
from collections import defaultdict
from typing import TYPE_CHECKING, Final
from zlib import crc32

from dnsproxy.util.stored import skipping_unreadable

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping

MEMO: Final = "inherited/"
ROWS: Final = 64  # of an endpoint on disk, so that one lookup does not rewrite a network's 10,000 names


class InheritedNames:
    """The wire names of each endpoint, by its key. They are stored for as long as their addresses."""

    def __init__(self) -> None:
        self._names: dict[str, set[bytes]] = {}
        self._unsaved: set[str] = set()  # the keys of the rows that are out of date

    def of(self, endpoint: str) -> Collection[bytes]:
        """Return the inherited names of an endpoint. The result is not a copy."""
        return self._names.get(endpoint, ())

    def likely_meant(self, endpoint: str, names: Iterable[bytes]) -> list[bytes]:
        """Return those names of an address that the endpoint has asked for itself, or else all of them.

        Without a lookup of its own, the client still uses an answer from before it got this endpoint.
        """
        names, inherited = list(names), self.of(endpoint)
        return [name for name in names if name not in inherited] or names

    def add(self, endpoint: str, names: Collection[bytes]) -> None:
        """Note that other clients may have asked for some names of an endpoint."""
        self._names.setdefault(endpoint, set()).update(names)
        self._note_change(endpoint, names)

    def note_lookup(self, endpoint: str, name: bytes) -> None:
        """Note that a client of the endpoint has asked for a name itself."""
        names = self._names.get(endpoint)
        if names and name in names:
            names.remove(name)
            self._note_change(endpoint, [name])

    def keep_only(self, endpoint: str, has_addresses: Callable[[bytes], bool]) -> None:
        """Drop the names whose addresses have ended."""
        ended = [name for name in self.of(endpoint) if not has_addresses(name)]
        if ended:
            self._names[endpoint].difference_update(ended)
            self._note_change(endpoint, ended)

    def forget(self, endpoint: str) -> None:
        """Drop the names of an endpoint that was removed."""
        self._note_change(endpoint, self._names.pop(endpoint, ()))

    def forget_others(self, present: Container[str]) -> None:
        """Drop the names of all endpoints that were removed while no daemon ran."""
        for endpoint in [key for key in self._names if key not in present]:
            self.forget(endpoint)

    def _note_change(self, endpoint: str, names: Iterable[bytes]) -> None:
        self._unsaved.update(_row_of(endpoint, name) for name in names)

    def take(self, rows: dict[str, bytes | None], *, whole: bool) -> Iterator[None]:
        """Add rows as `Seen.take` does, in one step for each endpoint."""
        unsaved, self._unsaved = self._unsaved, set()
        rows.update(dict.fromkeys(unsaved))  # A row that gets no names below is deleted.
        changed_endpoints = {_endpoint_of(row) for row in unsaved}
        # The list is a copy, because endpoints come and go between two steps.
        endpoints = list(self._names) if whole else changed_endpoints
        for endpoint in endpoints:
            texts = defaultdict(list)
            for name in self.of(endpoint):
                texts[_row_of(endpoint, name)].append(name.decode("latin-1"))
            rows.update({key: json.dumps(texts[key]).encode() for key in texts if whole or key in unsaved})
            yield

    def give_back(self, keys: Iterable[str]) -> None:
        """Count rows as changed again, since they were not written."""
        self._unsaved.update(key for key in keys if key.startswith(MEMO))

    def restore(self, memo: Mapping[str, bytes]) -> None:
        """Take over the rows of the last process."""
        self._names = {}
        for key in (key for key in memo if key.startswith(MEMO)):
            with skipping_unreadable(key):
                names = [text.encode("latin-1") for text in json.loads(memo[key])]
                self._names.setdefault(_endpoint_of(key), set()).update(names)


def _row_of(endpoint: str, name: bytes) -> str:
    return f"{MEMO}{endpoint}/{crc32(name) % ROWS}"


def _endpoint_of(row: str) -> str:
    return row.removeprefix(MEMO).rpartition("/")[0]
