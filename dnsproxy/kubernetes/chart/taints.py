"""Keeps new pods off the nodes whose agent is not ready. A dead agent cannot do that, so one pod does."""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from dnsproxy.kubernetes.api.client import ApiError, Client, Json, Resource
from dnsproxy.kubernetes.api.watch import Watch
from dnsproxy.kubernetes.chart import placement

RETRY_PAUSE: Final = 2.0  # seconds

log = structlog.get_logger("dnsproxy")


class Tainter:
    """Gives the taint `key` to each node that should have a ready pod of a DaemonSet, and has none."""

    def __init__(self, namespace: str, daemon_set: str, key: str) -> None:
        self._daemon_set = daemon_set
        self._key = key
        self._due = asyncio.Event()
        self._nodes = Watch(placement.NODES, placement.node, self._changed)
        self._ready_agents = Watch(Resource("v1", "pods"), self._node_if_ready, self._changed, namespace)
        self._demands = Watch(
            placement.DAEMON_SETS,
            placement.demands,
            self._changed,
            namespace,
            f"metadata.name={daemon_set}",
        )

    async def run(self, client: Client) -> None:
        """Follow the cluster until cancelled."""
        watches = self._nodes, self._ready_agents, self._demands
        async with asyncio.TaskGroup() as tasks:
            for watch in watches:
                tasks.create_task(watch.run(client))
            while True:
                await self._due.wait()
                self._due.clear()
                if all(watch.synced and not watch.error for watch in watches):
                    await self._update_nodes(client)

    def _changed(self, *_: object) -> None:
        self._due.set()

    def _node_if_ready(self, pod: Json) -> str | None:
        metadata = pod["metadata"]
        owners = [(owner["kind"], owner["name"]) for owner in metadata.get("ownerReferences", ())]
        conditions = {entry["type"]: entry["status"] for entry in pod["status"].get("conditions", ())}
        is_ready = conditions.get("Ready") == "True" and "deletionTimestamp" not in metadata
        return pod["spec"]["nodeName"] if is_ready and ("DaemonSet", self._daemon_set) in owners else None

    async def _update_nodes(self, client: Client) -> None:
        served = set(self._ready_agents.objects.values())
        failed = False
        for name, node in list(self._nodes.objects.items()):
            # Without the DaemonSet no node needs an agent, so an uninstall leaves no taint.
            needs_agent = any(demands.are_met_by(node) for demands in self._demands.objects.values())
            wanted = needs_agent and name not in served
            if wanted != any(taint["key"] == self._key for taint in node.taints):
                try:
                    await self._set_taint(client, name, wanted=wanted)
                except ApiError as error:
                    log.warning("cannot change the taints of a node; retrying", node=name, error=str(error))
                    failed = True
        if failed:
            await asyncio.sleep(RETRY_PAUSE)
            self._due.set()

    async def _set_taint(self, client: Client, name: str, *, wanted: bool) -> None:
        path = placement.NODES.path(name=name)
        node = await client.request("GET", path)
        taints = [taint for taint in placement.node(node).taints if taint["key"] != self._key]
        if wanted:
            taints.append({"key": self._key, "effect": "NoSchedule"})
        # The patch replaces the whole list. With the version, it cannot undo a change by somebody else.
        version = {"resourceVersion": node["metadata"]["resourceVersion"]}
        await client.request("PATCH", path, {"metadata": version, "spec": {"taints": taints}})
        log.info("tainted a node without a ready agent" if wanted else "removed the taint", node=name)
