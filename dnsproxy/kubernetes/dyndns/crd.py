"""The CustomResourceDefinition of Domain, made from the models that read the documents."""

from __future__ import annotations

from typing import Any, Final

import yaml

from dnsproxy.dyndns.api_group import GROUP, VERSION
from dnsproxy.dyndns.models import DomainSpec
from dnsproxy.dyndns.status import DomainStatus
from dnsproxy.kubernetes.api.crd import custom_resource, schema_of

HEAD: Final = "# Generated from the models by `python -m dnsproxy.kubernetes.dyndns.crd`. Do not edit.\n"
COLUMNS: Final = (  # as in the controller akyriako/strato-dyndns; cli/domains.py has the same columns
    ("Fqdn", ".spec.fqdn", "string"),
    ("IP Address", ".status.ipAddress", "string"),
    ("Mode", ".status.mode", "string"),
    ("Successful", ".status.lastResult", "boolean"),
    ("Last Run", ".status.lastLoop", "string"),
    ("Enabled", ".spec.enabled", "boolean"),
)
CONDITION: Final = {key: {"type": "string"} for key in ("type", "status", "reason", "message")} | {
    "lastTransitionTime": {"type": "string", "format": "date-time"},
    "observedGeneration": {"type": "integer"},
}


def definition() -> dict[str, Any]:
    """Return the definition as plain values."""
    spec = schema_of(DomainSpec)
    spec["properties"]["interval"]["format"] = "int32"
    status = schema_of(DomainStatus)
    status["properties"]["conditions"] = {
        "type": "array",
        "items": {"type": "object", "properties": CONDITION},
    }
    return custom_resource(
        f"{GROUP}/{VERSION}",
        {"kind": "Domain", "listKind": "DomainList", "plural": "domains", "singular": "domain"},
        "Namespaced",
        {"spec": spec, "status": status},
        subresources={"status": {}},
        additionalPrinterColumns=[
            {"name": name, "jsonPath": path, "type": type_} for name, path, type_ in COLUMNS
        ],
    )


def text() -> str:
    """Return the definition as YAML."""
    return HEAD + yaml.safe_dump(definition(), sort_keys=False, width=100, allow_unicode=True)


if __name__ == "__main__":
    print(text(), end="")
