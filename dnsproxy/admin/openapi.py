"""The description of the admin API (OpenAPI 3.1), derived from the types of its answers."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from pydantic import TypeAdapter

from dnsproxy.admin.parameters import Parameters
from dnsproxy.admin.state import Row

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

JSON: Final = "application/json"
LINES: Final = "application/x-ndjson"

PATH_PARAMETERS: Final = {
    "number": {"type": "integer", "minimum": 0},
    "address": {"type": "string", "format": "address"},
    "namespace": {"type": "string", "pattern": "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$"},
    "name": {"type": "string", "pattern": "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$"},
}
REASONS: Final = {
    400: "a wrong, unknown or repeated parameter",
    401: "no token, or a wrong one (over TCP)",
    403: "a request that a web page sent (over TCP)",
    404: "no such endpoint or record",
    409: "not possible now",
    422: "an error in the files, or in the endpoint to add; nothing has changed",
    503: "not ready, or too many readers of events",
}


@dataclass
class ErrorRow(Row):
    """An error as a sentence for a person; `faults` are those of files, if files were read."""

    error: str
    faults: list[str] | None = None


@dataclass(frozen=True, slots=True)
class Operation:
    """One call: its parameters, the type of its answer, and its errors besides 400, 401 and 403."""

    method: str
    path: str
    summary: str
    handler: Callable[[Any], Any]
    answer: Any
    query: type[Parameters] = Parameters
    media: str = JSON
    fails: tuple[int, ...] = ()
    failure: type[Row] = ErrorRow
    body: type[Parameters] | None = None  # in place of `query`, for parameters that are too large for a URL


def document(operations: Iterable[Operation], version: str) -> dict[str, Any]:
    """Return the description of some operations."""
    known = list(operations)
    types: list[Any] = [ErrorRow, *(each.answer for each in known), *(each.failure for each in known)]
    schemas, shared = TypeAdapter.json_schemas(
        [(at, "serialization", TypeAdapter(each)) for at, each in enumerate(types)],
        ref_template="#/components/schemas/{model}",
    )
    error, *described = [schemas[at, "serialization"] for at in range(len(types))]
    paths: dict[str, Any] = {}
    for operation, answer, failure in zip(known, described, described[len(known) :], strict=False):
        failures = {400: error, 401: error, 403: error} | dict.fromkeys(operation.fails, failure)
        paths.setdefault(operation.path, {})[operation.method.lower()] = {
            "summary": operation.summary,
            "operationId": f"{operation.method.lower()}{re.sub('[^a-z]+', '_', operation.path)}".strip("_"),
            "parameters": [*_in_path(operation.path), *_in_query(operation.query)],
            "responses": {
                "200": {"description": "done", "content": {operation.media: {"schema": answer}}},
                **{
                    str(code): {"description": REASONS[code], "content": {JSON: {"schema": failures[code]}}}
                    for code in sorted(failures)
                },
            },
        }
        if operation.body is not None:
            body = {"required": True, "content": {JSON: {"schema": operation.body.model_json_schema()}}}
            paths[operation.path][operation.method.lower()]["requestBody"] = body
    return {
        "openapi": "3.1.0",
        "info": {"title": "dnsproxy", "version": version},
        "paths": paths,
        "components": {
            "schemas": shared["$defs"],
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        "security": [{}, {"token": []}],  # no token on the unix socket
    }


def _in_path(path: str) -> list[dict[str, Any]]:
    names = re.findall(r"\{(\w+)\}", path)
    return [{"name": name, "in": "path", "required": True, "schema": PATH_PARAMETERS[name]} for name in names]


def _in_query(query: type[Parameters]) -> list[dict[str, Any]]:
    described = query.model_json_schema()
    required = described.get("required", [])
    return [
        {"name": name, "in": "query", "required": name in required, "schema": _present(each)}
        for name, each in described["properties"].items()
    ]


def _present(each: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a parameter that is given: an optional one may be left out, but is never null."""
    kinds = each.get("anyOf")
    if kinds is None:
        return {key: value for key, value in each.items() if key not in ("title", "default")}
    found = next(kind for kind in kinds if kind.get("type") != "null")
    return {**found, **({"description": each["description"]} if "description" in each else {})}
