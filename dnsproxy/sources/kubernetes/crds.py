"""The CRDs of the policies, from the models that read them: `make manifests` writes them into the chart.

They keep unknown keys. If the server dropped a misspelt `toPorts`, its rule would open every port.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from dnsproxy.kube.crd import ANYTHING, custom_resource, schema_of
from dnsproxy.rules.cilium import CiliumRule
from dnsproxy.rules.documents import EgressPolicySpec
from dnsproxy.sources.kubernetes.cluster import CIDR_GROUPS, POLICIES

if TYPE_CHECKING:
    from collections.abc import Iterator


def definitions() -> Iterator[dict[str, Any]]:
    """Yield the definitions."""
    rule, native = schema_of(CiliumRule, keep_unknown=True), schema_of(EgressPolicySpec, keep_unknown=True)
    for key in ("ingress", "ingressDeny"):
        rule["properties"][key] = {
            "type": "array",
            "items": ANYTHING,
            "description": "Not enforced by dnsproxy.",
        }
    for key in ("allow", "resolve"):  # an entry is a text or a mapping, which a structural schema cannot say
        native["properties"][key] = {"type": "array", "items": ANYTHING}
    cilium = {"spec": rule, "specs": {"type": "array", "items": rule}, "status": ANYTHING}
    cidrs = {"externalCIDRs": {"type": "array", "items": {"type": "string", "format": "cidr"}}}
    kinds: list[tuple[str, str, str, dict[str, Any]]] = [
        ("CiliumNetworkPolicy", "cnp", "Namespaced", cilium),
        ("CiliumClusterwideNetworkPolicy", "ccnp", "Cluster", cilium),
        ("EgressPolicy", "egp", "Namespaced", {"spec": native}),
        (
            "CiliumCIDRGroup",
            "ccg",
            "Cluster",
            {"spec": {"type": "object", "properties": cidrs, "required": [*cidrs]}},
        ),
    ]
    for resource, (kind, short, scope, properties) in zip((*POLICIES, CIDR_GROUPS), kinds, strict=True):
        names = {"kind": kind, "plural": resource.plural, "shortNames": [short]}
        yield custom_resource(resource.api_version, names, scope, properties)


def write(folder: Path) -> None:
    """Write a file for each definition: Helm passes over a whole file if its CRD is there already."""
    for definition in definitions():
        without_aliases = json.loads(json.dumps(definition))
        text = yaml.safe_dump(without_aliases, sort_keys=False, default_flow_style=None, width=160)
        path = folder / f"{definition['spec']['names']['plural']}.yaml"
        path.write_text(f"# Made by `make manifests` from the models. Do not edit.\n{text}")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
