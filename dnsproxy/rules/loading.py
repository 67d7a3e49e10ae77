"""From the texts of files to endpoints and a policy, with the checks that concern several documents."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.errors import DocumentError, Problem, distinct
from dnsproxy.rules.documents import EndpointDocument, Object, read_all
from dnsproxy.rules.endpoints import (
    HOST_KEY,
    HOST_LABEL,
    Conflict,
    Endpoint,
    EndpointTable,
    built_in_host,
    conflicts,
)
from dnsproxy.rules.policy import Enforcement, Policy
from dnsproxy.rules.statements import Statement, statements

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping


def build(
    documents: Iterable[Object], endpoints: EndpointTable, *, enforcement: Enforcement = "default"
) -> Policy:
    """Return the policy of checked documents. Its notes tell which parts of them are not enforced."""
    return _compiled(*statements(documents), endpoints, enforcement)


def _compiled(
    stated: list[Statement], notes: list[Problem], endpoints: EndpointTable, enforcement: Enforcement
) -> Policy:
    policy = Policy(stated, endpoints, enforcement)
    policy.notes += notes + policy.lint(stated)
    return policy


def load(
    texts: Iterable[tuple[str, str]],
    *,
    enforcement: Enforcement = "default",
    inside: bool = True,
    host: bool = True,
) -> tuple[EndpointTable, Policy]:
    """Return the endpoints and the policy of some (file, text); DocumentError has the faults of all files.

    `inside` and `host` tell whether our own firewall sees the packets of clients and of this host. Where it
    does not, the policy has notes on the rules that sets cannot enforce.
    """
    problems: list[Problem] = []
    skipped: list[Problem] = []
    objects = read_all(texts, problems, skipped)
    declared = {
        endpoint_of(each.model, each.document.file): each
        for each in objects
        if isinstance(each.model, EndpointDocument)
    }
    problems += _claimed_twice(declared) + _named_twice(objects)
    if problems:
        raise DocumentError(problems)
    this = next((endpoint for endpoint in declared if endpoint.key == HOST_KEY), built_in_host())
    endpoints = EndpointTable([endpoint for endpoint in declared if endpoint is not this], this)
    stated, notes = statements(objects)
    del objects  # the index reuses the memory of the models
    policy = _compiled(stated, skipped + notes, endpoints, enforcement)
    policy.notes = distinct(policy.notes + policy.sets_only(inside=inside, host=host))
    return endpoints, policy


def endpoint_of(model: EndpointDocument, file: str, source: str = "files") -> Endpoint:
    """Return the endpoint of a checked document."""
    labels = dict(model.metadata.labels or {}) | ({HOST_LABEL: ""} if model.is_host else {})
    return Endpoint(
        model.namespace,
        model.metadata.name,
        labels,
        prefixes=tuple(model.spec.addresses or ()),
        deny=model.spec.deny_reply,
        macs=tuple(model.spec.macs or ()),
        file=file,
        source=source,
    )


def _claimed_twice(declared: Mapping[Endpoint, Object]) -> list[Problem]:
    return [
        declared[conflict.second].document.problem(
            _claimed_at(conflict),
            str(conflict).replace(" and ", f" ({_place(declared[conflict.first])}) and ", 1),
        )
        for conflict in conflicts(declared)
    ]


def _claimed_at(conflict: Conflict) -> tuple[str | int, ...]:
    """Return the place of a name, a prefix or a MAC address in the document of the second endpoint."""
    for key, claims in (("addresses", conflict.second.prefixes), ("macs", conflict.second.macs)):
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
            message = (
                f"{each.title} stands already at {_place(known)}: name this one differently, or remove one"
            )
            problems.append(each.document.problem(("metadata", "name"), message))
    return problems


def _place(source: Object) -> str:
    line, _ = source.document.where(())
    return f"{source.document.file}:{line}"
