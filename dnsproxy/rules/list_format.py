"""The lines of a list file, which `exec --allow-file` or the key `file` of an entry names."""

from __future__ import annotations

import io
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

_COMMENT: Final = re.compile(r"(^|\s)#.*")
_LIST_ITEM: Final = re.compile(r"""^(?:- +)?(["']?)(.+?)\1,?$""")  # as pasted from YAML or JSON
_DNSMASQ_SET: Final = re.compile(r"(?:nftset|ipset)\s*=\s*/(?P<domains>.*)/[^/]+")

# How a line of each other format begins, and what to do about it.
_OTHER_FORMATS: Final = {
    r"<": "this is an HTML page, not a list: download the raw file",
    r"[\da-fA-F]*[.:][\da-fA-F.:]*\d\s+\w|::\s+\w": "this is a hosts file: remove the address from each line",
    r"!|\|\||@@|\[Adblock": "this is a filter list for ad blockers: use a list with one name on each line",
    r"[a-z-]+\s*=": "of the options of dnsmasq, a list can have only nftset=/NAME/SET and ipset=/NAME/SET",
    r"""\{|\[$|\[\s*["{]|---|apiVersion:""": "this is JSON or YAML: write one name on each line",
}


def entry_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number and the entry of each line that has one."""
    for number, line in enumerate(io.StringIO(text), 1):
        if entry := _COMMENT.sub("", line).strip():
            item = _LIST_ITEM.match(entry)
            yield number, item[2] if item else entry


def without_comments(text: str) -> str:
    """Return a list that has the same entries on the same lines."""
    return "".join(_COMMENT.sub("", line) for line in io.StringIO(text))


def dnsmasq_domains(line: str) -> list[str]:
    """Return the domains of an `nftset=` or `ipset=` line, and nothing for any other line."""
    found = _DNSMASQ_SET.fullmatch(line)
    if found is None:
        return []
    domains = [domain.lstrip(".") for domain in found["domains"].split("/")]
    return ["*" if domain in ("", "#") else domain for domain in domains]  # Both mean every name there.


def other_format(line: str) -> str | None:
    """Return a message if an invalid line shows that its file has another format."""
    if dnsmasq_domains(line):
        return None
    for start, message in _OTHER_FORMATS.items():
        if re.match(start, line):
            return message
    return None
