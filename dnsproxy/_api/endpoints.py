"""Endpoints that a program describes. They are checked like `Endpoint` documents."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DocumentError
from dnsproxy.rules.endpoints import conflicts
from dnsproxy.sources.clients.arrangement import as_written
from dnsproxy.sources.documents.documents import EndpointDocument
from dnsproxy.sources.documents.parsing import endpoint_of
from dnsproxy.util.yaml.yamldoc import Document, check

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

    from dnsproxy.rules import endpoints as internal

SOURCE: Final = "program"


@dataclass(frozen=True)
class Endpoint:
    """A client, or a group of clients, that policies select by its labels and namespace."""

    name: str
    _: KW_ONLY
    addresses: Sequence[str | IPv4Address | IPv6Address | IPv4Network | IPv6Network] = ()
    macs: Sequence[str] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    namespace: str = "default"


def convert(endpoint: Endpoint) -> internal.Endpoint:
    """Return the checked, internal form of an endpoint; DocumentError if it is invalid."""
    origin = f"endpoint {endpoint.name!r}"
    document = {
        "apiVersion": "dnsproxy/v1",
        "kind": "Endpoint",
        "metadata": {"name": endpoint.name, "namespace": endpoint.namespace, "labels": dict(endpoint.labels)},
        "spec": {"addresses": _as_texts(endpoint.addresses), "macs": _as_texts(endpoint.macs)},
    }
    return endpoint_of(check(Document(origin, document), EndpointDocument), origin, SOURCE)


def convert_all(
    endpoints: Iterable[Endpoint], former: Iterable[internal.Endpoint] = ()
) -> tuple[internal.Endpoint, ...]:
    """Convert endpoints. Unchanged ones keep their `former` object, so their rules are not made again."""
    known = {endpoint.key: endpoint for endpoint in former}
    converted = []
    for endpoint in map(convert, endpoints):
        old = known.pop(endpoint.key, endpoint)
        is_unchanged = (old.labels, old.prefixes, old.macs) == (
            endpoint.labels,
            endpoint.prefixes,
            endpoint.macs,
        )
        converted.append(old if is_unchanged else endpoint)
    return tuple(converted)


def refuse_conflicts(endpoints: Iterable[internal.Endpoint], others: Iterable[internal.Endpoint]) -> None:
    """Raise DocumentError if an endpoint has the name or an address of an earlier one, or of `others`."""
    # An endpoint for `clients` of a policy gives way, and that policy selects the new one.
    claims = {claim: other for other in as_written(others) for claim in other.claims}
    if conflict := next(conflicts(endpoints, claims), None):
        raise DocumentError.of(f"endpoint {conflict.second.name!r}", str(conflict))


def _as_texts(values: Sequence[object]) -> object:
    # A single string stays as it is, so that the check asks for a list instead of refusing each letter.
    return values if isinstance(values, str) else [str(value) for value in values]
