"""The labels of containers that mean something to us."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.annotation_keys import CHECK_ANNOTATION
from dnsproxy.rules.endpoints import CLIENT_LABEL

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dnsproxy.rules.endpoints import Endpoint

SOURCE: Final = "docker"  # also the namespace of its endpoints
ALLOW, DENY, MODE = "dnsproxy.allow", "dnsproxy.deny", "dnsproxy.mode"
CHECK_NAMES: Final = "dnsproxy.check-names"  # as the annotation of a policy
NAME, POLICY = "dnsproxy.name", "dnsproxy.policy"  # we set these, for selectors
SERVICE: Final = ("com.docker.compose.project", "com.docker.compose.service")
ONE_OFF: Final = "com.docker.compose.oneoff"  # "True" for a container of `compose run`
UNIT: Final = "PODMAN_SYSTEMD_UNIT"  # the unit that runs a container, as for a Quadlet
PLACE: Final = f"the label {ALLOW}"  # stands for the file of a rule
DENY_PLACE: Final = f"the label {DENY}"

_is_compose_name: Final = re.compile(r"[A-Za-z0-9_.-]{1,250}").fullmatch


def split(text: str) -> list[str]:
    """Return the entries of ALLOW or DENY: words between commas or blanks, or mappings in braces."""
    return re.findall(r"\{[^{}]*\}|[^\s,]+", text)


def service_of(labels: Mapping[str, str]) -> tuple[str, str] | None:
    """Return the Compose project and service of a container; None if Compose has not made it."""
    project, service = (labels.get(key, "") for key in SERVICE)
    return (project, service) if _is_compose_name(project) and _is_compose_name(service) else None


def is_service(labels: Mapping[str, str], text: str) -> bool:
    """Tell whether a text names the Compose service of a container, with or without its project."""
    if (found := service_of(labels)) is None:
        return False
    project, service = found
    return text in (service, f"{project}/{service}", f"{SOURCE}/{project}/{service}")


def workload_key(endpoint: Endpoint) -> str:
    """Return `docker/PROJECT/SERVICE` for a container of Compose, and else the container's own key."""
    service = service_of(endpoint.labels)
    return "/".join((SOURCE, *service)) if service else endpoint.key


def lasting_labels(endpoint: Endpoint) -> dict[str, str]:
    """Return the labels for a selector of an endpoint: of a container, those that its successor has too."""
    if endpoint.selector_values:  # Its other labels are those of the Endpoint around it.
        return {CLIENT_LABEL: endpoint.labels[CLIENT_LABEL]}
    if endpoint.source != SOURCE:
        return dict(endpoint.labels)
    keys = SERVICE if endpoint.labels.keys() >= set(SERVICE) else (NAME,)
    return {key: endpoint.labels[key] for key in keys}


def document(
    name: str,
    allow: list[object] | None,
    mode: str = "enforce",
    deny: list[object] | None = None,
    check_names: str = "false",
) -> dict[str, object]:
    """Return the EgressPolicy for the containers whose label POLICY is `name`."""
    lists = {key: entries for key, entries in (("allow", allow), ("deny", deny)) if entries is not None}
    annotations = {"annotations": {CHECK_ANNOTATION: check_names}} if check_names != "false" else {}
    return {
        "apiVersion": "dnsproxy/v1",
        "kind": "EgressPolicy",
        "metadata": {"name": name, "namespace": SOURCE, **annotations},
        "spec": {"endpointSelector": {"matchLabels": {POLICY: name}}, **lists, "mode": mode},
    }
