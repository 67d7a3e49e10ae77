"""The selectors of the policies, in the shape of `cilium-dbg fqdn names`."""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.admin.state import Row

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_PIECE: Final = 1_000
_CHARACTER: Final = "[-a-zA-Z0-9_]"


@dataclass
class Selector(Row):
    """A name or a pattern, and the regular expression that defines it."""

    selectorString: str  # noqa: N815 - Cilium's key
    regexString: str  # noqa: N815


@dataclass
class Names(Row):
    """All selectors. No name is polled."""

    DNSPollNames: None
    FQDNPolicySelectors: list[Selector]


def cilium_names(selectors: Iterable[str]) -> Names:
    """Describe selectors that are given in their canonical text."""
    in_order = heapq.merge(*sorted_pieces(selectors))
    return Names(DNSPollNames=None, FQDNPolicySelectors=[_selector(text) for text in in_order])


def sorted_pieces(selectors: Iterable[str]) -> Iterator[list[str]]:
    """Yield selectors in short sorted lists. One long sort holds up queries, even in a thread."""
    rest = iter(selectors)
    while piece := sorted(islice(rest, _PIECE)):
        yield piece


def _selector(text: str) -> Selector:
    name, pattern = ("", text) if "*" in text else (text, "")
    return Selector(selectorString=f"MatchName: {name}, MatchPattern: {pattern}", regexString=_regex(text))


def _regex(text: str) -> str:
    if text == "*":
        return f"(^({_CHARACTER}+[.])+$)|(^[.]$)"
    rest = text.removeprefix("**.")
    labels = f"({_CHARACTER}+([.]{_CHARACTER}+){{0,}})[.]" if rest != text else ""
    return "^" + labels + rest.replace(".", "[.]").replace("*", f"{_CHARACTER}*") + "$"
