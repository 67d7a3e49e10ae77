"""Notes on the Endpoint documents of which a short file lists only some addresses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.rules.clients import as_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable

ADVICE: Final = "if the file is meant for the whole Endpoint, add the other addresses to its `clients`"
_SHOWN: Final = 3


def parts(table: EndpointTable) -> Iterator[tuple[Endpoint, str]]:
    """Yield each endpoint whose addresses have parted from their document, with a sentence about it."""
    for part in table.endpoints:
        # An Endpoint with MAC addresses gets a file whole, and parts only by where its machines are.
        if not part.is_derived or part.document is None or part.document.macs:
            continue
        rest = table.claims.get(part.document.key)
        if rest is not None and (files := part.present_surroundings.files - rest.present_surroundings.files):
            listed, others = (", ".join(map(as_text, each.written_clients[:_SHOWN])) for each in (part, rest))
            yield part, f"the short file {min(files)} applies to {listed} of {rest.key}, but not to {others}"


def notes(table: EndpointTable) -> list[Problem]:
    """Return the same as notes of `check`."""
    return [Problem(part.file, 0, 0, "", f"{message}: {ADVICE}") for part, message in parts(table)]
