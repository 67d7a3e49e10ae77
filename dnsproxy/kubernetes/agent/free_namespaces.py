"""Finds the namespaces in which no enforced policy could select a pod, whatever labels the pod has.

After a boot, their pods start before the agent. A selector is judged only by what a pod cannot choose: with
`{app: web, io.kubernetes.pod.namespace: shop}`, it could select a pod in `shop`, and none elsewhere.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.kubernetes.agent import snapshot
from dnsproxy.kubernetes.agent.objects import CLUSTER_LABEL, NAMESPACE_LABELS
from dnsproxy.rules.endpoints import CLIENT_LABEL, HOST_LABEL
from dnsproxy.rules.statements import ENDPOINT_LABEL, NAMESPACE_LABEL, holds, labels_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from dnsproxy.rules.statements import Labels, Statement

_NOT_OF_PODS: Final = CLIENT_LABEL, ENDPOINT_LABEL, HOST_LABEL


class FreeNamespaces:
    """Keeps its last result, because policies and namespaces change far less often than pods."""

    def __init__(self) -> None:
        self._inputs: object = None
        self._names: list[str] = []

    def find(self, namespaces: Mapping[str, Mapping[str, str]], statements: Iterable[Statement]) -> list[str]:
        """Return the free namespaces. `namespaces` has the labels that each one gives to all its pods."""
        refusing = [statement for statement in statements if statement.refuses and not statement.node]
        if (namespaces, refusing) != self._inputs:
            self._inputs = namespaces, refusing
            by_namespace: dict[str | None, list[Statement]] = {}
            for statement in refusing:
                # A policy in short form selects by addresses, in every namespace.
                scope = None if statement.clients is not None else statement.namespace
                by_namespace.setdefault(scope, []).append(statement)
            self._names = []
            for name in sorted(namespaces):
                candidates = by_namespace.get(name, []) + by_namespace.get(None, [])
                labels = labels_of(snapshot.endpoint(name, "", namespaces[name], (), ()))
                if not any(_could_select(statement, labels) for statement in candidates):
                    self._names.append(name)
        return self._names


def _could_select(statement: Statement, labels: Labels) -> bool:
    if statement.clients is not None:
        return bool(statement.clients.machines)  # Nobody knows which address a pod will get.
    return all(holds(term, labels) for term in statement.requirements if _is_same_for_all_pods(term.key))


def _is_same_for_all_pods(key: str) -> bool:
    bare = key.rpartition(":")[2]
    return (
        key in _NOT_OF_PODS or bare in (NAMESPACE_LABEL, CLUSTER_LABEL) or bare.startswith(NAMESPACE_LABELS)
    )
