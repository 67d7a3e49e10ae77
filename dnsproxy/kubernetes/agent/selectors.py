"""The kinds of peers in a cluster, as values: equal ones share one group. peers.py finds their members."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.rules.groups import socket_key
from dnsproxy.rules.statements import Labels, Term, holds

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.kubernetes.agent.objects import NamedPort
    from dnsproxy.rules.ports import PortRange
    from dnsproxy.sources.documents.fields import Selector
    from dnsproxy.wire.addresses import Network

Terms: TypeAlias = tuple[Term, ...]

NAME, NAMESPACE = "metadata:name", "metadata:namespace"  # as keys of labels; no real one has a colon
API_SERVICE_KEY: Final = "default/kubernetes"
API_SERVICE_TERMS: Final = Term(NAME, "In", ("kubernetes",)), Term(NAMESPACE, "In", ("default",))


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
class NamedServices:
    """Services in `allow`, by the canonical patterns of their names.

    The members are the addresses that these names have. With `backends`, they are the backends instead, each
    with the ports to which the `ports` of its Service lead. With `cluster_ips`, headless Services have none.
    """

    patterns: tuple[str, ...]
    backends: bool = False
    ports: tuple[PortRange, ...] = ()
    cluster_ips: bool = False

    def __str__(self) -> str:
        listed = ", ".join(pattern.partition(".svc.")[0] + ".svc" for pattern in self.patterns[:3])
        more = f" and {len(self.patterns) - 3} more" if len(self.patterns) > 3 else ""
        return f"{'the backends of ' if self.backends else ''}the Service {listed}{more}"


@dataclass(frozen=True, slots=True)
class ExposedPorts:
    """The node ports, external IPs and load balancers of denied Services.

    Another machine may translate such a connection, and then this node never sees the backend. Only those
    ports of a Service count whose own number, or whose number on a backend, is among the `ports`.
    """

    services: Services | NamedServices
    ports: tuple[PortRange, ...]

    def __str__(self) -> str:
        return f"the node ports and load balancers of {self.services}"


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
    STRAY_PODS = "other pods outside those networks"  # those that only a watch of all pods can show
    LOAD_BALANCERS = "the load balancers and external IPs of Services"

    def __str__(self) -> str:
        return self.value


Selection: TypeAlias = Pods | Services | NamedServices | ExposedPorts | Nodes | CidrGroups | Part
