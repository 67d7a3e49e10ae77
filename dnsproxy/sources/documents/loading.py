"""From the texts of files to endpoints and a policy, with the checks that concern several documents."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePath
from typing import TYPE_CHECKING

from dnsproxy.errors import DocumentError, Problem, distinct
from dnsproxy.rules.endpoints import (
    HOST_KEY,
    UNIT,
    Conflict,
    Endpoint,
    EndpointTable,
    built_in_host,
    conflicts,
)
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.policy import Enforcement, Policy
from dnsproxy.sources.clients.arrangement import with_short_files
from dnsproxy.sources.documents import lint
from dnsproxy.sources.documents.documents import NAME_OF_SHORT_FILE, EndpointDocument, Object, read
from dnsproxy.sources.documents.list_reader import LIST_ERROR
from dnsproxy.sources.documents.parsing import Content, FileParser, ParsedFile, endpoint_of
from dnsproxy.util.yaml.yamldoc import parse
from dnsproxy.util.yaml.yamlparse import Budget

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.documents.lists import ListReader


def _compiled(
    stated: list[Statement],
    notes: list[Problem],
    endpoints: EndpointTable,
    enforcement: Enforcement,
    former: Policy | None = None,
) -> Policy:
    policy = Policy(stated, endpoints, enforcement, former)
    if replacements := _without_superseded_sets(policy, endpoints.host):
        stated = [replacements.get(statement, statement) for statement in stated]
        policy = Policy(stated, endpoints, enforcement, former)
    policy.notes += notes + lint.review(policy, stated, endpoints.endpoints)
    return policy


def _without_superseded_sets(policy: Policy, host: Endpoint) -> dict[Statement, Statement]:
    """Return a replacement for each empty audit policy of the host whose sets the user has left behind.

    `init sets` writes such a policy, only to tell `learn` which sets to use. If the host's other policies
    name other sets, nobody needs those, and they may not even exist.
    """
    deciding = policy.selection(host).deciding
    empty = [statement for statement in deciding if statement.audit and not statement.grants]
    in_use: set[str] = set()
    for statement in deciding:
        if statement.default_deny and statement not in empty:
            in_use.update(statement.sets)
    replacements = {}
    for statement in empty:
        is_superseded = has_user_set(in_use) and statement.sets and in_use.isdisjoint(statement.sets)
        if is_superseded and policy.selected_by(statement) == [host]:
            replacements[statement] = replace(statement, sets=())
    return replacements


def load(
    texts: Iterable[tuple[str, str]],
    *,
    enforcement: Enforcement = "default",
    inside: bool = True,
    host: bool = True,
    server_names: bool = False,
    read_list: ListReader | None = None,
    parsed: Mapping[str, ParsedFile] | None = None,
) -> tuple[EndpointTable, Policy]:
    """Return the endpoints and the policy of some (file, text); DocumentError has the faults of all files.

    `inside` and `host` tell whether our own firewall sees the packets of clients and of this host. Where it
    does not, the policy has notes on the rules that sets cannot enforce. `server_names` opens the ports that
    have `serverNames`. Files that an earlier load has `parsed` are not parsed again, unless they have
    changed.
    """
    parser = FileParser(parsed, server_names=server_names, read_list=read_list)
    content = joined(parser.parse(texts, Budget()))
    return assemble(content, built_in_host(), enforcement, inside=inside, host=host)


def joined(files: Sequence[ParsedFile]) -> Content:
    """Return the content of files together; DocumentError has the errors in them and between them."""
    content = Content.joined(file.content for file in files)
    errors = [_about_list(error) if _is_in_list(error, content) else error for error in content.errors]
    if content.repeats_a_claim():
        errors += _repetitions(files)
    if errors:
        raise DocumentError(list(dict.fromkeys(errors)))  # Several policies can name one faulty list.
    content.endpoints = with_short_files(content.endpoints, content.statements)
    return content


def _is_in_list(error: Problem, content: Content) -> bool:
    """Tell whether an error only comes from reading a list as if it was a policy file."""
    return error.file in content.lists and error.code != LIST_ERROR


def _about_list(error: Problem) -> Problem:
    path = PurePath(error.file)
    message = (
        f"a policy names this file as a list, but every *{path.suffix} file here is read as a policy: "
        f"rename it to {path.stem}.txt, also in the entry that names it"
    )
    return Problem(error.file, 0, 0, "", message)


def assemble(
    content: Content,
    undeclared_host: Endpoint,
    enforcement: Enforcement,
    *,
    inside: bool,
    host: bool,
    former: Policy | None = None,
) -> tuple[EndpointTable, Policy]:
    """Return the endpoints and the policy of content without errors. The options are those of `load`."""
    this_host = next(
        (endpoint for endpoint in content.endpoints if endpoint.key == HOST_KEY), undeclared_host
    )
    endpoints = EndpointTable(content.endpoints, this_host)
    policy = _compiled(content.statements, content.notes, endpoints, enforcement, former)
    policy.notes = distinct(policy.notes + lint.beyond_sets(policy, endpoints, inside=inside, host=host))
    return endpoints, policy


def _repetitions(files: Sequence[ParsedFile]) -> list[Problem]:
    """Return an error for each repeated name or address. Its files are parsed again to find the places."""
    counts = Counter(claim for file in files for claim in file.content.claims())
    objects: list[Object] = []
    for file in files:
        if file.content.repeats_a_claim() or any(counts[claim] > 1 for claim in file.content.claims()):
            for document in parse(file.text, file.name):
                with suppress(DocumentError):  # The content has this error already.
                    objects += read(document)
    declared = {
        endpoint_of(source.model, source.document.file): source
        for source in objects
        if isinstance(source.model, EndpointDocument)
    }
    return _claimed_twice(declared) + _named_twice(objects)


def _claimed_twice(declared: Mapping[Endpoint, Object]) -> list[Problem]:
    return [
        declared[conflict.second].document.problem(
            _claimed_at(conflict),
            conflict.describe(f"{conflict.first.key} ({_place(declared[conflict.first])})"),
        )
        for conflict in conflicts(declared)
    ]


def _claimed_at(conflict: Conflict) -> tuple[str | int, ...]:
    """Return the place of a name, or of an item of a list, in the document of the second endpoint."""
    second = conflict.second
    lists = {
        "addresses": () if second.is_local else second.prefixes,
        "macs": second.macs,
        "units": [UNIT + unit for unit in second.units],
        "users": [user.uid for user in second.users],
    }
    for key, claims in lists.items():
        if conflict.claim in claims:
            return ("spec", key, list[object](claims).index(conflict.claim))
    return ("metadata", "name")


def _named_twice(objects: Iterable[Object]) -> list[Problem]:
    """Return a fault for each policy with the name of an earlier one: together they would allow more."""
    problems = []
    first: dict[str, Object] = {}
    for each in objects:
        known = first.setdefault(each.title, each)
        if known is not each and not isinstance(each.model, EndpointDocument):
            message = f"duplicate {each.title}, first defined at {_place(known)}"
            if each.spec_path:
                message += ": rename or remove one of them"
            elif each.document.file == known.document.file:
                message += ". A policy in short form has the name of its file, so each needs its own file"
            else:
                message += f". {NAME_OF_SHORT_FILE}: rename one of the files"
            problems.append(each.document.problem(("metadata", "name") if each.spec_path else (), message))
    return problems


def _place(source: Object) -> str:
    line, _ = source.document.where(())
    return f"{source.document.file}:{line}"
