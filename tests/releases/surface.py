"""Everything that a program can rely on, one fact a line, read off a running daemon."""

import json
import re

import yaml
from helpers.patience import wait_for
from prometheus_client.parser import text_string_to_metric_families
from releases.scenario import HERE

# Runs with the version in question.
DECLARED = """
from dnsproxy import config
from dnsproxy.cli.root import cli

def commands(path, command):
    print("command", path)
    for option in command.params:
        for flag in (*option.opts, *option.secondary_opts) if option.param_type_name == "option" else ():
            for detail in ("", option.envvar or "", *getattr(option.type, "choices", ())):
                print(f"flag {path} {flag} {detail}".strip())
        if option.param_type_name == "argument":
            for choice in getattr(option.type, "choices", ()):
                print(f"argument {path} {choice}")
    for name, child in getattr(command, "commands", {}).items():
        commands(f"{path} {name}", child)

commands("dnsproxy", cli)
for name, section in config.Config():
    for key in getattr(type(section), "model_fields", [""]):
        print(f"setting {name}.{key}".strip("."))
for path in getattr(config, "REMOVED", ()):
    print("setting", ".".join(path))
"""
# The same for the labels of containers and the report of `exec`, which came with 0.2.0.
LABELS_AND_REPORT = """
from dnsproxy.rules import containers, fields
from dnsproxy.rules.policy import load
from dnsproxy.sandbox.record import Lookup, Record, Refusal
from dnsproxy.sandbox.report import Report

for label in (containers.ALLOW, containers.MODE, containers.NAME, containers.POLICY):
    print("label", label)
for annotation, values in fields.ANNOTATIONS.items():
    for value in values:
        print("annotation", annotation, value)
record = Record()
for name, enforcement in ((b"\\1a\\0", "default"), (b"\\1b\\0", "always")):
    table, policy = load([], enforcement=enforcement)
    record.lookups[name] = Lookup(policy.view(table.host).verdict(name))
for refusal in (None, *Refusal):
    record.add(bytes([192, 0, 2, 1]), 6, 443, refusal)
for part, rows in Report(record, policy.connections(table.host)).document().items():
    print("report", part)
    for row in rows if isinstance(rows, list) else ():
        for key, value in row.items():
            print("report", part, row["type"], f"reason={value}" if key == "reason" else key)
"""
# A prelude for the daemon. Some metrics exist only after a pass over the connections, which takes rights.
NO_CONNECTIONS = """
from dnsproxy.linux import conntrack
async def read(*arguments, **options):
    return conntrack.Reading({}, 0, True, frozenset())
conntrack.read = read
"""
COMMANDS = (
    "status", "cache list", "names", "zombies", "zombies list", "endpoints list", "endpoints show host",
    "sets list", "why 192.0.2.10", "why 192.0.2.30", "why denied.demo.test -e host", "grants list",
    "domains list", "domains show home", "sets verify",
)  # fmt: skip


def surface(daemon):
    wait_for(lambda: daemon.get("/v1/status")["conntrack"]["completed"], "a pass over the connections")
    wait_for(lambda: daemon.get("/v1/status")["store"]["age"] is not None, "the first write of the state")
    tree = daemon.checkout or HERE.parents[1]
    declared = daemon.python("-c", DECLARED + LABELS_AND_REPORT)
    assert declared.returncode == 0, declared.stderr
    return {
        *declared.stdout.splitlines(),
        *_routes(daemon),
        *_outputs(daemon),
        *_metrics(daemon),
        *_chart(tree / "config/helm/dnsproxy"),
        *_shipped(tree),
    }


def _shipped(tree):
    for pattern in "config/kubernetes/*.yaml", "dnsproxy/schemas/*.json":
        yield from (f"file {path.relative_to(tree)}" for path in tree.glob(pattern))
    yield from (f"unit {path.name}" for path in tree.glob("dnsproxy/install/files/*.service"))
    kinds = json.loads((tree / "dnsproxy/schemas/documents.json").read_text())["definitions"]
    for kind, schema in kinds.items():
        yield from (f"document {kind} {key}" for key in _described(schema, kinds))


def _chart(folder):
    yield from (f"value {key}" for key in _keys(yaml.safe_load((folder / "values.yaml").read_text())))
    for path in (folder / "crds").iterdir():
        definition = yaml.safe_load(path.read_text())["spec"]
        names = definition["names"]
        for version in definition["versions"]:
            resource = f"crd {definition['group']}/{version['name']} {names['kind']}"
            yield f"{resource} {definition['scope']} served={version['served']}"
            yield from (
                f"{resource} named {name}" for name in (names["plural"], *names.get("shortNames", ()))
            )
            yield from (f"{resource} {key}" for key in _described(version["schema"]["openAPIV3Schema"], {}))


def _routes(daemon):
    document = daemon.get("/openapi.json")
    yield from (f"key GET /openapi.json {key}" for key in document)
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"{method.upper()} {path}"
            yield f"route {route}"
            for parameter in operation.get("parameters", ()):
                yield f"parameter {route} {parameter['name']}"
            for content in operation["responses"]["200"]["content"].values():
                for key in _described(content["schema"], document["components"]["schemas"]):
                    yield f"key {route} {key}"


def _described(schema, shared):
    """Yield the paths of all keys in a JSON schema."""
    if "$ref" in schema:
        schema = shared[schema["$ref"].rpartition("/")[2]]
    for part in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *filter(None, [schema.get("items")])):
        yield from _described(part, shared)
    for name, part in schema.get("properties", {}).items():
        yield name
        yield from (f"{name}.{key}" for key in _described(part, shared))


def _keys(value):
    """Yield the paths of all keys in a JSON value."""
    if isinstance(value, list):
        for part in value:
            yield from _keys(part)
    elif isinstance(value, dict):
        for name, part in value.items():
            yield name
            yield from (f"{name}.{key}" for key in _keys(part))


def _outputs(daemon):
    for line in COMMANDS:
        if output := daemon.command(f"{line} -o json").stdout:
            yield from (f"json {line}: {key}" for key in _keys(json.loads(output)))
    for path in ("/v1/status", "/v1/domains", "/v1/domains/{name}"):  # their schemas leave parts open
        yield from (f"key GET {path} {key}" for key in _keys(daemon.get(path.format(name="home"))))
    log = daemon.folder / "events"
    wait_for(lambda: "AAAA" in log.read_text(), "the query log")
    for line in log.read_text().split("\n")[:-1]:
        yield from (f"log {key}" for key in _keys(json.loads(line)))
    for name in re.findall(r"add element (\S+ \S+ \S+)", (daemon.folder / "out").read_text()):
        yield f"set {name}"


def _metrics(daemon):
    for family in text_string_to_metric_families(daemon.get("/metrics")):
        if family.name.startswith("dnsproxy_"):
            yield f"metric {family.name} {family.type}"
            for sample in family.samples:
                yield from (f"series {sample.name} {label}" for label in sample.labels or ["without labels"])
