"""The description of the API: whole, and true to its parameters."""

from __future__ import annotations

import json

from dnsproxy.admin.api import OPERATIONS, ForgottenRow, LiveRow
from dnsproxy.admin.lookups import LookupRow
from dnsproxy.admin.openapi import Operation, document
from dnsproxy.admin.parameters import OfClean, OfLookups


async def nothing(call):
    return {}


def test_every_call_is_described_once_and_every_reference_leads_somewhere():
    found = document(OPERATIONS, "1.2.3")
    assert {(path, method) for path, each in found["paths"].items() for method in each} == {
        (operation.path, operation.method.lower()) for operation in OPERATIONS
    }
    text = json.dumps(found)
    named = {part.split('"')[0] for part in text.split("#/components/schemas/")[1:]}
    assert named
    assert named <= set(found["components"]["schemas"])
    operations = [each["operationId"] for path in found["paths"].values() for each in path.values()]
    assert len(set(operations)) == len(operations)


def test_a_parameter_that_may_be_left_out_is_never_null():
    operation = Operation("GET", "/x/{name}", "x", nothing, LiveRow, OfLookups, fails=(404,))
    (operation,) = document([operation], "1")["paths"]["/x/{name}"].values()
    found = {(each["in"], each["name"]): each for each in operation["parameters"]}
    assert set(found) == {
        ("path", "name"),
        ("query", "endpoint"),
        ("query", "matchpattern"),
        ("query", "cidr"),
        ("query", "source"),
        ("query", "inherited"),
    }
    assert found["query", "source"]["schema"]["enum"] == ["lookup", "connection", "global"]
    assert found["query", "source"]["required"] is False
    assert found["path", "name"]["required"] is True
    assert "null" not in json.dumps(operation["parameters"])
    assert set(operation["responses"]) == {"200", "400", "401", "403", "404"}


def test_what_is_needed_is_required_and_what_may_come_instead_is_said():
    operation = Operation("DELETE", "/x", "x", nothing, ForgottenRow | list[LookupRow], OfClean)
    (operation,) = document([operation], "1")["paths"]["/x"].values()
    assert {each["name"]: each["required"] for each in operation["parameters"]} == {
        "endpoint": False,
        "matchpattern": True,
        "dry-run": False,
        "connections": False,
    }
    answer = operation["responses"]["200"]["content"]["application/json"]["schema"]
    assert answer == {
        "anyOf": [
            {"$ref": "#/components/schemas/ForgottenRow"},
            {"type": "array", "items": {"$ref": "#/components/schemas/LookupRow"}},
        ]
    }
