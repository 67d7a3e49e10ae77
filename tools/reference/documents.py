"""The schema of a file in the policy directory. The `kind` of each document chooses the part that applies."""

from __future__ import annotations

import json
import sys
from typing import Any, get_args

from pydantic import AliasChoices, BaseModel

from dnsproxy.dyndns.api_group import GROUP, VERSION
from dnsproxy.dyndns.models import DomainDocument
from dnsproxy.sources.documents.documents import (
    CLUSTER_VERSION,
    Allow,
    Deny,
    EgressPolicy,
    EndpointDocument,
    Resolve,
    ShortSpec,
)
from dnsproxy.sources.documents.fields import ANNOTATION_READERS, ANNOTATIONS, PolicyMetadata
from dnsproxy.util.yaml.yamldoc import KubernetesObject
from tools.reference.models import HEADER, Schema, also_accept, described, read_descriptions, structure

DESCRIPTIONS = read_descriptions("documents.yaml")
KINDS = {
    "Endpoint": (EndpointDocument, ["dnsproxy/v1"]),
    "EgressPolicy": (EgressPolicy, ["dnsproxy/v1", CLUSTER_VERSION]),
    "Domain": (DomainDocument, [f"{GROUP}/{VERSION}"]),
}


def schema() -> Schema:
    """Return the schema. Documents of other projects, such as Cilium's policies, pass unchecked."""
    definitions, cases, our_versions = {}, [], set()
    for kind, (model, versions) in KINDS.items():
        definitions[kind] = structure(model)
        _describe(definitions[kind], model)
        definitions[kind]["properties"]["apiVersion"]["enum"] = versions
        cases.append({"if": _has("kind", {"const": kind}), "then": {"$ref": f"#/definitions/{kind}"}})
        our_versions.update(versions)
    definitions["ShortForm"] = structure(ShortSpec)
    _describe(definitions["ShortForm"], ShortSpec)
    has_head = {"anyOf": [{"required": ["apiVersion"]}, {"required": ["kind"]}]}
    cases.append(
        {"if": has_head, "then": {"required": ["kind"]}, "else": {"$ref": "#/definitions/ShortForm"}}
    )
    known_kind = {
        "if": _has("apiVersion", {"enum": sorted(our_versions)}),
        "then": {"properties": {"kind": {"enum": list(KINDS)}}},
    }
    each_item = {"properties": {"items": {"type": "array", "items": {"$ref": "#"}}}}
    cases.append(
        {"if": _has("kind", {"type": "string", "pattern": "List$"}), "then": each_item, "else": known_kind}
    )
    head = {}
    for key, examples in ("apiVersion", sorted(our_versions)), ("kind", list(KINDS)):
        head[key] = {"type": "string", "examples": examples, **described(_description(KubernetesObject, key))}
    return {
        **HEADER,
        "title": "dnsproxy documents",
        "type": ["object", "null"],  # A file may end with `---`.
        "properties": head,
        "allOf": cases,
        "definitions": definitions,
    }


def _has(key: str, value: Schema) -> Schema:
    return {"type": "object", "required": [key], "properties": {key: value}}


def _describe(node: Schema, model: type[BaseModel]) -> None:
    """Add descriptions to the schema of a model and of those inside it, and what their validators accept."""
    for field in model.model_fields.values():
        child = node["properties"][field.alias]
        if field.annotation is Any:
            child |= described(
                "Kubernetes or a controller writes this field, and dnsproxy ignores it in files."
            )
            child["doNotSuggest"] = True
            continue
        text = field.description or _description(model, field.alias)
        if field.default and isinstance(field.default, str | int):
            text += f"\n\nDefault: `{json.dumps(field.default)}`."
        child |= described(text)
        if isinstance(field.validation_alias, AliasChoices):
            node["properties"] |= dict.fromkeys(field.validation_alias.choices, child)
        if inner := _model_in(field.annotation):
            _describe(child.get("items", child), inner)
    if model in (Allow, Resolve, Deny):
        also_accept(node, "string")  # the short form, such as example.com:443
    if model is PolicyMetadata:
        node["properties"]["annotations"] |= _our_annotations()


def _our_annotations() -> Schema:
    properties = {}
    for key in *ANNOTATIONS, *ANNOTATION_READERS:
        properties[key] = {"type": "string", **described(DESCRIPTIONS["annotations"][key])}
        if key in ANNOTATIONS:
            properties[key]["enum"] = list(ANNOTATIONS[key])
    foreign = {"^(?!dnsproxy/)": {"type": "string"}}
    return {"properties": properties, "patternProperties": foreign, "additionalProperties": False}


def _model_in(annotation: object) -> type[BaseModel] | None:
    """Return the model in a type such as `list[Allow] | None`."""
    for argument in get_args(annotation):
        if model := _model_in(argument):
            return model
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return None


def _description(model: type[BaseModel], key: str) -> str:
    for base in model.__mro__:
        if text := DESCRIPTIONS.get(base.__name__, {}).get(key):
            return text
    sys.exit(f"Describe {model.__name__}.{key} in tools/reference/documents.yaml, and run `make generate`.")
