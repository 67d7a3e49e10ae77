"""The listings of containers, which make up for lost events. This engine sends none."""

import asyncio

import pytest
from helpers.patience import soon, until
from helpers.pods.fake_cluster import background

from dnsproxy.linux import veths
from dnsproxy.sources.docker import objects, watcher
from dnsproxy.wire.addresses import from_text


class Engine:
    """Has one container. `listings` gets, for each listing, whether the container was inspected."""

    def __init__(self):
        self.listings, self.may_list, self._is_inspected = asyncio.Queue(), asyncio.Semaphore(), False
        self.change()

    def change(self, address="10.0.0.2", link=7, pid=9):
        self.links = [veths.Veth(link, "veth", frozenset([from_text("10.0.0.2")]), "podman1")]
        self.container = {
            "Id": "app",
            "Name": "/app",
            "Image": "image",
            "State": {"Pid": pid, "StartedAt": "now"},
            "HostConfig": {"NetworkMode": "bridge" if address else "none"},
            "Config": {"Labels": {}},
            "NetworkSettings": {"Networks": {"net": {"IPAddress": address, "Gateway": "10.0.0.1"}}},
        }

    async def version(self):
        return {"Version": "5.0", "Components": [{"Name": "Podman Engine"}]}

    async def events(self, subscribed):
        subscribed.set()
        yield await asyncio.Future()

    async def get(self, path):
        if path == "/containers/json":
            await self.may_list.acquire()
            self._is_inspected = False
            return [self.container] if self.container["State"]["Pid"] else []
        if path == "/networks":  # A listing asks for these last.
            self.listings.put_nowait(self._is_inspected)
            return []
        self._is_inspected = True
        return self.container


@pytest.fixture
def engine(monkeypatch):
    made = Engine()
    monkeypatch.setattr(veths, "scan", lambda: made.links)
    monkeypatch.setattr(veths, "bridge_ports", list)
    monkeypatch.setattr(watcher, "RELIST", 0)
    return made


@pytest.mark.parametrize(
    ("before", "after", "is_inspected"),
    [
        pytest.param({}, {}, False, id="unchanged"),
        pytest.param({}, {"address": "10.0.0.3"}, True, id="another address"),
        pytest.param({}, {"link": 8}, True, id="another veth"),
        pytest.param({"address": ""}, {"address": "", "pid": 0}, True, id="stopped"),
        pytest.param({"pid": 0}, {}, True, id="new"),
    ],
)
async def test_a_later_listing_inspects_only_what_has_changed(engine, before, after, is_inspected):
    engine.change(**before)
    following = watcher.Watcher(engine, objects.Inventory(), lambda: None)
    async with background(following.run()):
        await soon(engine.listings.get())
        await until(lambda: following.listed)
        engine.change(**after)
        engine.may_list.release()
        assert await soon(engine.listings.get()) is is_inspected
        assert following.errors == {}


async def test_the_first_listing_inspects_a_restored_container_that_looks_unchanged(engine):
    engine.change(address="")
    restored = objects.Inventory(containers={"app": objects.read_container(engine.container)})
    async with background(watcher.Watcher(engine, restored, lambda: None).run()):
        assert await soon(engine.listings.get())
