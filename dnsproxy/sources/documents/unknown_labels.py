"""Recognises the mistyped labels of an endpoint that is added by a command, which would leave it free.

A selector *mentions* a label if it has the label's key with its value, also under `NotIn`, or if it asks only
whether that key exists. One mentioned label is enough, since the others may just describe the endpoint. The
policies of other namespaces do not count, because they cannot select it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.statements import labels_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.statements import LabelRequirement, Labels, Statement

_EXAMPLES: Final = 5


def about_labels(endpoint: Endpoint, stated: Iterable[Statement]) -> str:
    """Return an error if an endpoint has labels and no selector mentions any of them, or else ""."""
    implied = labels_of(replace(endpoint, labels={}))  # Every endpoint has its name and its namespace.
    own = {key: values for key, values in labels_of(endpoint).items() if key not in implied}
    terms: list[LabelRequirement] = []
    other_namespaces: set[str] = set()  # whose policies mention a label
    for statement in stated:
        # The policies of a cluster or of a container select only the endpoints of their own source.
        if statement.source not in ("files", endpoint.source):
            continue
        if statement.namespace is None or statement.namespace == endpoint.namespace:
            terms += statement.requirements
        elif any(_mentions(term, own) for term in statement.requirements):
            other_namespaces.add(statement.namespace)
    if not own or any(_mentions(term, own) for term in terms):
        return ""

    written = " or ".join(f"{key}={value}" for key, value in endpoint.labels.items())
    if other_namespaces:
        return (
            f"no policy in the namespace {endpoint.namespace} mentions {written}: add the endpoint as "
            f"{min(other_namespaces)}/{endpoint.name}, or write a policy for its namespace first"
        )
    examples = _examples(terms, own)
    hint = f" (the policies have {', '.join(examples)})" if examples else ""
    return (
        f"no selector of a policy mentions {written}{hint}: correct the label, or write its policy first. "
        "A client that needs no policy of its own is added without labels"
    )


def _examples(terms: Iterable[LabelRequirement], own: Labels) -> list[str]:
    """Return a few terms of the selectors, each as `key=value` or `key!=value`."""
    with_own_key: set[str] = set()
    with_other_key: set[str] = set()
    for term in terms:
        if term.key.startswith("reserved:"):  # These labels are ours, and no user writes them.
            continue
        labels = with_own_key if term.key in own else with_other_key
        sign = "!=" if term.operator == "NotIn" else "="
        labels.update(f"{term.key}{sign}{value}" for value in term.values or ())
    # Those with one of the endpoint's keys come first, since the mistake is usually in the value.
    return [*sorted(with_own_key), *sorted(with_other_key)][:_EXAMPLES]


def _mentions(term: LabelRequirement, labels: Labels) -> bool:
    if term.operator in ("Exists", "DoesNotExist"):
        return term.key in labels
    return any(value in labels.get(term.key, ()) for value in term.values or ())
