"""The CRDs of the policies, from the models that read them: `make generate` writes them into the chart.

They keep unknown keys. If the server dropped a misspelt `toPorts`, its rule would open every port.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import yaml

from dnsproxy.kubernetes.agent.cluster import CIDR_GROUPS, POLICIES
from dnsproxy.kubernetes.api.crd import ANYTHING, custom_resource, schema_of
from dnsproxy.sources.documents.cilium import CiliumRule
from dnsproxy.sources.documents.documents import EgressPolicySpec
from dnsproxy.sources.documents.fields import Selector

if TYPE_CHECKING:
    from collections.abc import Iterator

_ACCEPTED: Final = '.status.conditions[?(@.type=="Accepted")]'
COLUMNS: Final = [
    {"name": "Accepted", "type": "string", "jsonPath": f"{_ACCEPTED}.status"},
    {"name": "Reason", "type": "string", "jsonPath": f"{_ACCEPTED}.reason"},
    {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
    {"name": "Message", "type": "string", "jsonPath": f"{_ACCEPTED}.message", "priority": 1},
]


def definitions() -> Iterator[dict[str, Any]]:
    """Yield the definitions."""
    replaced = {"Selector": _selector()}
    native = schema_of(EgressPolicySpec, keep_unknown=True, replaced=replaced)
    # A policy in the cluster cannot fill sets.
    del native["properties"]["set"]
    native["properties"]["mode"]["enum"].remove("sets")
    # An entry is a text or a mapping, which a structural schema cannot say.
    for key in ("allow", "resolve", "deny"):
        native["properties"][key] = {"type": "array", "items": ANYTHING}
    rule = schema_of(CiliumRule, keep_unknown=True, replaced=replaced)
    for key in ("ingress", "ingressDeny"):
        rule["properties"][key] = {
            "type": "array",
            "items": ANYTHING,
            "description": "Not enforced by dnsproxy.",
        }
    # Without a selector or a direction, the agent could not tell which pods to leave alone.
    rule["oneOf"] = [{"required": [key]} for key in ("endpointSelector", "nodeSelector")]
    rule["anyOf"] = [{"required": [key]} for key in ("egress", "egressDeny", "ingress", "ingressDeny")]
    cilium = {"spec": rule, "specs": {"type": "array", "items": rule}}
    kinds: list[tuple[str, str, str, dict[str, Any]]] = [
        ("CiliumNetworkPolicy", "cnp", "Namespaced", cilium),
        ("CiliumClusterwideNetworkPolicy", "ccnp", "Cluster", cilium),
        ("EgressPolicy", "egp", "Namespaced", {"spec": native}),
    ]
    for resource, (kind, short, scope, properties) in zip(POLICIES, kinds, strict=True):
        yield custom_resource(
            resource.api_version,
            {"kind": kind, "plural": resource.plural, "shortNames": [short]},
            scope,
            properties | {"status": ANYTHING},
            subresources={"status": {}},
            additionalPrinterColumns=COLUMNS,
        )
    yield _cidr_group()


def _selector() -> dict[str, Any]:
    """Return the schema of a selector, which refuses whatever the agent could not read.

    A CRD cannot forbid unknown keys, only drop them, and a selector without keys selects everything. So they
    are kept, and each legal form of a mapping says how many keys it has.
    """
    selector = schema_of(Selector, keep_unknown=True)
    selector["anyOf"] = [
        _only("matchLabels"),
        _only("matchExpressions"),
        _only("matchLabels", "matchExpressions"),
        {"maxProperties": 0},
    ]
    # Without the default, the server would drop a label that has no value.
    label = {"type": "string", "default": ""}
    selector["properties"]["matchLabels"] = {"type": "object", "additionalProperties": label}
    comparing, testing = {"enum": ["In", "NotIn"]}, {"enum": ["Exists", "DoesNotExist"]}
    with_values = _only("key", "operator", "values")
    selector["properties"]["matchExpressions"]["items"]["anyOf"] = [
        with_values | {"properties": {"operator": comparing, "values": {"minItems": 1}}},
        with_values | {"properties": {"operator": testing, "values": {"maxItems": 0}}},
        _only("key", "operator") | {"properties": {"operator": testing}},
    ]
    return selector


def _only(*keys: str) -> dict[str, Any]:
    return {"required": list(keys), "maxProperties": len(keys)}


def _cidr_group() -> dict[str, Any]:
    cidrs = {"externalCIDRs": {"type": "array", "items": {"type": "string", "format": "cidr"}}}
    definition = custom_resource(
        CIDR_GROUPS.api_version,
        {"kind": "CiliumCIDRGroup", "plural": CIDR_GROUPS.plural, "shortNames": ["ccg"]},
        "Cluster",
        {"spec": {"type": "object", "properties": cidrs, "required": [*cidrs]}},
    )
    versions = definition["spec"]["versions"]
    versions.append(versions[0] | {"name": "v2alpha1", "storage": False})  # Cilium serves both
    return definition


def write(folder: Path) -> None:
    """Write a file for each definition, so that a user of kubectl can leave some out."""
    for definition in definitions():
        without_aliases = json.loads(json.dumps(definition))
        text = yaml.safe_dump(without_aliases, sort_keys=False, default_flow_style=None, width=160)
        path = folder / f"{definition['spec']['names']['plural']}.yaml"
        path.write_text(f"# Made by `make generate` from the models. Do not edit.\n{text}")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
