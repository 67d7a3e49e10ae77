"""Advice for a policy whose meaning is clear, but whose shape we do not read. It shows the file to write."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.sources.documents.fields import read_client

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

_LONGEST_VALUE: Final = 500  # characters that a message repeats
_EXCEPT_KEYS: Final = "except", "exclude"
_GUIDE: Final = 'see "Leave one device out" in docs/router.md'

_LONG_FORM: Final = """\
deny: []
---
# If a machine has an Endpoint already, list the name of that behind NotIn instead.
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
            for key, value in item.items():
                is_repeated = key in first and isinstance(value, list)
                first[key] = [*_as_list(first[key]), *value] if is_repeated else value
    return "\n".join([f"a policy cannot be an item of a list: {advice}", *_as_lines(first)])


def advice_on_except(policy: Mapping[str, Any], name: str) -> tuple[str, str] | None:
    """Return the key at fault and advice, if the short file `name` has `except` beside or among `clients`."""
    keys = [key for key in _EXCEPT_KEYS if key in policy]
    excepted: list[object] = []
    for key in keys:
        excepted += _items(policy[key])
    clients = []
    for client in _as_list(policy.get("clients", [])):
        if isinstance(client, dict) and len(client) == 1 and next(iter(client)) in _EXCEPT_KEYS:
            keys.append("clients")
            excepted += _items(*client.values())
        else:
            clients.append(client)
    if not keys:
        return None
    machines = _as_endpoint_spec(excepted)
    if machines and any(client != "host" for client in clients):
        rules = {key: value for key, value in policy.items() if key not in ("clients", *_EXCEPT_KEYS)}
        return keys[0], _long_form(name, clients, machines, rules)
    are_names = excepted and not machines and all(isinstance(each, str) and "." in each for each in excepted)
    if not are_names:
        advice = f"this key is not valid here: remove it. To leave a machine out of a network, {_GUIDE}"
        return keys[0], advice
    return keys[0], (
        "this key is not valid here. To take names out of a list, write its entry as "
        f"{{file: NAME, except: {_as_text(excepted)}}}. For machines, {_GUIDE}"
    )


def _long_form(
    name: str, clients: Sequence[object], machines: Mapping[str, object], rules: Mapping[str, object]
) -> str:
    """Return advice with a file that gives the `rules` to the `clients`, apart from some `machines`."""
    has_host = "host" in clients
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


def _items(value: object) -> list[object]:
    """Return the items of a list, also of one that was written without its brackets."""
    return list(re.split(r"[,\s]+", value)) if isinstance(value, str) else _as_list(value)


def _as_lines(mapping: Mapping[str, object]) -> Iterator[str]:
    return (f"{key}: {_as_text(value)}" for key, value in mapping.items())


def _as_text(value: object) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= _LONGEST_VALUE else "AS YOU HAVE IT"
