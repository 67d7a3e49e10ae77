"""The override file that `dnsproxy learn --project` prints for a Compose project."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import yaml

from dnsproxy.errors import DocumentError
from dnsproxy.rules import containers
from dnsproxy.util.files import read_text

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

FILES: Final = "com.docker.compose.project.config_files"  # separated by commas
DIRECTORY: Final = "com.docker.compose.project.working_dir"
_DEFINING_KEYS: Final = ("image", "build", "extends", "<<")  # An override has none of these.


class Service(NamedTuple):
    """A service in the override file. Without a value for its label `allow`, it gets only the remarks."""

    name: str
    allow: str | None
    remarks: Sequence[str] = ()


def override(project: str, services: Sequence[Service]) -> str:
    """Return a Compose file that enforces the label of each service."""
    lines = [
        f"# Learned by `dnsproxy learn --project {project}`. Save it as compose.override.yaml beside",
        "# compose.yaml, or add it to the override file that you have. Then: docker compose up --detach",
        "services:",
    ]
    for service in services:
        lines += (f"  # {service.name}: {remark}" for remark in service.remarks)
        if service.allow is None:
            continue
        allow = service.allow.replace("$", "$$")  # Compose would take it for a variable.
        lines += [
            f"  {json.dumps(service.name)}:",
            "    labels:",
            f"      {containers.ALLOW}: {json.dumps(allow)}",
            f"      {containers.MODE}: enforce",  # An override can replace a label, but not remove it.
        ]
    return "\n".join(lines)


def was_removed(service: str, labels: Mapping[str, str]) -> bool:
    """Tell whether the files that made a container no longer have its service. In doubt, they have it.

    Compose rejects an override file with a service that no other file defines.
    """
    if not labels.get(FILES):
        return False
    paths = (Path(labels.get(DIRECTORY, ""), file) for file in labels[FILES].split(","))
    return not any(_may_define(path, service) for path in paths)


def _may_define(path: Path, service: str) -> bool:
    """Tell whether a Compose file may define a service. With `include` or a YAML merge, we cannot know."""
    try:
        # This loader builds nothing but texts, lists and mappings, and takes tags such as `!reset`.
        document = yaml.load(read_text(path), yaml.BaseLoader)
    except (DocumentError, yaml.YAMLError, ValueError, RecursionError):
        return True
    if not document:  # The shell has just emptied the override file that our output goes to.
        return False
    if not isinstance(document, dict) or document.keys() & {"include", "<<"}:
        return True
    services = document.get("services")
    if not isinstance(services, dict) or "<<" in services:
        return True
    return any(key in services.get(service, ()) for key in _DEFINING_KEYS)
