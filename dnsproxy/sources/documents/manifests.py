"""What else stands in Kubernetes manifests: objects of other kinds, and variables that nobody replaced."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from dnsproxy.errors import DocumentError
from dnsproxy.util.text import placeholder

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from dnsproxy.errors import Problem
    from dnsproxy.util.yaml.yamldoc import Document, Path

# Free text, and parts that have no effect here.
_UNUSED: Final = {"annotations", "description", "managedFields", "status", "ingress", "ingressDeny", "http"}


def unrelated(document: Document, known: Collection[str]) -> Problem:
    """Return the note for an object of an unknown kind; DocumentError if it may be meant to restrict."""
    from difflib import get_close_matches  # noqa: PLC0415 - half a MB, which most folders do not need

    kind, version = document.value["kind"], document.value.get("apiVersion")
    spellings = {name.lower(): name for name in known}
    close = get_close_matches(str(kind)[:100].lower(), spellings, 1, 0.8)
    hint = f"did you mean {spellings[close[0]]!r}?" if close else f"supported kinds: {', '.join(known)}"
    message = placeholder(f"{kind} {version}") or f"unknown kind {kind!r}; {hint}"
    # Only a well-formed object of another program can be skipped. An unknown kind of ours is an error.
    if isinstance(kind, str) and kind.isalnum() and isinstance(version, str) and "dnsproxy" not in version:
        # Other groups have kinds that only look like ours, such as DNSEndpoint.
        misspelt = close and version.partition("/")[0] in ("v1", "cilium.io") and kind != "Endpoints"
        if not misspelt:
            if not _about_egress(document.value):
                return document.problem((), f"skipped: this {kind} is not an egress policy")
            message = (
                f"unknown kind {kind!r}, whose egress rules would not be enforced: "
                "write them as an EgressPolicy or a CiliumNetworkPolicy"
            )
    raise DocumentError([document.problem(("kind",), message)])


def _about_egress(value: dict[str, Any]) -> bool:
    specs = value["specs"] if isinstance(value.get("specs"), list) else [value.get("spec")]
    return any(
        spec.get("egress")
        or spec.get("egressDeny")
        or "endpointSelector" in spec
        or "egress" in str(spec.get("policyTypes") or spec.get("types")).lower()
        for spec in specs
        if isinstance(spec, dict)
    )


def placeholders(value: object, path: Path = ()) -> Iterator[tuple[Path, str]]:
    """Yield the place and a message for each `${VAR}` or `{{ }}`. In a selector, it would select nobody."""
    if isinstance(value, str):
        if message := placeholder(value):
            yield path, message
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from placeholders(item, (*path, index))
    elif isinstance(value, dict):
        are_labels = path[-1:] in (("labels",), ("matchLabels",))
        for key, item in value.items():
            if are_labels:
                yield from placeholders(f"{key} {item}", (*path, key))
            elif key not in _UNUSED:
                yield from placeholders(item, (*path, key))
