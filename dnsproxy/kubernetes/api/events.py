"""Kubernetes Events, which `kubectl describe` shows below an object. They may be late, or lost."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from http import HTTPStatus
from typing import Final, NamedTuple

import structlog

from dnsproxy.kubernetes.api.client import ApiError, Client, Json, Resource

EVENTS: Final = Resource("v1", "events")
QUEUED: Final = 1_000
MAX_MESSAGE: Final = 1_000  # characters

log = structlog.get_logger("dnsproxy")


class Reference(NamedTuple):
    """The object that an Event is about."""

    api_version: str
    kind: str
    namespace: str
    name: str
    uid: str


class Recorder:
    """Sends at most `rate` Events a second. Equal ones share one object, also if several nodes send them."""

    def __init__(self, component: str, host: str, rate: float = 5.0) -> None:
        self._source = {"component": component, "host": host}
        self._pause = 1 / rate
        self._queue: asyncio.Queue[Json] = asyncio.Queue(QUEUED)

    def record(self, about: Reference, reason: str, message: str, *, warning: bool = True) -> None:
        """Have an Event sent soon."""
        digest = blake2b(ascii((about.uid, reason, message)).encode(), digest_size=8).hexdigest()
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        event = {
            "metadata": {
                "name": f"{about.name[:200].rstrip('.-')}.{digest}",
                "namespace": about.namespace or "default",
            },
            "involvedObject": dict(
                zip(("apiVersion", "kind", "namespace", "name", "uid"), about, strict=True)
            ),
            "type": "Warning" if warning else "Normal",
            "reason": reason,
            "message": message[:MAX_MESSAGE],
            "source": self._source,
            "firstTimestamp": now,
            "lastTimestamp": now,
        }
        with suppress(asyncio.QueueFull):
            self._queue.put_nowait(event)

    async def run(self, client: Client) -> None:
        """Send until cancelled."""
        failing = False
        while True:
            try:
                await _send(client, await self._queue.get())
                failing = False
            except ApiError as error:
                if not failing:
                    log.warning("cannot record an Event", error=str(error))
                failing = True
            await asyncio.sleep(self._pause)


async def _send(client: Client, event: Json) -> None:
    namespace, name = event["metadata"]["namespace"], event["metadata"]["name"]
    try:
        await client.request("POST", EVENTS.path(namespace), event)
    except ApiError as error:
        if error.status != HTTPStatus.CONFLICT:
            raise
        again = {key: event[key] for key in ("firstTimestamp", "lastTimestamp")}
        await client.request("PATCH", EVENTS.path(namespace, name), again)
