"""An API server in memory, with the methods of `dnsproxy.kubernetes.api.client.Client`."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager

from dnsproxy.kubernetes.api.client import ApiError
from dnsproxy.kubernetes.api.watch import key_of


class FakeClient:
    """`answers` has an object or an error for some paths. Lists of `slow` paths wait for their event."""

    def __init__(self):
        self.answers, self.slow = {}, {}
        self.objects = defaultdict(dict)
        self.created = []
        self._history = []
        self._news = asyncio.Event()

    def put(self, resource, key, labels=None, **parts):
        namespace, _, name = key.rpartition("/")
        metadata = {"name": name, "uid": key, "labels": labels, "creationTimestamp": ""}
        item = {"metadata": metadata | ({"namespace": namespace} if namespace else {}), **parts}
        self.objects[resource.path()][key_of(item)] = item
        self._record(resource, "MODIFIED", item)

    def delete(self, resource, key):
        self._record(resource, "DELETED", self.objects[resource.path()].pop(key))

    def _record(self, resource, kind, item):
        metadata = item["metadata"] | {"resourceVersion": str(len(self._history) + 1)}
        self._history.append((resource.path(), {"type": kind, "object": item | {"metadata": metadata}}))
        self._wake_watches()

    def refuse(self, path, status):
        """Answer a path with an error from now on, also in its open watches."""
        self.answers[path] = ApiError(f"the API server returned {status}", status)
        self._wake_watches()

    def _wake_watches(self):
        self._news.set()
        self._news = asyncio.Event()

    def _raise_refusal(self, path):
        if isinstance(self.answers.get(path), ApiError):
            raise self.answers[path]

    async def request(self, method, path, body=None, query=None):
        self._raise_refusal(path)
        if method == "POST":
            self.created.append(body)
        if path in self.answers or method != "GET":
            return self.answers.get(path, body)
        if path in self.slow and not query["fieldSelector"]:
            await self.slow[path].wait()
        return {
            "items": [*self.objects[path].values()],
            "metadata": {"resourceVersion": str(len(self._history))},
        }

    async def events(self, path, query, silence):
        self._raise_refusal(path)
        yield {}
        position = int(query["resourceVersion"])
        while True:
            self._raise_refusal(path)
            if position == len(self._history):
                await self._news.wait()
                continue
            changed, event = self._history[position]
            position += 1
            if changed == path:
                yield event


@asynccontextmanager
async def background(work):
    """Run a coroutine for the time of a block; its exception fails the test."""
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(work)
        yield
        task.cancel()
