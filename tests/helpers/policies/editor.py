"""Checks YAML against the shipped schemas with a stock validator, as an editor would."""

import json
import re
from pathlib import Path

import jsonschema_rs

from dnsproxy.util import schemas
from dnsproxy.util.yaml import yamldoc


def errors_in(text, schema):
    """Return the errors in all documents of a text. `schema` is a shipped file's name, or a whole path."""
    validator = jsonschema_rs.validator_for(json.loads((schemas.directory() / schema).read_text()))
    errors = []
    for document in yamldoc.parse(text, "text"):  # Like editors, and unlike PyYAML, it reads YAML 1.2.
        errors += [error.message for error in validator.iter_errors(document.value)]
    return errors


def errors_in_file(path, root=Path("/")):
    """Check each document with the schema that its own comment names. Absolute paths start at `root`."""
    errors = []
    for text in path.read_text().split("\n---\n"):
        comment = re.match(r"(?:#.*\n|\n)*# yaml-language-server: \$schema=(\S+)\n", text)
        if comment is None:
            assert re.search(r"(?m)^kind: (Cilium|Secret)", text), f"a document in {path} names no schema"
            errors += errors_in(text, "documents.json")
        elif comment[1].startswith("/"):
            errors += errors_in(text, root / comment[1].lstrip("/"))
        else:
            errors += errors_in(text, path.parent / comment[1])
    return errors
