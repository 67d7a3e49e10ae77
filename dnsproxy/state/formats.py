"""The version of each kind of value in the table `memo`.

The versions have a table of their own. Releases up to 0.2.0 wrote no such table, and all their values have
version 1. When a layout changes, raise its number here and keep the reader of the old one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import sqlite3

VERSIONS: Final = {
    "answers": 1,
    "audited-machines": 1,
    "audits": 1,
    "dyndns": 1,
    "endpoint": 1,
    "endpoint-names": 1,
    "fillers": 1,
    "grant-clients": 1,
    "grant-holders": 1,
    "grant-reach": 1,
    "grants": 1,
    "history": 1,
    "inherited": 1,
    "list-ages": 1,
    "machine": 1,
    "preload": 1,
    "record-owners": 1,
    "renewal": 1,
    "seen": 1,
    "seen-update": 1,
    "senders": 1,
    "servers": 1,
    "source/docker": 1,
    "source/kubernetes": 1,
    "use": 1,
    "watched": 1,
    "withdrawn": 1,
    "workload": 1,
}


def record(connection: sqlite3.Connection) -> None:
    """Store the versions that this release writes."""
    connection.execute("CREATE TABLE IF NOT EXISTS formats (name TEXT PRIMARY KEY, version INTEGER)")
    connection.executemany("INSERT OR REPLACE INTO formats VALUES (?, ?)", VERSIONS.items())


def too_new(connection: sqlite3.Connection) -> list[str]:
    """Describe the stored formats that this release would misread. Unknown kinds are never read."""
    if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'formats'").fetchone():
        return []
    return [
        f"format {version} of {name}, supported: {VERSIONS[name]}"
        for name, version in connection.execute("SELECT name, CAST(version AS INTEGER) FROM formats")
        if name in VERSIONS and (version or 0) > VERSIONS[name]
    ]
