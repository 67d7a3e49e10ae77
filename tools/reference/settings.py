"""The schema of the settings, and their tables in docs/configuration.md."""

from __future__ import annotations

import json
import re
import sys
from fnmatch import fnmatchcase
from operator import attrgetter

from pydantic import BaseModel

from dnsproxy.config import REMOVED, Config, SocketAddress
from tools.reference.models import HEADER, Schema, also_accept, described, read_descriptions, structure

DESCRIPTIONS = read_descriptions("settings.yaml")
# The first comment has patterns for the keys of its table, as in `<!-- generated: cache.* zombies.* -->`.
_TABLE = re.compile(r"<!-- generated: (.*?) -->\n.*?<!-- end -->", re.DOTALL)
_BOOLEAN_WORDS = "^([Yy]([Ee][Ss])?|[Nn][Oo]?|[Oo][Nn]|[Oo][Ff][Ff])$"


def schema() -> Schema:
    """Return the schema of the settings file."""
    root = structure(Config)
    nodes = dict(root["properties"])
    for section, node in root["properties"].items():
        for key, child in node.get("properties", {}).items():
            nodes[f"{section}.{key}"] = child
    if unmatched := nodes.keys() ^ DESCRIPTIONS.keys():
        keys = ", ".join(sorted(unmatched))
        sys.exit(f"Add or remove {keys} in tools/reference/settings.yaml, and run `make generate`.")
    for key, node in nodes.items():
        text = DESCRIPTIONS[key]
        if "properties" not in node:
            text += f"\n\nDefault: {_defaults_text(key)}."
        node.update(described(text))
        _accept_lenient_forms(node)
    for (*section, key), instead in REMOVED.items():
        parent = nodes[section[0]] if section else root
        message = f"This setting no longer has any effect: {instead}."
        parent["properties"][key] = {"deprecationMessage": message, "doNotSuggest": True}
    _accept_lenient_forms(root)
    return {**HEADER, "title": "dnsproxy settings", **root}


def _accept_lenient_forms(node: Schema) -> None:
    """Accept what dnsproxy/util/yaml/lenient.py does: an empty section, and words such as `yes` and `off`."""
    if node["type"] == "boolean":
        also_accept(node, "string")
        node.update(pattern=_BOOLEAN_WORDS, patternErrorMessage="Expected true or false.")
    elif node["type"] == "object":
        also_accept(node, "null")
        if values := node["additionalProperties"]:
            _accept_lenient_forms(values)


def with_tables(page: str) -> str:
    """Return the page with new tables between its marks."""
    unlisted = [key for key in DESCRIPTIONS if not isinstance(getattr(Config(), key, None), BaseModel)]

    def table(marks: re.Match[str]) -> str:
        lines = [f"<!-- generated: {marks[1]} -->", "", "| setting | default | meaning |", "|---|---|---|"]
        for key in list(unlisted):
            if any(fnmatchcase(key, pattern) for pattern in marks[1].split()):
                unlisted.remove(key)
                meaning = DESCRIPTIONS[key].replace("(configuration.md#", "(#").replace("|", r"\|")
                lines.append(f"| `{key}` | {_defaults_text(key)} | {meaning} |")
        return "\n".join([*lines, "", "<!-- end -->"])

    page = _TABLE.sub(table, page)
    if unlisted:
        keys = ", ".join(unlisted)
        sys.exit(f"Add {keys} to a comment `generated:` in docs/configuration.md, and run `make generate`.")
    return page


def _defaults_text(key: str) -> str:
    """Return the default of a setting."""
    text = _as_code(_default(key, cluster=False))
    if "." in key and (in_cluster := _as_code(_default(key, cluster=True))) != text:
        text += f"; in a cluster {in_cluster}"
    return text


def _default(key: str, *, cluster: bool = False) -> object:
    written: dict[str, object] = {}
    if cluster:
        written["kubernetes"] = {}
    if section := key.rpartition(".")[0]:
        written[section] = {}
    return _as_written(attrgetter(key)(Config.model_validate(written)))


def _as_written(value: object) -> object:
    """Return a checked value as a user would write it."""
    if isinstance(value, list):
        return [_as_written(item) for item in value]
    if isinstance(value, SocketAddress) and not value.port:
        return value.address
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if value is None or isinstance(value, int | float | dict):
        return value
    return str(value)


def _as_code(value: object) -> str:
    return f"`{value}`" if isinstance(value, str) else f"`{json.dumps(value)}`"
