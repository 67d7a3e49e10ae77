"""A copy of the objects of one resource, kept current by list and watch.

    list      in pages. Only a whole list replaces what is known, and so shows what was deleted meanwhile
    watch     from the list's version on, with bookmarks; opened again when it ends or falls silent
    410       the server has forgotten that version: list again
    404       an optional resource, such as a CRD that is not installed, is an empty list, and is asked again.
              The server's discovery has to confirm it, since a proxy in front of it can answer 404 too
    else      what is known stays. The next try comes after a growing pause, or after Retry-After

Each object is reduced to the fields that its user needs as it arrives. A change of other fields is no change.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

import structlog

from dnsproxy.kubernetes.api.client import ApiError, Client, Json, Resource

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

T = TypeVar("T")
V = TypeVar("V")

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
    seconds: the server sends a bookmark each minute. With `in_thread`, `reduce` may take long.

    An object that `reduce` fails on keeps its last form, and its key is in `unreadable`.

    A resumed watch does not tell when it has caught up. So with `lists_after_failure`, each failure sets
    `is_behind` until a new list has arrived.
    """

    resource: Resource
    reduce: Callable[[Json], T | None]
    changed: Callable[[T | None, T | None], None]
    namespace: str = ""
    fields: str = ""
    page: int = 250
    silence: float = 90.0
    in_thread: bool = False
    lists_after_failure: bool = False
    is_behind: bool = field(default=False, init=False)
    unreadable: set[str] = field(default_factory=set, init=False)
    objects: dict[str, T] = field(default_factory=dict, init=False)
    synced: bool = field(default=False, init=False)
    error: str = field(default="", init=False)
    _missing: bool = field(default=False, init=False)  # the server has confirmed that it lacks the resource
    _version: str = field(default="", init=False)
    _views: list[tuple[Callable[[Json], Any], dict[str, Any]]] = field(default_factory=list, init=False)

    def view(self, reduce: Callable[[Json], V | None]) -> dict[str, V]:
        """Return a second form of the objects, which stays current too. `changed` is not told of it."""
        objects: dict[str, V] = {}
        self._views.append((reduce, objects))
        return objects

    async def run(self, client: Client) -> None:
        """Follow the server until cancelled."""
        clock, pause = asyncio.get_running_loop().time, FIRST_PAUSE
        while True:
            started, retry_after = clock(), 0.0
            try:
                await self._follow(client)
            except ApiError as error:
                retry_after = min(error.retry_after, 60)
                self._failed(error)
            except (LookupError, TypeError, AttributeError) as error:
                self._failed(ApiError(f"unexpected response from the API server: {error!r}"))
            pause = FIRST_PAUSE if clock() - started > LONGEST_PAUSE else min(1.5 * pause, LONGEST_PAUSE)
            await asyncio.sleep(max(retry_after, random.uniform(pause / 2, pause)))

    def clear(self) -> None:
        """Forget everything, after `run` was cancelled."""
        self._replace({})
        self._keep_in_views(set())
        self._version, self.synced, self.error = "", False, ""
        self.unreadable.clear()

    async def _follow(self, client: Client) -> None:
        try:
            if not self._version:
                await self._list(client)
                self._missing = False
            await self._watch(client)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND or not self.resource.optional:
                raise
            if not self._missing and await _is_served(client, self.resource):
                raise
            self._version, self._missing = "", True
            self.unreadable.clear()
            self._keep_in_views(set())
            self._replace({})

    async def _reduced(self, item: Json) -> T | None:
        key = key_of(item)
        self._update_views(key, item)
        try:
            reduced = await asyncio.to_thread(self.reduce, item) if self.in_thread else self.reduce(item)
        except Exception:  # one object must not hide the changes of all others
            if key not in self.unreadable:
                log.exception("cannot read an object", resource=self.resource.plural, name=key)
            self._set_unreadable(self.unreadable | {key})
            return self.objects.get(key)
        self._set_unreadable(self.unreadable - {key})
        return reduced

    def _update_views(self, key: str, item: Json | None) -> None:
        for reduce, objects in self._views:
            objects.pop(key, None)
            with suppress(LookupError, TypeError, AttributeError):  # the object is only left out
                if item is not None and (reduced := reduce(item)) is not None:
                    objects[key] = reduced

    def _keep_in_views(self, keys: set[str]) -> None:
        for _, objects in self._views:
            for key in objects.keys() - keys:
                del objects[key]

    def _set_unreadable(self, keys: set[str]) -> None:
        if keys != self.unreadable:
            self.unreadable = keys
            self.changed(None, None)

    def _failed(self, error: ApiError) -> None:
        if self.lists_after_failure:
            self._version, self.is_behind = "", True
        if error.status == HTTPStatus.GONE or "Too large resource version" in str(error):
            self._version = ""  # the second: etcd was restored from a backup
        elif error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and self.page > 1:
            self.page = max(1, self.page // 4)
        elif "(re)initializing" not in str(error):  # the answer to the first request for a new CRD
            self._set_error(str(error))

    async def _list(self, client: Client) -> None:
        listed: dict[str, T] = {}
        keys: set[str] = set()
        async for page in self._pages(client):
            for item in page["items"] or ():
                keys.add(key_of(item))
                if (reduced := await self._reduced(item)) is not None:
                    listed[key_of(item)] = reduced
                await asyncio.sleep(0)  # DNS goes on
        self._version = page["metadata"]["resourceVersion"]
        self._set_unreadable(self.unreadable & keys)
        self._keep_in_views(keys)
        self._replace(listed)

    async def _pages(self, client: Client) -> AsyncIterator[Json]:
        if self.fields and not self.namespace and (whole := await self._from_cache(client)):
            yield whole
            return
        query = {"fieldSelector": self.fields, "limit": str(self.page)}
        while True:
            page = await client.request("GET", self.resource.path(self.namespace), query=query)
            yield page
            query["continue"] = page["metadata"].get("continue", "")
            if not query["continue"]:
                break

    async def _from_cache(self, client: Client) -> Json | None:
        """List from the server's cache. None if the cache is behind, or if the list needs pages.

        Before Kubernetes 1.31, a plain list with a field selector reads the objects of the whole cluster from
        etcd. A list of one object is cheap, and tells the version that the cache must have reached.
        """
        sample = await client.request("GET", self.resource.path("default"), query={"limit": "1"})
        query = {
            "fieldSelector": self.fields,
            "resourceVersion": sample["metadata"]["resourceVersion"],
            "resourceVersionMatch": "NotOlderThan",
        }
        try:
            return await client.request("GET", self.resource.path(), query=query)
        except ApiError as error:
            if error.status not in (HTTPStatus.GATEWAY_TIMEOUT, HTTPStatus.REQUEST_ENTITY_TOO_LARGE):
                raise
            return None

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
                if kind == "DELETED":
                    self._set_unreadable(self.unreadable - {key_of(item)})
                    self._update_views(key_of(item), None)
                    self._put(key_of(item), None)
                elif kind != "BOOKMARK":
                    self._put(key_of(item), await self._reduced(item))
                self._version = item["metadata"]["resourceVersion"]

    def _replace(self, listed: dict[str, T]) -> None:
        for key in [*(self.objects.keys() - listed.keys()), *listed]:
            self._put(key, listed.get(key))
        self._set_error("")
        if self.is_behind or not self.synced:
            self.synced, self.is_behind = True, False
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
            log.warning(
                "a watch failed; keeping its last known state", resource=self.resource.plural, error=error
            )
        elif not error:
            log.info("a watch has recovered", resource=self.resource.plural)
        self.error = error
        self.changed(None, None)


async def _is_served(client: Client, resource: Resource) -> bool:
    """Ask the server's discovery for a resource. Only a list without it says no; an error is raised."""
    if "/" in resource.api_version:
        groups = (await client.request("GET", "/apis"))["groups"]
        versions = {version["groupVersion"] for group in groups for version in group["versions"]}
        if resource.api_version not in versions:
            return False
    served = await client.request("GET", resource.path().removesuffix(f"/{resource.plural}"))
    return any(entry["name"] == resource.plural for entry in served["resources"])
