"""Leader election by a Lease.

No clocks are compared. A candidate takes a Lease that it has seen unchanged for DURATION. The holder stops
working VALID after the start of its last renewal, which is earlier.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import structlog

from dnsproxy.kubernetes.api.client import ApiError, Client, Json, Resource
from dnsproxy.util import times

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

LEASES: Final = Resource("coordination.k8s.io/v1", "leases")
DURATION: Final = 30  # seconds
VALID: Final = 20.0
RETRY: Final = 4.0
TIMEOUT: Final = 5.0

log = structlog.get_logger("dnsproxy")


class Lease:
    """One candidate, whose `identity` no other process has. `first`: nobody has led before this term."""

    def __init__(self, client: Client, namespace: str, name: str, identity: str) -> None:
        self.first = False
        self._client = client
        self._namespace, self._name, self._identity = namespace, name, identity
        self._path = LEASES.path(namespace, name)
        self._valid_until = float("-inf")
        self._seen_version, self._seen_at = "", 0.0
        self._error = ""

    def is_held(self) -> bool:
        """Tell whether we lead right now. This is also right in a process that was frozen."""
        return time.monotonic() < self._valid_until

    async def lead(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` whenever we hold the Lease, and cancel it when we lose it, until cancelled."""
        try:
            while True:
                await self._try()
                if self.is_held():
                    await self._term(work)
                await asyncio.sleep(RETRY)
        finally:
            await self._release()

    async def _term(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        log.info("leading", lease=self._name, identity=self._identity)
        async with asyncio.TaskGroup() as tasks:
            working = tasks.create_task(work())
            await asyncio.sleep(RETRY)
            while self.is_held():
                await self._try(renewal=True)
                await asyncio.sleep(min(RETRY, self._valid_until - time.monotonic()))
            working.cancel()
        self.first = False
        log.warning("the Lease was lost; standing by", lease=self._name)

    async def _try(self, *, renewal: bool = False) -> None:
        started = time.monotonic()
        try:
            async with asyncio.timeout(TIMEOUT):
                ours = await self._take()
        except (ApiError, TimeoutError) as error:
            lost_race = isinstance(error, ApiError) and error.status == HTTPStatus.CONFLICT
            reason = str(error) or "timeout"
            if not lost_race and reason != self._error:
                log.warning("cannot update the Lease", lease=self._name, error=reason)
            self._error = reason
            return
        self._error = ""
        expired = renewal and not self.is_held()  # another replica may have led in between
        self._valid_until = started + VALID if ours and not expired else float("-inf")

    async def _take(self) -> bool:
        now = times.to_text(time.time())
        spec = {"holderIdentity": self._identity, "leaseDurationSeconds": DURATION, "renewTime": now}
        try:
            lease = await self._client.request("GET", self._path)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            lease = {"metadata": {"name": self._name}, "spec": spec}
            await self._client.request("POST", LEASES.path(self._namespace), lease)
            self.first = not self._seen_version
            return True
        version = lease["metadata"]["resourceVersion"]
        if version != self._seen_version:
            self._seen_version, self._seen_at = version, time.monotonic()
        if _holder(lease) not in ("", self._identity) and time.monotonic() - self._seen_at < DURATION:
            return False
        await self._client.request("PUT", self._path, lease | {"spec": spec})
        return True

    async def _release(self) -> None:
        """Let the next replica lead at once."""
        held, self._valid_until, self.first = self.is_held(), float("-inf"), False
        if not held:
            return
        with suppress(ApiError, TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                lease = await self._client.request("GET", self._path)
                if _holder(lease) == self._identity:
                    await self._client.request("PUT", self._path, lease | {"spec": {}})


def _holder(lease: Json) -> str:
    return str(lease.get("spec", {}).get("holderIdentity", ""))
