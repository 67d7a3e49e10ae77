"""The two halves of the chart's uninstall hook: one for the cluster, and one on each node."""

from __future__ import annotations

import asyncio
import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon import boot, firewall
from dnsproxy.errors import DnsproxyError, NetworkError
from dnsproxy.kube import credentials
from dnsproxy.kube.client import ApiError, Client, Resource
from dnsproxy.state.store import FILE

if TYPE_CHECKING:
    from dnsproxy.config import Config

DAEMON_SETS: Final = Resource("apps/v1", "daemonsets")
TIMEOUT: Final = 120  # seconds for all nodes


def clean_node(config: Config) -> None:
    """Wait until the agent has ended, then remove its rules and its state."""
    while True:
        try:
            firewall.remove(config)
            break
        except NetworkError:  # it still has the table
            time.sleep(0.05)
    if folder := config.state.directory:
        for path in (*folder.glob(f"{FILE}*"), folder / boot.FILE):
            path.unlink(missing_ok=True)


async def end_agents(agents: str, cleanup: str) -> None:
    """Delete the DaemonSet `agents`, and wait until each pod of the DaemonSet `cleanup` has done its work."""
    async with Client(credentials.find()) as client:
        namespace = client.credentials.namespace
        try:
            await client.request("DELETE", DAEMON_SETS.path(namespace, agents))
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
        for _ in range(TIMEOUT):
            status = (await client.request("GET", DAEMON_SETS.path(namespace, cleanup)))["status"]
            left = status["desiredNumberScheduled"] - status["numberReady"]
            if status.get("observedGeneration") and not left:
                return
            await asyncio.sleep(1)
    raise DnsproxyError(
        f"{left} nodes still have rules: see the pods of {cleanup} that are not ready. A node that is down "
        "loses its rules when it boots; then finish with `helm uninstall --no-hooks`"
    )
