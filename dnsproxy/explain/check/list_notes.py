"""The notes of `check` on lists that may mean more in the program that they were written for.

Under `allow`, a name that such a list misses is refused, and `why` says what to write. Under `deny` and with
`mode: sets`, nobody would see the miss.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.rules.list_format import Scope

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.rules.listed import Listed
    from dnsproxy.rules.policy import Policy

_ANY_LABEL: Final = b"\x04x7q2"  # in wire format; only a star is likely to match it


def notes(policy: Policy) -> Iterator[Problem]:
    """Yield the notes for all entries that name a list."""
    for statement in policy.statements:
        for rule, listed in statement.named_lists.items():
            messages = [listed.mixed_sets(), *_about_exceptions(listed)]
            if rule.path.startswith("spec.deny"):
                messages.append(_about_stars(listed) or _about_bare_names(listed, "are not denied"))
            elif statement.only_sets:
                messages.append(_about_stars_for_sets(listed) or _about_bare_names(listed, "fill no set"))
            for message in filter(None, messages):
                yield Problem(rule.file, rule.line, rule.column, rule.path, message)


def _about_exceptions(listed: Listed) -> Iterator[str]:
    """Yield a note for each plain name in `except` that takes out less than it seems to."""
    for pattern in listed.excepted:
        if "*" in pattern.text:
            continue
        (name,) = pattern.examples()
        text = pattern.text.removesuffix(".")
        if listed.matching(_ANY_LABEL + name):
            yield f'`except` leaves the names below {text} in {listed.path}: add "**.{text}" to take them out'
        elif not listed.matching_without_exceptions(name):
            yield f"the name {text} in `except` matches nothing in {listed.path}: correct or remove it"


def _has_rows(listed: Listed, stars: str) -> bool:
    """Tell whether a list has lines with the prefix "" or `*.` whose reach `subdomains` decides."""
    return any(kind.stars == stars and kind.scope is Scope.BARE for kind in listed.table.kinds)


def _about_bare_names(listed: Listed, consequence: str) -> str:
    if listed.subdomains is not None or not _has_rows(listed, ""):
        return ""
    return (
        f"the names below those in {listed.path} {consequence}, although many programs include them: add "
        "`subdomains: true`, or `subdomains: false` if the list means exact names"
    )


def _about_stars(listed: Listed) -> str:
    """Return a note if the lines `*.NAME` of a deny list do not deny the whole domain NAME."""
    if listed.subdomains is not None or not _has_rows(listed, "*."):
        return ""
    return (
        f"`*.NAME` in {listed.path} does not deny NAME itself or deeper names. If the list means whole "
        "domains, as many block lists do, add `subdomains: true`"
    )


def _about_stars_for_sets(listed: Listed) -> str:
    if listed.subdomains is not None or not _has_rows(listed, "*."):
        return ""
    return (
        f"`*.NAME` in {listed.path} fills no set for NAME itself or deeper names. If the list means all "
        "names below NAME, add `subdomains: true`; NAME itself needs a line or an entry of its own"
    )
