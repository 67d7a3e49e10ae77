"""Advice for a policy whose meaning is clear, but whose shape we do not read. It shows the file to write."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.rules.fields import read_client

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

_LONGEST_VALUE: Final = 500  # characters that a message repeats

_LONG_FORM: Final = """\
deny: []
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: {name}-except}}
spec: {machines}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: {name}-rules}}
spec:
  endpointSelector:
    matchExpressions:
    - {{key: "reserved:client", operator: In, values: ["file:{name}"]}}
    - {{key: "reserved:endpoint", operator: NotIn, values: [{name}-except]}}"""


def without_list(items: Sequence[Any]) -> str | None:
    """Return advice for a document that is a list of policies, or of a policy's keys. Otherwise None."""
    if not items or not all(isinstance(item, dict) for item in items):
        return None
    if any("kind" in item for item in items):  # These are not repeated, since one may be a Secret.
        return "an object cannot be an item of a list: remove its `- `, and separate objects by a line `---`"
    policies = [item for item in items if "clients" in item]
    if not policies:
        return None
    if len(policies) > 1:
        advice, first = "give each one a file of its own. For the first, write:", policies[0]
    else:  # Each key may have got a dash of its own.
        advice, first = "write:", {}
        for item in items:
            first |= item
    return "\n".join([f"a policy cannot be an item of a list: {advice}", *_as_lines(first)])


def without_except(policy: Mapping[str, Any], key: str, name: str) -> str:
    """Return advice for a `key` such as `except` beside `clients`, in the short file with this `name`."""
    excepted = _as_list(policy[key])
    machines = _as_endpoint_spec(excepted)
    if machines is None:
        return (
            f"`{key}` is not valid here. To take names out of a list, write its entry as "
            f'{{file: NAME, except: {_as_text(excepted)}}}. For machines, see "Leave one device out" in '
            "docs/router.md"
        )
    clients = _as_list(policy.get("clients", []))
    has_host = "host" in clients
    rules = {each: value for each, value in policy.items() if each not in ("clients", key)}
    # The selector below never matches this host.
    first_step = "give `host` a file of its own, and " if has_host else ""
    lines = [
        f"the short form cannot leave a machine out, but a selector can: {first_step}write in this file:"
    ]
    lines += _as_lines({"clients": [each for each in clients if each != "host"]})
    lines.append(_LONG_FORM.format(name=name, machines=json.dumps(machines)))
    lines += (f"  {line}" for line in _as_lines(rules))
    return "\n".join(lines)


def _as_endpoint_spec(clients: Sequence[object]) -> dict[str, list[object]] | None:
    """Return the `spec` of an Endpoint for some machines, or None if one of them is no machine."""
    spec: dict[str, list[object]] = {}
    for written in clients:
        try:
            client = read_client(written)
        except ValueError:
            return None
        if client == "host":
            return None
        spec.setdefault("macs" if isinstance(client, bytes) else "addresses", []).append(written)
    return spec or None


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]


def _as_lines(mapping: Mapping[str, object]) -> Iterator[str]:
    return (f"{key}: {_as_text(value)}" for key, value in mapping.items())


def _as_text(value: object) -> str:
    text = json.dumps(value)
    return text if len(text) <= _LONGEST_VALUE else "AS YOU HAVE IT"
