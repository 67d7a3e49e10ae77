"""Domain objects become records, within the limits that the operator sets.

The author of an object is trusted less than the author of a file: an object must not make the controller read
its own files, use a Secret of another namespace, or contact a server of the author's choice.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dnsproxy.dyndns.api_group import GROUP, VERSION
from dnsproxy.dyndns.conversion import to_domain
from dnsproxy.dyndns.domain import Domain, PasswordPlace
from dnsproxy.dyndns.models import DomainDocument, DomainSpec
from dnsproxy.errors import DocumentError
from dnsproxy.kubernetes.api.client import Json, Resource
from dnsproxy.kubernetes.api.events import Reference
from dnsproxy.util.yaml.yamldoc import Document, check

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

DOMAINS: Final = Resource(f"{GROUP}/{VERSION}", "domains")
ANNOTATION: Final = "dnsproxy/state"


@dataclass(frozen=True, slots=True)
class Allowed:
    """What objects may name. One that names nothing gets the first endpoint, and all sources of a family."""

    endpoints: Sequence[str]
    sources: Mapping[str, Sequence[str]]


@dataclass(frozen=True, slots=True)
class DomainObject:
    """An object with either its `domain` or an `error`."""

    reference: Reference
    created: str
    generation: int
    note: str  # our annotation, in which notes.py stores the host and the state of its record
    status: Json
    domain: Domain | None
    error: str

    @property
    def path(self) -> str:
        """Its path at the API server."""
        return DOMAINS.path(self.reference.namespace, self.reference.name)

    @property
    def noted_host(self) -> str:
        """The host that the note is about."""
        return self.note.partition(" ")[0]


def note_of(item: Json) -> str:
    """Return our annotation of an object, or an empty text."""
    return str(item["metadata"].get("annotations", {}).get(ANNOTATION, ""))


def read(item: Json, allowed: Allowed) -> DomainObject | None:
    """Return what the controller needs of an object; None if it is being deleted."""
    metadata = item["metadata"]
    if "deletionTimestamp" in metadata:
        return None
    try:
        domain, message = _domain(item, allowed), ""
    except DocumentError as error:
        domain, message = None, "; ".join(f"{problem.path}: {problem.message}" for problem in error.problems)
    status = item.get("status", {})
    return DomainObject(
        Reference(DOMAINS.api_version, "Domain", metadata["namespace"], metadata["name"], metadata["uid"]),
        metadata["creationTimestamp"],
        metadata["generation"],
        note_of(item),
        {key: status[key] for key in ("ipAddress", "lastLoop", "conditions") if key in status},
        domain,
        message,
    )


def _domain(item: Json, allowed: Allowed) -> Domain:
    spec = {"endpoint": allowed.endpoints[0]} | item.get("spec", {})
    named = spec.get("sources", {})
    spec["sources"] = {
        family: named.get(family) or list(listed) for family, listed in allowed.sources.items()
    }
    # A Secret of another namespace must not be used. strato-dyndns, whose CRD this is, ignores the field too.
    spec["password"] = spec.get("password", {}) | {"namespace": None}
    metadata = {key: item["metadata"][key] for key in ("name", "namespace", "generation")}
    document = Document(
        "", {"apiVersion": DOMAINS.api_version, "kind": "Domain", "metadata": metadata, "spec": spec}
    )
    model = check(document, DomainDocument)
    if problems := [document.problem(("spec", key), why) for key, why in _forbidden(model.spec, allowed)]:
        raise DocumentError(problems)
    return to_domain(model, PasswordPlace("secret", f"{model.namespace}/{model.spec.password.name}"))


def _forbidden(spec: DomainSpec, allowed: Allowed) -> Iterator[tuple[str, str]]:
    if spec.password.name is None:
        yield (
            "password",
            "file, env and credential are not allowed in a cluster: set name to a Secret in this namespace",
        )
    if spec.endpoint not in allowed.endpoints:
        yield "endpoint", "not allowed: ask the cluster administrator to add it to controller.otherEndpoints"
    for family, listed in allowed.sources.items():
        if not set(getattr(spec.sources, family)).issubset(listed):
            yield (
                "sources",
                f"not allowed: ask the cluster administrator to add them to controller.sources.{family}",
            )


def owners(objects: Iterable[DomainObject], before: Mapping[str, DomainObject]) -> dict[str, DomainObject]:
    """Return one object for each host: among enabled ones, that which has it already, or else the oldest."""
    candidates = []
    for item in objects:
        if item.domain is not None:
            host = item.domain.hostname
            # After a restart, `before` is empty, and only the stored note tells which object had the host.
            has_it = before[host].reference == item.reference if host in before else item.noted_host == host
            candidates.append(
                ((not item.domain.enabled, not has_it, item.created, item.reference), host, item)
            )
    chosen: dict[str, DomainObject] = {}
    for _, host, item in sorted(candidates):
        chosen.setdefault(host, item)
    return chosen
