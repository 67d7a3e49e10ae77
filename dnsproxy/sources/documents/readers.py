"""Turns policies of both kinds, ours and Cilium's, into statements, by choosing the reader for each."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.rules.grants import with_web_checks
from dnsproxy.rules.listed import entries_of, parts
from dnsproxy.sources.documents import unmatched
from dnsproxy.sources.documents.cilium import CiliumNetworkPolicy
from dnsproxy.sources.documents.cilium_reader import CiliumReader
from dnsproxy.sources.documents.documents import EgressPolicy
from dnsproxy.sources.documents.native_reader import native_statement

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.errors import Problem
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.documents.documents import Object
    from dnsproxy.sources.documents.lists import Lists


def statements(
    objects: Iterable[Object], *, server_names: bool = False, lists: Lists | None = None
) -> tuple[list[Statement], list[Problem]]:
    """Return the statements of all policies, and notes on the parts that are not enforced here.

    With `server_names`, ports with Cilium's `serverNames` are checked. Otherwise they stay closed.
    DocumentError if a list has an error, or if an entry names one and no `lists` are given.
    """
    notes: list[Problem] = []
    found: list[Statement] = []
    for source in objects:
        first = len(found)
        if isinstance(source.model, EgressPolicy):
            statement = native_statement(source, source.model, lists)
            if source.model.metadata.check_names:
                statement.grants = entries_of(with_web_checks(parts(statement.grants)))
            found.append(statement)
            notes += statement.unmatched
        elif isinstance(source.model, CiliumNetworkPolicy):
            found += CiliumReader(source, notes, server_names=server_names).statements(source.model)
            for statement in found[first:]:
                statement.unmatched = tuple(unmatched.of_denials(statement))
        for number, statement in enumerate(found[first:]):
            list_texts = lists.texts.values() if lists else ()
            statement.origin = hash((repr(source.document.value), number, server_names, *list_texts))
    return found, notes + (lists.notes if lists else [])
