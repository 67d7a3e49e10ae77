"""Finds the namespaces in which no enforced policy could select a pod, whatever labels the pod has.

After a boot, their pods start before the agent. A selector is judged only by what a pod cannot choose: with
`{app: web, io.kubernetes.pod.namespace: shop}`, it could select a pod in `shop`, and none elsewhere.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.kubernetes.agent import snapshot
from dnsproxy.kubernetes.agent.objects import CLUSTER_LABEL, NAMESPACE_LABELS
from dnsproxy.rules.endpoints import CLIENT_LABEL, HOST_LABEL
from dnsproxy.rules.statements import ENDPOINT_LABEL, NAMESPACE_LABEL, holds, labels_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.rules.statements import LabelRequirement, Statement

_NOT_OF_PODS: Final = CLIENT_LABEL, ENDPOINT_LABEL, HOST_LABEL


class _Verdict(NamedTuple):
    """Whether a namespace is free, with all that this depends on."""

    labels: Mapping[str, str]
    selectors: object
    is_free: bool


class FreeNamespaces:
    """Keeps each verdict, because policies and namespaces change far less often than pods, and one by one."""

    def __init__(self) -> None:
        self._inputs: object = None
        self._verdicts: dict[str, _Verdict] = {}

    def find(self, namespaces: Mapping[str, Mapping[str, str]], statements: Iterable[Statement]) -> list[str]:
        """Return the free namespaces. `namespaces` has the labels that each one gives to all its pods."""
        refusing = [statement for statement in statements if statement.refuses and not statement.node]
        if (namespaces, refusing) != self._inputs:
            self._inputs = namespaces, refusing
            self._verdicts = dict(self._judge(namespaces, refusing))
        return [name for name, verdict in self._verdicts.items() if verdict.is_free]

    def _judge(
        self, namespaces: Mapping[str, Mapping[str, str]], refusing: Iterable[Statement]
    ) -> Iterator[tuple[str, _Verdict]]:
        selectors: dict[str | None, list[list[LabelRequirement]]] = {}  # by namespace; None has those for all
        for statement in refusing:
            if statement.clients is None:
                terms = [term for term in statement.requirements if _is_same_for_all_pods(term.key)]
                selectors.setdefault(statement.namespace, []).append(terms)
            elif statement.clients.machines:  # Nobody knows which address a pod will get.
                selectors.setdefault(None, []).append([])

        for name, given in sorted(namespaces.items()):
            candidates = selectors.get(name, []), selectors.get(None, [])
            verdict = self._verdicts.get(name)
            if verdict is None or (verdict.labels, verdict.selectors) != (given, candidates):
                labels = labels_of(snapshot.endpoint(name, "", given, (), ()))
                matching = (all(holds(term, labels) for term in terms) for terms in chain(*candidates))
                verdict = _Verdict(given, candidates, is_free=not any(matching))
            yield name, verdict


def _is_same_for_all_pods(key: str) -> bool:
    bare = key.rpartition(":")[2]
    return (
        key in _NOT_OF_PODS or bare in (NAMESPACE_LABEL, CLUSTER_LABEL) or bare.startswith(NAMESPACE_LABELS)
    )
