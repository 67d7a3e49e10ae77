"""Adds proposed entries to `allow` in the text of a policy, and takes out what they make obsolete.

No query for a denied name leaves, so a private address shows only once the name has an entry. The user then
adds it again with `cidrs`. The new entry opens all that the first one does, and takes its place:

    - "nas.example.com:443/TCP"                                               goes
    - {name: "nas.example.com", ports: [443/TCP], cidrs: ["192.168.1.7"]}     comes
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from dnsproxy.errors import DocumentError
from dnsproxy.explain.entries import left_out
from dnsproxy.rules.documents import Allow, check_single_entry
from dnsproxy.rules.fields import CheckedPorts
from dnsproxy.rules.private_addresses import default_cidrs
from dnsproxy.util.yaml import yamledit
from dnsproxy.util.yaml.yamldoc import Document, parse

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.explain.entries.proposal import Proposal
    from dnsproxy.util.yaml.yamldoc import Path


def with_entries(text: str, document: int, allow: Path, entries: Sequence[tuple[Proposal, str]]) -> str:
    """Return a text with more entries, each with its comment. EditError if the list cannot be changed."""
    lines = [(proposal.as_entry(), comment) for proposal, comment in entries]
    text = yamledit.append(text, document, allow, lines)
    for proposal, _ in entries:
        if proposal.cidrs or "cidrs" in dict(proposal.other_fields):
            text = _without_forerunners(text, document, allow, proposal)
    return left_out.unmarked(text, (proposal.subject for proposal, _ in entries))


def _without_forerunners(text: str, document: int, allow: Path, proposal: Proposal) -> str:
    items = parse(text, "")[document].value
    for step in allow:
        items = items[step]
    new = check_single_entry(parse(proposal.as_entry(), "")[0])
    for index, item in reversed(list(enumerate(items))):
        # An entry that cannot be read by itself, or cannot be taken out, does no harm where it is.
        with suppress(DocumentError, yamledit.EditError):
            if proposal.subject in str(item) and _is_forerunner(check_single_entry(Document("", item)), new):
                text = yamledit.remove_item(text, document, allow, index)
    return text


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
