"""Keeps at a start what other files may have handed over to a refused one.

A start refuses file by file, but one edit can span two files:

    kids.yaml is removed                          valid
    lan.yaml gets its clients, and a typo         refused, so it keeps its former clients

The removal alone would free clients that both the former and the present folder restrict. And nobody knows
what a file with a syntax error was meant to take over. So while any file is refused, no other gives up a
restriction: it is held (sources/held_files.py), and so still applies to its new clients. Other edits apply.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.rules.listed import parts
from dnsproxy.rules.successions import owner_of_network
from dnsproxy.sources.files import is_enforced, with_former_files

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Access, Rule
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.documents.parsing import ParsedFile
    from dnsproxy.sources.files import Loaded

_WAITS: Final = "until the error is corrected, in case the faulty file was to take over from it"


def with_handed_over(config: Config, before: Loaded, after: Loaded, written: Loaded) -> Loaded:
    """Return the documents to start with. `after` are the `written` ones without the refused edits."""
    givers = _givers(before, after, written)
    new_exceptions = {key for key in _exceptions(after, before) if key not in before.endpoints.claims}
    freeing = {name for name, file in after.files.items() if file.content.claims() & new_exceptions}
    if not (givers or freeing):
        return after

    # An exception that was deleted on purpose does not come back with the rest of its file.
    deleted_exceptions = _exceptions(before, after)
    former = {name: before.files[name].without(deleted_exceptions) for name in givers}
    present = {**after.files, **{name: after.files[name].without(new_exceptions) for name in freeing}}
    result = with_former_files(config, after._replace(files=present), before._replace(files=former), givers)

    waiting: list[Problem] = []
    for name in sorted((givers | freeing) & result.files.keys()):
        what = "has an edit that waits" if name in after.files else "is gone, but stays in force"
        waiting.append(Problem(name, 0, 0, "", f"{what} {_WAITS}"))
    return result._replace(not_applied=(*after.not_applied, *waiting))


def _givers(before: Loaded, after: Loaded, written: Loaded) -> set[str]:
    """Return the files that are gone, or have lost a restriction, or an entry that a refused file has."""
    restrictions = set(chain.from_iterable(_restrictions(file, before) for file in after.files.values()))
    refused = (file for name, file in written.files.items() if file is not after.files.get(name))
    taken_over = _allowed(refused)

    def has_given(name: str, former: ParsedFile) -> bool:
        if name not in after.files or not restrictions.issuperset(_restrictions(former, before)):
            return True
        return not taken_over.isdisjoint(_allowed([former]) - _allowed([after.files[name]]))

    return {name for name, former in before.files.items() if has_given(name, former)}


def _restrictions(file: ParsedFile, before: Loaded) -> Iterator[tuple[str, object]]:
    """Yield all in a file that a client may owe a restriction to, each with the name of its document."""
    for endpoint in file.content.endpoints:
        former = before.endpoints.claims.get(endpoint.key)
        if former is not None and any(each.refuses for each in before.policy.selecting(former)):
            yield from ((endpoint.key, each) for each in (*endpoint.claims, *endpoint.labels.items()))
    for statement in file.content.statements:
        if statement.refuses:
            yield from ((statement.title, each) for each in (*_selected(statement), *_denied(statement)))


def _selected(statement: Statement) -> Iterator[object]:
    if statement.clients is None:
        yield repr((statement.node, statement.requirements))
        return
    yield from statement.clients.machines
    if statement.clients.has_host:
        yield "this host"


def _denied(statement: Statement) -> Iterator[object]:
    if statement.default_deny:
        yield "all that is not allowed"
    yield from _texts(rule for _, rule in parts(statement.denied_names))
    yield from _texts(_rules(statement.denials))


def _allowed(files: Iterable[ParsedFile]) -> set[str]:
    texts: set[str] = set()
    for statement in chain.from_iterable(file.content.statements for file in files):
        texts.update(_texts(grant.rule for _, grant in parts(statement.grants)))
        texts.update(_texts(_rules(statement.opened)))
    return texts


def _rules(accesses: Collection[Access]) -> Iterator[Rule]:
    return (part.rule for access in accesses for part in access.parts or (access,))


def _texts(rules: Iterable[Rule]) -> Iterator[str]:
    """Yield the text of each entry. A list stands for its lines, so that its next version applies."""
    return (rule.file if rule.is_listed else rule.text for rule in rules)


def _exceptions(loaded: Loaded, other: Loaded) -> set[str]:
    """Return the keys of the free endpoints whose clients the `other` documents restrict."""

    def is_exception(endpoint: Endpoint) -> bool:
        owners = [owner_of_network(other.endpoints, prefix) for prefix in endpoint.prefixes]
        if endpoint.macs:  # Its machine may be in any network.
            owners += (each for each in other.endpoints.endpoints if each.is_wide)
        return any(is_enforced(other.policy, owner) for owner in owners if owner)

    free = (each for each in loaded.endpoints.endpoints if not is_enforced(loaded.policy, each))
    return {endpoint.key for endpoint in free if is_exception(endpoint)}
