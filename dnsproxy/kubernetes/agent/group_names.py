"""The names of groups, which snapshots and the kernel's sets keep over an upgrade.

A name is the hash of a text that describes the selection. That text looks like a `repr`, but it is a stored
format, and must not follow changes of the classes. Append a new field only where it differs from its default.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from dnsproxy.kubernetes.agent.selectors import (
    CidrGroups,
    ExposedPorts,
    NamedServices,
    Nodes,
    Part,
    Pods,
    PortName,
    Selection,
    Services,
    Terms,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

_PARTS: Final = {
    Part.API_SERVER: "<Part.API_SERVER: 'kube-apiserver'>",
    Part.REMOTE_NODES: "<Part.REMOTE_NODES: 'remote-node'>",
    Part.NETWORKS: "<Part.NETWORKS: 'the networks of pods and Services'>",
    Part.STRAYS: "<Part.STRAYS: 'pods and Services outside those networks'>",
    Part.STRAY_PODS: "<Part.STRAY_PODS>",
    Part.LOAD_BALANCERS: "<Part.LOAD_BALANCERS>",
}


def group_name(selection: Selection) -> str:
    """Return the name of a selection's group, which is the same in every release."""
    return blake2b(_describe(selection).encode(), digest_size=12).hexdigest()


def _describe(selection: Selection) -> str:
    match selection:
        case Pods():
            return f"Pods(terms={_terms(selection.terms)}, port={_port(selection.port)})"
        case Services():
            return f"Services(terms={_terms(selection.terms)}, port={_port(selection.port)})"
        case NamedServices(cluster_ips=True):
            return f"ClusterIps({selection.patterns!a})"
        case NamedServices():
            ports = [tuple(ports) for ports in selection.ports]
            return f"NamedServices({selection.patterns!a}, backends={selection.backends}, ports={ports})"
        case ExposedPorts():
            ports = [tuple(ports) for ports in selection.ports]
            return f"ExposedPorts({_describe(selection.services)}, ports={ports})"
        case Nodes():
            return f"Nodes(terms={_terms(selection.terms)})"
        case CidrGroups():
            without = _tuple([f"IPv{network.version}Network('{network}')" for network in selection.without])
            return f"CidrGroups(terms={_terms(selection.terms)}, without={without})"
        case Part():
            return _PARTS[selection]


def _terms(terms: Terms) -> str:
    return _tuple(
        [f"Term(key={term.key!a}, operator={term.operator!a}, values={term.values!a})" for term in terms]
    )


def _port(port: PortName | None) -> str:
    return "None" if port is None else f"PortName(name={port.name!a}, protocols={port.protocols})"


def _tuple(items: Sequence[str]) -> str:
    return f"({items[0]},)" if len(items) == 1 else f"({', '.join(items)})"
