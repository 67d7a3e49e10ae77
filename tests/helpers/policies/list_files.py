"""Policies of the host that name a list file, and what they make of its lines."""

import json

import pytest

from dnsproxy.errors import DocumentError
from dnsproxy.sources.documents import loading
from dnsproxy.wire import names

NAMES = "a.test", "x.a.test", "y.x.a.test"
ONLY_NAME, BELOW, DOMAIN = list(NAMES[:1]), list(NAMES[1:]), list(NAMES)


def load(text, key, *, annotations=(), **entry):
    spec = {"endpointSelector": {"matchLabels": {"reserved:host": ""}}}
    if key == "sets":
        key, spec = "allow", spec | {"mode": "sets", "set": "4#inet#fw4#routed4"}
    spec[key] = [{"file": "list"} | entry]
    metadata = {"name": "p", "annotations": dict(annotations)}
    document = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": metadata, "spec": spec}
    return loading.load([("p.yaml", json.dumps(document))], read_list=lambda *_: text)


def matched(text, key, **entry):
    table, policy = load(text, key, **entry)
    verdicts = {name: policy.view(table.host).verdict(names.from_text(name)) for name in NAMES}
    return [name for name, verdict in verdicts.items() if verdict.rule is not None]


def warnings(text, key, **entry):
    return [str(note) for note in load(text, key, **entry)[1].notes]


def errors(text, key="allow", **entry):
    with pytest.raises(DocumentError) as raised:
        load(text, key, **entry)
    return [str(problem) for problem in raised.value.problems]


def filler(count):
    return "".join(f"n{number}.example\n" for number in range(count))


def policy(key="allow", annotations=None, **entry):
    spec = {"endpointSelector": {"matchLabels": {"reserved:host": ""}}, key: [{"file": "list"} | entry]}
    metadata = {"name": "p", "annotations": annotations or {}}
    return json.dumps(
        {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": metadata, "spec": spec}
    )


def verdict(loaded, name):
    return loaded.policy.view(loaded.endpoints.host).verdict(names.from_text(name))
