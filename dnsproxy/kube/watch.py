"""A copy of the objects of one resource, kept current by list and watch.

    list      in pages. Only a whole list replaces what is known, and so shows what was deleted meanwhile
    watch     from the list's version on, with bookmarks; opened again when it ends or falls silent
    410       the server has forgotten that version: list again
    404       an optional resource, such as a CRD that is not installed, is an empty list, and is asked again
    else      what is known stays. The next try comes after a growing pause, or after Retry-After

Each object is reduced to the fields that its user needs as it arrives. A change of other fields is no change.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import structlog

from dnsproxy.kube.client import ApiError, Client, Json, Resource

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

FIRST_PAUSE: Final = 0.25  # seconds
LONGEST_PAUSE: Final = 10.0
WATCH_SECONDS: Final = (300, 600)  # at random, so that the nodes do not come back together

log = structlog.get_logger("dnsproxy")


def key_of(item: Json) -> str:
    """Return `namespace/name` of an object, or its name if it has no namespace."""
    metadata = item["metadata"]
    return "/".join(filter(None, (metadata.get("namespace"), metadata["name"])))


@dataclass(eq=False)
class Watch(Generic[T]):
    """`objects` by `key_of`, as `reduce` returns them; None leaves one out.

    `changed` is told the old and the new form of each object, with None for a missing one. It gets two Nones
    when `synced` (a whole list has arrived) or `error` changes. `fields` is a field selector. `silence` is in
    seconds: the server sends a bookmark each minute.
    """

    resource: Resource
    reduce: Callable[[Json], T | None]
    changed: Callable[[T | None, T | None], None]
    namespace: str = ""
    fields: str = ""
    page: int = 250
    silence: float = 90.0
    objects: dict[str, T] = field(default_factory=dict, init=False)
    synced: bool = field(default=False, init=False)
    error: str = field(default="", init=False)
    _version: str = field(default="", init=False)

    async def run(self, client: Client) -> None:
        """Follow the server until cancelled."""
        clock, pause = asyncio.get_running_loop().time, FIRST_PAUSE
        while True:
            started, retry_after = clock(), 0.0
            try:
                if not self._version:
                    await self._list(client)
                await self._watch(client)
            except ApiError as error:
                retry_after = min(error.retry_after, 60)
                self._failed(error)
            pause = FIRST_PAUSE if clock() - started > LONGEST_PAUSE else min(1.5 * pause, LONGEST_PAUSE)
            await asyncio.sleep(max(retry_after, random.uniform(pause / 2, pause)))

    def clear(self) -> None:
        """Forget everything, after `run` was cancelled."""
        self._replace({})
        self._version, self.synced, self.error = "", False, ""

    def _failed(self, error: ApiError) -> None:
        if error.status == HTTPStatus.NOT_FOUND and self.resource.optional:
            self._version = ""
            self._replace({})
        elif error.status == HTTPStatus.GONE or "Too large resource version" in str(error):
            self._version = ""  # the second: etcd was restored from a backup
        elif error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and self.page > 1:
            self.page = max(1, self.page // 4)
        elif "(re)initializing" not in str(error):  # the answer to the first request for a new CRD
            self._set_error(str(error))

    async def _list(self, client: Client) -> None:
        query = {"fieldSelector": self.fields, "limit": str(self.page)}
        listed: dict[str, T] = {}
        while True:
            page = await client.request("GET", self.resource.path(self.namespace), query=query)
            for item in page["items"] or ():
                if (reduced := self.reduce(item)) is not None:
                    listed[key_of(item)] = reduced
                await asyncio.sleep(0)  # DNS goes on
            query["continue"] = page["metadata"].get("continue", "")
            if not query["continue"]:
                break
        self._version = page["metadata"]["resourceVersion"]
        self._replace(listed)

    async def _watch(self, client: Client) -> None:
        query = {
            "watch": "true",
            "fieldSelector": self.fields,
            "resourceVersion": self._version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(random.randint(*WATCH_SECONDS)),
        }
        async with aclosing(client.events(self.resource.path(self.namespace), query, self.silence)) as events:
            await anext(events)
            self._set_error("")
            async for event in events:
                kind, item = event["type"], event["object"]
                if kind == "ERROR":
                    raise ApiError(
                        f"the API server ended a watch: {item.get('message')}", item.get("code", 0)
                    )
                if kind != "BOOKMARK":
                    self._put(key_of(item), None if kind == "DELETED" else self.reduce(item))
                self._version = item["metadata"]["resourceVersion"]

    def _replace(self, listed: dict[str, T]) -> None:
        for key in [*(self.objects.keys() - listed.keys()), *listed]:
            self._put(key, listed.get(key))
        self._set_error("")
        if not self.synced:
            self.synced = True
            self.changed(None, None)

    def _put(self, key: str, new: T | None) -> None:
        old = self.objects.get(key)
        if old == new:
            return
        if new is None:
            del self.objects[key]
        else:
            self.objects[key] = new
        self.changed(old, new)

    def _set_error(self, error: str) -> None:
        if error == self.error:
            return
        if not self.error:
            log.warning("a watch failed; its last state stays", resource=self.resource.plural, error=error)
        elif not error:
            log.info("a watch works again", resource=self.resource.plural)
        self.error = error
        self.changed(None, None)
