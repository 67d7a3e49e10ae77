"""What `why` says about the names of lists. A timer may overwrite a list, so no advice is to edit one."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from dnsproxy.rules.pattern import is_sayable
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.listed import Listed
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.selection import Selection
    from dnsproxy.rules.statements import Statement


def _lists(statements: Iterable[Statement]) -> Iterator[tuple[Rule, Listed]]:
    for statement in statements:
        yield from statement.named_lists.items()


def exception_to_add(selection: Selection, denier: Rule, name: bytes) -> str:
    """Return the line that takes a wire name out of the list which denies it, or "" if no list does."""
    text = names.to_text(name).removesuffix(".")
    if not (denier.is_listed and is_sayable(text)):
        return ""
    entries = {(rule.policy, rule.path): (rule, listed) for rule, listed in _lists(selection.statements)}
    if (denier.policy, denier.path) not in entries:  # A reload has removed the entry since the verdict.
        return ""
    entry, listed = entries[denier.policy, denier.path]
    excepted = json.dumps([*(pattern.written for pattern in listed.excepted), text])
    action = "replaces that key in" if listed.excepted else "add this to"
    advice = f"except: {excepted}   # {action} the entry at {entry.place}, to override {denier.place}"

    # Block lists overlap, and the name stays denied until each of its entries has let it go.
    others: dict[str, None] = {}
    for denied in selection.denied_names:
        for _, rule, is_audited in denied.matching(name):
            other = entries[rule.policy, rule.path][0] if rule.is_listed else rule
            if other != entry and not is_audited:
                others[f"{other.text} ({other.place})"] = None
    return f"{advice}; it is also denied by {', '.join(others)}" if others else advice


def exceptions_for(statements: Iterable[Statement], name: bytes) -> Iterator[str]:
    """Yield a sentence for each list that would match a wire name but for an exception."""
    for entry, listed in _lists(statements):
        numbers = listed.matching_without_exceptions(name)
        if not numbers or listed.matching(name):
            continue
        cause = f"`except` at {entry.place}"
        if not listed.excepts(name) and (own := listed.own_exceptions):  # The exception is in the list file.
            strongest = max(own.matching(name), key=own.is_important)
            cause = f"the exception at {own.entry(strongest, entry).place}"
        line = listed.entry(numbers[0], entry)
        yield f"{line.text} ({line.place}) does not count for this name, because of {cause}"
