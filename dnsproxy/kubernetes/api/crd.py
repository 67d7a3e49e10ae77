"""CustomResourceDefinitions from pydantic models.

Kubernetes wants a structural schema: no references, no titles, and no `anyOf` for optional values.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from dnsproxy import __version__

if TYPE_CHECKING:
    from collections.abc import Mapping

    from pydantic import BaseModel

ANYTHING: Final = {"x-kubernetes-preserve-unknown-fields": True}
# The chart upgrades only definitions with this description. Unlike a label, it goes when another program
# replaces the schema.
SIGNATURE: Final = f"Defined by dnsproxy {__version__}"
_DROPPED: Final = {"title", "additionalProperties", "default", "$defs"}


def custom_resource(
    api_version: str, names: Mapping[str, Any], scope: str, properties: Mapping[str, Any], **more: object
) -> dict[str, Any]:
    """Return a definition with one version. `more` are further keys of that version."""
    group, _, version = api_version.partition("/")
    head = {"apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": {"type": "object"}}
    root = {"type": "object", "description": SIGNATURE, "properties": {**head, **properties}}
    schema = {"openAPIV3Schema": root}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{names['plural']}.{group}"},
        "spec": {
            "group": group,
            "names": dict(names),
            "scope": scope,
            "versions": [{"name": version, "served": True, "storage": True, **more, "schema": schema}],
        },
    }


def schema_of(
    model: type[BaseModel],
    *,
    keep_unknown: bool = False,
    replaced: Mapping[str, Mapping[str, Any]] | None = None,
) -> dict[str, Any]:
    """Return the schema of a model. Without `keep_unknown`, the server drops the keys that it lacks.

    `replaced` has finished schemas for some of the inner models, by the names of their classes.
    """
    whole = model.model_json_schema(by_alias=True)

    def structural(node: Mapping[str, Any]) -> dict[str, Any]:
        rest = {key: value for key, value in node.items() if key not in ("$ref", "anyOf")}
        if "$ref" in node:
            name = node["$ref"].rpartition("/")[2]
            if replaced and name in replaced:
                return dict(replaced[name])
            return structural(whole["$defs"][name] | rest)
        if "anyOf" in node:
            choices = [choice for choice in node["anyOf"] if choice.get("type") != "null"]
            return structural(rest | choices[0] if len(choices) == 1 else rest)
        made = {key: value for key, value in node.items() if key not in _DROPPED}
        if isinstance(node.get("default"), int) and node["default"]:
            made["default"] = node["default"]
        if "properties" in made:
            made["properties"] = {key: structural(value) for key, value in made["properties"].items()}
        if "items" in made:
            made["items"] = structural(made["items"])
        return made | ANYTHING if keep_unknown and made.get("type", "object") == "object" else made

    return structural(whole)
