"""Whose the records and the names of each endpoint are, since both are stored under its key.

A key says little. A file can be renamed, be away for a while, or get another device while no daemon runs. So
the clients of each endpoint of the files are stored beside its record, which follows them (daemon/moves.py).

An *heir* has got the addresses of an endpoint that had other machines too, as when a television leaves its
network. Of its names, only those are its own that its machines have asked for (`machines.py`).
The host and its units have no such records, so their inherited names are listed until they ask for them.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.records.machines import has_records
from dnsproxy.util.stored import skipping_unreadable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from dnsproxy.proxy.records.seen_rows import Rows
    from dnsproxy.rules.endpoints import Endpoint

MEMO: Final = "record-owners"
LISTED_MEMO: Final = "inherited/"  # The key goes on with the heir. 0.14.0 has several rows for each.


class Owners:
    """The clients and the heirs, by the key of the endpoint."""

    def __init__(self) -> None:
        self.clients: dict[str, list[str]] = {}  # sorted; also of a removed endpoint that has left a record
        # The names that other machines may have asked for. None stands for all names of the heir.
        self.heirs: dict[str, set[bytes] | None] = {}
        self._listed_rows: set[str] = set()  # the keys of those that may be on disk
        self._changed_lists: set[str] = set()  # by the key of the heir
        self._stored: tuple[dict[str, list[str]], list[str]] | None = ({}, [])

    def add_heir(self, heir: Endpoint, names: Iterable[bytes]) -> None:
        """Note that other clients may have asked for some wire names of an endpoint."""
        if has_records(heir):
            self.heirs[heir.key] = None
        else:
            self.heirs[heir.key] = listed = self.heirs.get(heir.key) or set()
            listed.update(names)
            self._changed_lists.add(heir.key)

    def note_lookup(self, endpoint: str, name: bytes) -> None:
        """Take a wire name off the list of an heir, since a client of its own has asked for it."""
        listed = self.heirs.get(endpoint)
        if listed and name in listed:
            listed.remove(name)
            self._changed_lists.add(endpoint)

    def is_in_doubt(self, endpoint: str, name: bytes) -> bool:
        """Tell whether an endpoint may have a wire name although none of its machines has asked for it."""
        names = self.heirs.get(endpoint, ())
        return names is None or name in names

    def take(self, rows: Rows, *, whole: bool) -> None:
        """Add rows as `Seen.take` does."""
        content = dict(self.clients), sorted(key for key, names in self.heirs.items() if names is None)
        if content != self._stored or (whole and any(content)):
            rows[MEMO], self._stored = json.dumps(content).encode(), content
        lists = {heir: names for heir, names in self.heirs.items() if names}
        changed, self._changed_lists = set(lists) if whole else self._changed_lists, set()
        unchanged = lists.keys() - changed
        outdated = {key for key in self._listed_rows if _heir_of(key) not in unchanged}
        rows.update(dict.fromkeys(outdated))
        self._listed_rows -= outdated
        for heir in changed.intersection(lists):
            key = f"{LISTED_MEMO}{heir}/0"
            rows[key] = json.dumps([name.decode("latin-1") for name in lists[heir]]).encode()
            self._listed_rows.add(key)

    def give_back(self, keys: Iterable[str]) -> None:
        """Count rows as changed again, since they were not written."""
        for key in keys:
            if key == MEMO:
                self._stored = None
            elif key.startswith(LISTED_MEMO):
                self._listed_rows.add(key)
                self._changed_lists.add(_heir_of(key))

    def restore(self, memo: Mapping[str, bytes]) -> None:
        """Take over the rows of the last process."""
        self._listed_rows = {key for key in memo if key.startswith(LISTED_MEMO)}
        listed: dict[str, set[bytes]] = {}
        for key in self._listed_rows:
            with skipping_unreadable(key):
                names = [text.encode("latin-1") for text in json.loads(memo[key])]
                listed.setdefault(_heir_of(key), set()).update(names)
        self.clients, self.heirs, self._stored = {}, dict(listed), None
        with skipping_unreadable(MEMO):
            clients, heirs = json.loads(memo.get(MEMO, b"[{}, []]"))
            self.clients = {key: sorted(map(str, texts)) for key, texts in dict(clients).items()}
            self.heirs |= dict.fromkeys(heirs)
            self._stored = dict(self.clients), heirs


def _heir_of(row: str) -> str:
    return row.removeprefix(LISTED_MEMO).rpartition("/")[0]
