"""Turns pydantic models into JSON Schemas of draft 7, which all editors read.

The descriptions are in YAML files here and not in the models, so they cost the program nothing at its start.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import yaml
from pydantic.json_schema import GenerateJsonSchema

if TYPE_CHECKING:
    from pydantic import BaseModel
    from pydantic_core.core_schema import PlainValidatorFunctionSchema

Schema: TypeAlias = dict[str, Any]

HEADER = {
    "$schema": "http://json-schema.org/draft-07/schema#",
    "$comment": "Made by `make generate`. Do not edit.",
}
# Our validator functions take a string, except for these.
_INPUTS: dict[str, Schema] = {
    "_user": {"type": ["string", "integer"]},
    "_native_ports": {"type": ["string", "integer"]},
    "_sets": {"type": ["string", "array"], "items": {"type": "string"}},
}
# The models' docstrings are for contributors, and their examples are parts of error messages.
# With `default`, an editor would complete a section with all its values, although some depend on others.
_DROPPED = {"$defs", "title", "description", "default", "examples", "propertyNames"}


class _Generator(GenerateJsonSchema):
    ignored_warning_kinds = frozenset({"non-serializable-default"})

    def function_plain_schema(self, schema: PlainValidatorFunctionSchema) -> Schema:
        name = schema["function"]["function"].__name__
        return dict(_INPUTS.get(name, {"type": "string"}))


def structure(model: type[BaseModel]) -> Schema:
    """Return the keys, types and limits of a model, without references and descriptions."""
    whole = model.model_json_schema(schema_generator=_Generator)
    return _inlined(whole, whole.get("$defs", {}))


def _inlined(node: Schema, definitions: Schema) -> Schema:
    if "$ref" in node:
        return _inlined(definitions[node["$ref"].rpartition("/")[2]], definitions)
    result = {key: value for key, value in node.items() if key not in _DROPPED}
    for key in "items", "additionalProperties":
        if isinstance(node.get(key), dict):
            result[key] = _inlined(node[key], definitions)
    if "properties" in node:
        result["properties"] = {key: _inlined(each, definitions) for key, each in node["properties"].items()}
    if "anyOf" in node:
        # A list of types gives clearer errors than `anyOf`, for which a validator reports every branch.
        first, *others = result.pop("anyOf")
        result |= _inlined(first, definitions)
        for other in others:
            also_accept(result, other["type"])
    return _normalized(result)


def _normalized(node: Schema) -> Schema:
    """Return a schema without what differs between the versions of pydantic."""
    result = {}
    for key, value in sorted(node.items()):
        if isinstance(value, float) and value.is_integer():
            result[key] = int(value)
        elif (key, value) != ("format", "path"):
            result[key] = value
    return result


def also_accept(node: Schema, json_type: str) -> None:
    """Let a schema accept the values of one more type."""
    if isinstance(node["type"], str):
        node["type"] = [node["type"]]
    node["type"] = [*node["type"], json_type]
    if json_type == "null" and "enum" in node:
        node["enum"] = [*node["enum"], None]


def described(markdown: str) -> Schema:
    """Return the keywords for a description. Links into the manual would lead nowhere in an editor."""
    text = re.sub(r"\[([^][]+)\]\([^)]+\)", r"\1", markdown)
    return {"description": text.replace("`", ""), "markdownDescription": text}


def read_descriptions(name: str) -> dict[str, Any]:
    """Return the content of a YAML file in this directory."""
    return yaml.safe_load(Path(__file__).with_name(name).read_text(encoding="utf-8"))
