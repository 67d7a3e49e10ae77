"""Adds proposed entries to `allow` in the text of a policy, and takes out what they make obsolete.

No query for a denied name leaves, so a private address shows only once the name has an entry. The user then
adds it again with `cidrs`. The new entry opens all that the first one does, and takes its place:

    - "nas.example.com:443/TCP"                                               goes
    - {name: "nas.example.com", ports: [443/TCP], cidrs: ["192.168.1.7"]}     comes

It stands in the same line, so the user's comments above and beside it still fit. An old entry that cannot go
without the loss of a comment stays, since it does no harm.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from dnsproxy.errors import DocumentError
from dnsproxy.explain.entries import left_out
from dnsproxy.rules.private_addresses import default_cidrs
from dnsproxy.sources.documents.documents import Allow, check_single_entry
from dnsproxy.sources.documents.fields import CheckedPorts
from dnsproxy.util.yaml import yamledit
from dnsproxy.util.yaml.yamldoc import Document, parse

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.explain.entries.proposal import Proposal
    from dnsproxy.util.yaml.yamldoc import Path

_comments_in = re.compile(r"(?<!\S)#([^\r\n]*)").findall


def with_entries(text: str, document: int, allow: Path, entries: Sequence[tuple[Proposal, str]]) -> str:
    """Return a text with more entries, each with its comment. EditError if the list cannot be changed."""
    at_the_end = []
    for proposal, comment in entries:
        item = proposal.as_entry(), comment
        forerunners = _forerunners(text, document, allow, proposal)
        if edited := _in_place_of(text, document, allow, forerunners, item):
            text = edited
        else:
            at_the_end.append(item)
    text = yamledit.append(text, document, allow, at_the_end)
    return left_out.unmarked(text, (proposal.subject for proposal, _ in entries))


def _forerunners(text: str, document: int, allow: Path, proposal: Proposal) -> list[int]:
    """Return the positions of the entries that a new one makes obsolete."""
    if not (proposal.cidrs or "cidrs" in dict(proposal.other_fields)):
        return []
    section = parse(text, "")[document].value
    for step in allow[:-1]:
        section = section[step]
    new, positions = check_single_entry(parse(proposal.as_entry(), "")[0]), []
    for index, item in enumerate(section.get(allow[-1]) or ()):
        with suppress(DocumentError):  # An entry that cannot be read by itself is left alone.
            if proposal.subject in str(item) and _is_forerunner(check_single_entry(Document("", item)), new):
                positions.append(index)
    return positions


def _in_place_of(text: str, document: int, allow: Path, positions: list[int], item: tuple[str, str]) -> str:
    """Return the text with an item in place of the first of some entries, and without the others, or ""."""
    if not positions:
        return ""
    first, *others = positions
    try:
        edited = _checked(text, yamledit.replace_item(text, document, allow, first, item))
    except yamledit.EditError:
        return ""
    for index in reversed(others):
        with suppress(yamledit.EditError):
            edited = _checked(text, yamledit.remove_item(edited, document, allow, index))
    return edited


def _checked(before: str, after: str) -> str:
    """Return an edited text. EditError if it has lost a comment."""
    if not all(f"#{comment.rstrip()}" in after for comment in set(_comments_in(before))):
        raise yamledit.EditError("a comment would be lost")
    return after


def _is_forerunner(old: Allow, new: Allow) -> bool:
    """Tell whether an entry is like a new one, but opens no private address, and perhaps fewer ports."""
    # Without `cidrs`, a local name such as `nas.lan` opens all private addresses.
    if old.names is None or old.cidrs or default_cidrs(old.names):
        return False
    if vars(old) | {"cidrs": new.cidrs, "ports": new.ports} != vars(new):
        return False
    if old.ports is None or new.ports is None:
        return old.ports == new.ports
    return _ranges(old) <= _ranges(new)


def _ranges(entry: Allow) -> set[tuple[object, ...]]:
    """Return the ranges of ports in an entry, each with its check. 443 gives those of 443/TCP and 443/UDP."""
    ranges: set[tuple[object, ...]] = set()
    for listed in entry.ports or ():
        check = listed.check if isinstance(listed, CheckedPorts) else None
        ranges.update((each, check) for each in listed)
    return ranges
