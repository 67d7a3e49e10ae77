"""The kinds of peers in a cluster, as values: equal ones share one group. peers.py finds their members."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dnsproxy.rules.groups import socket_key
from dnsproxy.rules.statements import Labels, Term, holds

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.rules.fields import Selector
    from dnsproxy.sources.kubernetes.objects import NamedPort
    from dnsproxy.wire.addresses import Network

Terms: TypeAlias = tuple[Term, ...]


def terms_of(selector: Selector) -> Terms:
    """Return a selector in one spelling and order."""
    terms = (
        Term(
            term.key.removeprefix("k8s:").removeprefix("any:"),
            term.operator,
            tuple(sorted(term.values or ())),
        )
        for term in selector.requirements()
    )
    return tuple(sorted(terms))


def matches(terms: Terms, labels: Labels) -> bool:
    """Tell whether labels meet all terms."""
    return all(holds(term, labels) for term in terms)


class PortName(NamedTuple):
    """A named port of some protocols."""

    name: str
    protocols: tuple[int, ...]


def members_of(
    addresses: Iterable[bytes], ports: Iterable[NamedPort], wanted: PortName | None
) -> Iterable[bytes]:
    """Return the members that a pod or a backend adds to a group."""
    if wanted is None:
        return addresses
    found = [port for port in ports if port.name == wanted.name and port.protocol in wanted.protocols]
    return [socket_key(address, port.protocol, port.number) for address in addresses for port in found]


def _text(noun: str, terms: Terms, port: PortName | None = None) -> str:
    text = f"{noun} with {' and '.join(map(str, terms))}" if terms else f"all {noun}"
    return f"the port {port.name} of {text}" if port else text


@dataclass(frozen=True, slots=True)
class Pods:
    """`toEndpoints`."""

    terms: Terms = ()
    port: PortName | None = None

    def __str__(self) -> str:
        return _text("pods", self.terms, self.port)


@dataclass(frozen=True, slots=True)
class Services:
    """`toServices`: cluster IPs and backends. Name and namespace are terms like the labels."""

    terms: Terms
    port: PortName | None = None

    def __str__(self) -> str:
        return _text("Services", self.terms, self.port)


@dataclass(frozen=True, slots=True)
class Nodes:
    """`toNodes`."""

    terms: Terms = ()

    def __str__(self) -> str:
        return _text("nodes", self.terms)


@dataclass(frozen=True, slots=True)
class CidrGroups:
    """`cidrGroupRef` and `cidrGroupSelector`."""

    terms: Terms
    without: tuple[Network, ...] = ()

    def __str__(self) -> str:
        return _text("CIDR groups", self.terms)


class Part(Enum):
    """Parts of the cluster that need no selector."""

    API_SERVER = "kube-apiserver"
    REMOTE_NODES = "remote-node"
    NETWORKS = "the networks of pods and Services"
    STRAYS = "pods and Services outside those networks"

    def __str__(self) -> str:
        return self.value


Selection: TypeAlias = Pods | Services | Nodes | CidrGroups | Part
