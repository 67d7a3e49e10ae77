"""Tells the operator that the chart was rendered without `agent.defaults`, as under Argo CD."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.defaults import LATEST
from dnsproxy.kube.client import ApiError
from dnsproxy.kube.events import Reference
from dnsproxy.kube.placement import DAEMON_SETS

if TYPE_CHECKING:
    from dnsproxy.kube.client import Client
    from dnsproxy.kube.events import Recorder

ANNOTATION: Final = "dnsproxy/assumed-defaults"

log = structlog.get_logger("dnsproxy")


async def report(client: Client, recorder: Recorder) -> None:
    """Record an Event on the agent's DaemonSet if the chart has marked it."""
    namespace, _, name = os.environ.get("DNSPROXY_DAEMON_SET", "").partition("/")
    if not name:
        return
    try:
        daemon_set = await client.request("GET", DAEMON_SETS.path(namespace, name))
    except ApiError as error:
        log.debug("cannot read the agent's DaemonSet", error=str(error))
        return
    metadata = daemon_set["metadata"]
    assumed = metadata.get("annotations", {}).get(ANNOTATION)
    if assumed is None:
        return
    message = (
        f"The chart was rendered without agent.defaults, so the agents have the defaults of {assumed}. "
        f"Set agent.defaults={LATEST} to get the recommended ones, or agent.defaults={assumed} to keep these."
    )
    log.warning("the defaults are old", advice=message)
    about = Reference("apps/v1", "DaemonSet", namespace, name, metadata["uid"])
    recorder.record(about, "OldDefaults", message)
