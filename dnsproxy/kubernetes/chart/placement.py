"""Whether a DaemonSet wants a pod on a node. Only what the chart can set counts: labels and taints."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.kubernetes.api.client import Json, Resource

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

DAEMON_SETS: Final = Resource("apps/v1", "daemonsets")
NODES: Final = Resource("v1", "nodes")
# These taints describe a passing state of a node, and Kubernetes lets a DaemonSet's pods tolerate them.
_CONDITION_TAINTS: Final = "node.kubernetes.io/"


class Node(NamedTuple):
    """The parts of a node that decide which pods it gets."""

    labels: Mapping[str, str]
    taints: Sequence[Json]


class Demands(NamedTuple):
    """What the pods of a DaemonSet ask of a node."""

    selector: Mapping[str, str]
    tolerations: Sequence[Json]

    def are_met_by(self, node: Node) -> bool:
        """Tell whether the DaemonSet starts a pod on a node that has none."""
        repelling = (
            taint
            for taint in node.taints
            if taint["effect"] != "PreferNoSchedule" and not taint["key"].startswith(_CONDITION_TAINTS)
        )
        return self.selector.items() <= node.labels.items() and all(
            any(_tolerates(toleration, taint) for toleration in self.tolerations) for taint in repelling
        )


def node(item: Json) -> Node:
    """Reduce a node."""
    return Node(item["metadata"].get("labels") or {}, item["spec"].get("taints") or [])


def demands(daemon_set: Json) -> Demands:
    """Reduce a DaemonSet."""
    pod = daemon_set["spec"]["template"]["spec"]
    return Demands(pod.get("nodeSelector") or {}, pod.get("tolerations") or [])


def _tolerates(toleration: Json, taint: Json) -> bool:
    if any(toleration.get(field) not in (None, "", taint[field]) for field in ("key", "effect")):
        return False
    return toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.get("value", "")
