"""List and watch on virtual time. tests/system/test_kube_watch.py has the real API server."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from helpers.pods.fake_cluster import FakeClient, background

from dnsproxy.kubernetes.api.client import ApiError, Resource
from dnsproxy.kubernetes.api.watch import Watch

pytestmark = pytest.mark.virtual

THINGS = Resource("test.example/v1", "things", optional=True)
GROUP = {"groups": [{"versions": [{"groupVersion": "test.example/v1"}]}]}
NOT_FOUND = ApiError("the API server returned 404", 404)


async def settle():
    await asyncio.sleep(60)


@asynccontextmanager
async def watching(answers=()):
    client, watch = FakeClient(), Watch(THINGS, lambda item: int(item["size"]), lambda *_: None)
    client.answers.update(answers)
    client.put(THINGS, "a", size=1)
    async with background(watch.run(client)):
        await settle()
        yield client, watch


async def test_a_new_list_drops_what_was_deleted_meanwhile():
    async with watching() as (client, watch):
        client.refuse(THINGS.path(), 410)
        client.delete(THINGS, "a")
        client.put(THINGS, "b", size=2)
        await settle()
        assert watch.objects == {"a": 1}
        client.answers.clear()
        await settle()
        assert watch.objects == {"b": 2}


@pytest.mark.parametrize(
    ("groups", "resources", "is_gone"),
    [
        pytest.param(NOT_FOUND, NOT_FOUND, False, id="404 for every path"),
        pytest.param({"status": "ok"}, NOT_FOUND, False, id="another server"),
        pytest.param(GROUP, NOT_FOUND, False, id="404 for the group"),
        pytest.param(GROUP, {"resources": [{"name": "things"}]}, False, id="404 for the resource"),
        pytest.param(GROUP, {"resources": [{"name": "others"}]}, True, id="the CRD was deleted"),
        pytest.param({"groups": []}, NOT_FOUND, True, id="the group was deleted"),
    ],
)
async def test_a_404_drops_objects_only_if_discovery_confirms_it(groups, resources, is_gone):
    async with watching({"/apis": groups, "/apis/test.example/v1": resources}) as (client, watch):
        client.refuse(THINGS.path(), 404)
        await settle()
        assert (watch.objects, bool(watch.error)) == (({}, False) if is_gone else ({"a": 1}, True))
        client.answers.clear()
        await settle()
        assert (watch.objects, watch.error) == ({"a": 1}, "")
        for path in ("/apis", THINGS.path()):  # an old confirmation does not count again
            client.refuse(path, 404)
        await settle()
        assert watch.objects == {"a": 1}


@pytest.mark.parametrize("answer", [NOT_FOUND, {"status": "ok"}])
async def test_the_answer_of_a_proxy_at_the_start_is_not_an_empty_list(answer):
    async with watching({"/apis": answer, THINGS.path(): answer}) as (_, watch):
        assert watch.error
        assert not watch.synced


async def test_an_unreadable_object_keeps_its_last_form_and_hides_no_other():
    async with watching() as (client, watch):
        client.put(THINGS, "a", size="large")
        client.put(THINGS, "b")
        client.put(THINGS, "c", size=3)
        await settle()
        assert (watch.objects, watch.unreadable) == ({"a": 1, "c": 3}, {"a", "b"})
        client.put(THINGS, "a", size=2)
        client.delete(THINGS, "b")
        await settle()
        assert (watch.objects, watch.unreadable) == ({"a": 2, "c": 3}, set())


async def test_a_view_follows_changes_and_a_new_list():
    client, watch = FakeClient(), Watch(THINGS, lambda _: None, lambda *_: None)
    sizes = watch.view(lambda item: item["size"] or None)
    for name, size in (("a", 1), ("b", 2), ("c", 3), ("d", 4)):
        client.put(THINGS, name, size=size)
    async with background(watch.run(client)):
        await settle()
        client.put(THINGS, "a", size=0)
        client.delete(THINGS, "b")
        client.put(THINGS, "broken")
        await settle()
        assert sizes == {"c": 3, "d": 4}
        client.refuse(THINGS.path(), 410)
        client.delete(THINGS, "c")
        await settle()
        client.answers.clear()
        await settle()
        assert sizes == {"d": 4}


@pytest.mark.parametrize("refusal", [None, 504, 413])
async def test_a_selection_is_listed_from_a_current_cache_if_the_server_can(refusal):
    class Server(FakeClient):
        scans = 0

        async def request(self, method, path, body=None, query=None):
            if query.get("resourceVersionMatch") == "NotOlderThan":
                assert (query["resourceVersion"], "limit" in query) == ("1", False)
                if refusal:
                    raise ApiError("Too large resource version", refusal)
            elif path == THINGS.path():
                self.scans += 1
            return await super().request(method, path, body, query)

    client, watch = (
        Server(),
        Watch(THINGS, lambda item: item["size"], lambda *_: None, fields="spec.nodeName=n1"),
    )
    client.put(THINGS, "a", size=1)
    async with background(watch.run(client)):
        await settle()
    assert (watch.objects, client.scans) == ({"a": 1}, 1 if refusal else 0)
