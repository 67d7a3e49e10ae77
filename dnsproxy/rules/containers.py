"""The labels of containers that mean something to us."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from dnsproxy.rules.endpoints import Endpoint

SOURCE: Final = "docker"  # also the namespace of its endpoints
ALLOW, MODE = "dnsproxy.allow", "dnsproxy.mode"
NAME, POLICY = "dnsproxy.name", "dnsproxy.policy"  # we set these, for selectors
SERVICE: Final = ("com.docker.compose.project", "com.docker.compose.service")
PLACE: Final = f"the label {ALLOW}"  # stands for the file of a rule


def split(text: str) -> list[str]:
    """Return the entries of the label ALLOW: words between commas or blanks, or mappings in braces."""
    return re.findall(r"\{[^{}]*\}|[^\s,]+", text)


def lasting_labels(endpoint: Endpoint) -> dict[str, str]:
    """Return the labels for a selector of an endpoint: of a container, those that its successor has too."""
    if endpoint.source != SOURCE:
        return dict(endpoint.labels)
    keys = SERVICE if endpoint.labels.keys() >= set(SERVICE) else (NAME,)
    return {key: endpoint.labels[key] for key in keys}


def document(name: str, allow: list[object], mode: str = "enforce") -> dict[str, object]:
    """Return the EgressPolicy for the containers whose label POLICY is `name`."""
    return {
        "apiVersion": "dnsproxy/v1",
        "kind": "EgressPolicy",
        "metadata": {"name": name, "namespace": SOURCE},
        "spec": {"endpointSelector": {"matchLabels": {POLICY: name}}, "allow": allow, "mode": mode},
    }
