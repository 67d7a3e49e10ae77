"""Manifests in files, for `check --kubernetes`. This does the API server's part, and the agent the rest."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DocumentError
from dnsproxy.kubernetes.agent import objects
from dnsproxy.sources.documents import documents
from dnsproxy.sources.documents.manifests import unrelated
from dnsproxy.util.yaml.yamldoc import flat, parse_all

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.errors import Problem
    from dnsproxy.kubernetes.agent.policies import Policies, Policy
    from dnsproxy.kubernetes.api.client import Json
    from dnsproxy.util.yaml.yamldoc import Document

_CLUSTER_WIDE: Final = "CiliumClusterwideNetworkPolicy"
_VERSIONS: Final = {
    "CiliumNetworkPolicy": "cilium.io/v2",
    _CLUSTER_WIDE: "cilium.io/v2",
    "EgressPolicy": documents.CLUSTER_VERSION,
}


def read(texts: Iterable[tuple[str, str]], policies: Policies) -> tuple[list[Policy], list[Problem]]:
    """Return the policies in some (file, text) as the agent reads them, and all errors."""
    found: list[Policy] = []
    errors: list[Problem] = []
    for document in parse_all(texts, errors):
        for manifest in flat(document):
            try:
                if _is_policy(manifest):
                    policy = policies.read(objects.policy(_as_stored(manifest)), manifest)
                    found.append(policy)
                    errors += policy.errors
            except DocumentError as error:
                errors += error.problems
    return found, errors


def _is_policy(manifest: Document) -> bool:
    """Tell whether the agent reads an object. DocumentError if it is meant for us, but no cluster has it."""
    if documents.is_short_form(manifest.value):
        message = "a cluster has no short form: write an EgressPolicy that selects pods by their labels"
        raise DocumentError([manifest.problem((), message)])
    if not isinstance(manifest.value, dict) or "kind" not in manifest.value:
        raise DocumentError([manifest.problem((), documents.NO_KIND)])
    kind, version = str(manifest.value["kind"]), str(manifest.value.get("apiVersion"))
    if kind in _VERSIONS:
        if version != _VERSIONS[kind]:
            message = f"a cluster expects {_VERSIONS[kind]} for the kind {kind}"
            raise DocumentError([manifest.problem(("apiVersion",), message)])
        return True
    if kind == "Endpoint":
        message = "a cluster has no kind Endpoint, because its pods are the endpoints: remove this document"
        raise DocumentError([manifest.problem(("kind",), message)])
    if version in (*_VERSIONS.values(), "dnsproxy/v1"):
        unrelated(manifest, _VERSIONS)  # This raises the error for a misspelt kind.
    return False


def _as_stored(manifest: Document) -> Json:
    """Return a policy with the metadata that the API server would give it."""
    written = manifest.value.get("metadata")
    if not isinstance(written, dict) or not isinstance(written.get("name"), str):
        raise DocumentError([manifest.problem(("metadata",), "a policy needs a name: set metadata.name")])
    metadata = {"name": written["name"], "uid": ""}
    if manifest.value["kind"] != _CLUSTER_WIDE:
        metadata["namespace"] = written.get("namespace") or "default"
    for key in ("labels", "annotations"):
        metadata[key] = written.get(key) or {}
        if not isinstance(metadata[key], dict):
            raise DocumentError([manifest.problem(("metadata", key), "expected a mapping")])
    return {**manifest.value, "metadata": metadata}
