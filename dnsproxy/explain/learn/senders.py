"""The senders in the rows of `/v1/seen`: the remarks that `learn` writes, and the rows of one unit."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.records.senders import UNKNOWN, Sender, in_words
from dnsproxy.rules.units import template_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from dnsproxy.explain.learn.rows import RecordRow

LISTED: Final = 20  # names and addresses in one warning


class SenderRemarks:
    """Tells who has used the names and addresses in some rows."""

    def __init__(self, rows: Iterable[RecordRow] = ()) -> None:
        self._certain: defaultdict[str, list[Sender]] = defaultdict(list)
        # Those who have connected to an address that has other names too.
        self._possible: defaultdict[str, list[Sender]] = defaultdict(list)
        for row in rows:
            subjects = row.observation.subjects
            users = self._certain if len(subjects) == 1 else self._possible
            for subject in subjects:
                users[subject] += row.senders

    def about(self, subjects: Collection[str]) -> str:
        """Return the end of the remark for a line that stands for some names or addresses, or ""."""
        certain: set[Sender] = set()
        possible: set[Sender] = set()
        for subject in subjects:
            certain.update(self._certain[subject])
            possible.update(self._possible[subject])
        known = sorted(certain - {UNKNOWN})
        has_unknown_sender = UNKNOWN in certain or (bool(possible) and not certain)
        if not has_unknown_sender:
            return f"; by {in_words(known)}" if known else ""
        remark = f"; by {in_words([*known, UNKNOWN])}"
        if others := sorted(possible - {UNKNOWN, *known}):
            remark += f"; its shared address was used by {in_words(others)}"
        return remark


class UnitRecord:
    """The part of the host's record that is known to be from one unit, or from the instances of a template.

    `subjects` are the names and addresses in its `rows`, and `warnings` tell what may be missing or too much.
    """

    def __init__(self, unit: str, rows: Sequence[RecordRow]) -> None:
        self._unit = unit
        own_rows = [row for row in rows if self._is_from_unit(row)]
        asked = {row.names[0] for row in own_rows if row.is_lookup}
        self.subjects = set(asked)
        connections, ambiguous = [], set()
        for row in own_rows:
            if not row.is_lookup:
                # An address can have several names. Prefer the names that this unit has looked up itself.
                names = [name for name in row.names if name in asked] or row.names
                if len(names) > 1:
                    ambiguous.update(set(names) - asked)
                connection = row.with_names(names)
                connections.append(connection)
                self.subjects.update(connection.observation.subjects)
        lookups = [row for row in rows if row.is_lookup and row.names[0] in self.subjects]
        self.rows = [*lookups, *connections]

        self.warnings = []
        if ambiguous:
            self.warnings.append(
                f"These names share an address, and it may not need all: {_listed(ambiguous)}"
            )
        for is_lookup, words in (True, "lookups"), (False, "connections"):
            unassigned: set[str] = set()
            for row in rows:
                if row.is_lookup == is_lookup and _lacks_unit(row):
                    unassigned.update(row.observation.subjects)
            if missing := unassigned - self.subjects:
                self.warnings.append(f"These {words} have no known unit, and get no line: {_listed(missing)}")

    def _is_from_unit(self, row: RecordRow) -> bool:
        return any(self._unit in (sender.unit, template_of(sender.unit)) for sender in row.senders)


def units_in(rows: Iterable[RecordRow]) -> list[str]:
    """Return the services that are among the senders."""
    units: set[str] = set()
    for row in rows:
        units.update(sender.unit for sender in row.senders)
    return sorted(unit for unit in units if unit.endswith(".service"))


def _lacks_unit(row: RecordRow) -> bool:
    return not row.senders or not all(sender.unit for sender in row.senders)


def _listed(subjects: Collection[str]) -> str:
    shown = ", ".join(subject.removesuffix(".") or "." for subject in sorted(subjects)[:LISTED])
    return shown + (f" and {len(subjects) - LISTED} more" if len(subjects) > LISTED else "")
