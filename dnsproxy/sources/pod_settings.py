"""Chooses between the settings in the chart's ConfigMap and the copy in a pod's environment.

A ConfigMap has no history. After `kubectl rollout undo`, and on a node whose cache is behind, it has the
settings of another revision than the pod. So the chart copies the settings into the pod template, and puts
their checksum into the ConfigMap, as the name of an empty key. While that checksum fits, nobody has edited
the ConfigMap, and the pod's own copy applies.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

VARIABLE: Final = "DNSPROXY_POD_SETTINGS"


def in_effect(path: Path, text: str) -> str:
    """Return the settings that apply when the settings file `path` contains `text`."""
    own_copy = os.environ.get(VARIABLE)
    if own_copy is not None and _is_unedited(path, text):
        return f"{own_copy}\n"
    return text


def _is_unedited(path: Path, text: str) -> bool:
    from hashlib import sha256  # noqa: PLC0415 - it would slow the start of commands outside a pod

    checksum = sha256(text.removesuffix("\n").encode()).hexdigest()
    return path.with_name(f"revision-{checksum[:12]}").exists()
