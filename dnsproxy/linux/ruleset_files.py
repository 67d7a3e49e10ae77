"""Reads the files of nftables.service, and finds the copies of our tables in them."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

_OUR_CHAIN: Final = re.compile(rb"\n[ \t]+chain dnsproxy/")
# nft indents all lines of a table, and may put a comment with the owner behind the opening brace.
_TABLE: Final = re.compile(
    rb"(?m)^table (?:inet|bridge) (?P<name>[\w.-]+) \{(?: #.*)?\n(?:[ \t].*\n|\n)*+\}$"
)
_INCLUDE: Final = re.compile(rb'(?m)^[ \t]*include[ \t]+"(?P<pattern>[^"\n]+)"')


def our_table_names(text: bytes) -> list[str]:
    """Return the names of the tables that have our chains."""
    if not _OUR_CHAIN.search(text):  # The file may be a long list of addresses.
        return []
    return sorted({table["name"].decode() for table in _TABLE.finditer(text) if _OUR_CHAIN.search(table[0])})


def without_our_tables(text: bytes) -> bytes:
    """Return the rest of a ruleset. Tables go by name, because our table for bridges may be empty."""
    ours = our_table_names(text)
    return _TABLE.sub(lambda table: b"" if table["name"].decode() in ours else table[0], text)


def read_with_includes(path: Path, parents: tuple[Path, ...] = ()) -> bytes:
    """Return a file with the text of the files that it includes. `parents` have included this file."""

    def expand(include: re.Match[bytes]) -> bytes:
        pattern = Path("/etc", os.fsdecode(include["pattern"]))  # nft's default for a relative path
        matches = Path("/").glob(str(pattern.relative_to("/")))
        files = sorted(file for file in matches if file.is_file() and not file.name.startswith("."))
        if not files or path in parents:  # nft reports a missing file or a loop itself.
            return include[0]
        return b"\n".join(read_with_includes(file, (*parents, path)) for file in files)

    return _INCLUDE.sub(expand, path.read_bytes())
