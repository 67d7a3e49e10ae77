"""Refuses at a start the edits that add a flaw (sources/flaws.py), and applies all others.

A reload refuses all files together, and whoever has asked for it reads why. Nobody watches a boot, so there a
refusal must not leave a client free:

    tv.yaml has gained `deny: [ads.txt]`         keeps its former version
    pc.yaml has another address                  applies
    kids.yaml is new, with `deny: [ads.txt]`     applies, since it has no former version; `status` fails

So an edit is compared with the *baseline*: the former version of each file that has one, and the new files.
An edit can also span two files, of which only one is refused: see split_edits.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.sources import flaws
from dnsproxy.sources.documents import unmatched
from dnsproxy.sources.files import with_former_files

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from dnsproxy.rules.clients import Client
    from dnsproxy.sources.documents.parsing import ParsedFile
    from dnsproxy.sources.files import Loaded


def without_added_flaws(
    site: flaws.Site, before: Loaded, after: Loaded, is_edited: Callable[[str], bool]
) -> Loaded:
    """Return the documents to start with. `is_edited` tells whether a file of both versions may differ."""
    if not flaws.added(site, before, after):
        return after

    def undoing(names: Collection[str]) -> Loaded:
        others = {name: file for name, file in after.files.items() if name not in names}
        return with_former_files(site.config, after._replace(files=others), before, names)

    vanished = before.files.keys() - after.files.keys()
    renamed = _renamed(before, after, vanished)
    edits = [{name} for name in before.files if name in vanished or is_edited(name)]
    if renamed:  # The former name and the new one are undone together.
        edits = [vanished | renamed, *(edit for edit in edits if not edit <= vanished)]
    undone = set[str]().union(*edits)
    baseline = undoing(undone)
    errors = flaws.added(site, baseline, after)
    if not errors:
        return after

    # A flaw usually stands in the file whose edit has added it.
    named = {error.file for error in errors}
    result = undoing(set[str]().union(*(edit for edit in edits if edit & named)))
    if flaws.added(site, baseline, result):
        # But the edit of one file can also break a denial in another. So each edit is tried on its own.
        result = baseline
        for edit in edits:
            trial = undoing(undone - edit)
            if not flaws.added(site, baseline, trial):
                result, undone = trial, undone - edit
    return result._replace(not_applied=(*after.not_applied, *errors))


def _renamed(before: Loaded, after: Loaded, vanished: Collection[str]) -> set[str]:
    """Return the new files that are only about the clients and policies of `vanished` ones."""
    if not vanished:
        return set()
    known = set[object]().union(*(_subjects(before.files[name]) for name in vanished))
    return {
        name for name in after.files.keys() - before.files.keys() if _subjects(after.files[name]) <= known
    }


def _subjects(file: ParsedFile) -> set[object]:
    """Return the real clients that a file lists, and the names of the policies that it has for others."""
    clients: list[Client] = []
    subjects: set[object] = set()
    for endpoint in file.content.endpoints:
        clients += endpoint.written_clients
        subjects.add(endpoint.key)
    for statement in file.content.statements:
        if statement.clients is None:
            subjects.add(statement.title)
            continue
        clients += statement.clients.machines
        if statement.clients.has_host:
            subjects.add("host")
    return subjects.union(client for client in clients if not unmatched.about_client(client))
