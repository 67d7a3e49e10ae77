"""Pods in `why` and `learn`: short names of Services, and a policy that selects the pod's workload."""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dnsproxy.rules.endpoints import Endpoint

SERVICE_ACCOUNT: Final = "io.cilium.k8s.policy.serviceaccount"
# Labels that the next pod of the same workload has with another value, and those that all pods share.
_UNSTABLE: Final = re.compile(
    r"(.*/)?(.*pod-template-(hash|generation)|controller-(revision-hash|uid)|job-(name|completion-index)"
    r"|pod-(name|index)|version|chart)|io\.cilium\.k8s\..*|topology\.kubernetes\.io/.*"
).fullmatch


def full_name(name: bytes, namespace: str, domain: str) -> bytes:
    """Complete the wire names `db` and `db.shop.svc`, as an EgressPolicy does."""
    text = names.to_text(name).removesuffix(".")
    if text and "." not in text:
        text = f"{text}.{namespace}.svc"
    return names.from_text(f"{text}.{domain}") if text.endswith(".svc") else name


def stable_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that the next pod of the same workload has too."""
    return {key: value for key, value in labels.items() if not _UNSTABLE(key)}


def selector(pod: Endpoint) -> dict[str, str]:
    """Return the labels of a pod that stay over a rollout; its service account if it has no other."""
    return stable_labels(pod.labels) or {SERVICE_ACCOUNT: pod.labels[SERVICE_ACCOUNT]}


def policy_name(pod: Endpoint, content: object) -> str:
    """Return a name for a pod's policy. Other `content` gives another name, so it replaces no earlier one."""
    labels = selector(pod)
    app = labels.get("app.kubernetes.io/name") or labels.get("app") or pod.name
    digest = blake2b(ascii((labels, content)).encode(), digest_size=3).hexdigest()
    return f"learned-{re.sub('[^a-z0-9]', '-', app.lower())}-{digest}"
