"""A running client gets its first policy while it has connections that nobody has seen it look up."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager

import pytest
from helpers.pods.embedded_cluster import Cluster, settings_of
from helpers.router.embedded_router import API, TENANT, WWW, policy_text
from helpers.router.firewall_world import again, connected

from dnsproxy.daemon import app

pytestmark = pytest.mark.kernel

DB, OTHER_POD, METADATA = "172.20.0.1", "10.0.0.77", "169.254.169.254"
RECORDS = f"db 0 A {DB}\nprimary CNAME db\nfront CNAME api\npod A {OTHER_POD}\nmetadata A {METADATA}\n"
ENDPOINT = {
    "apiVersion": "dnsproxy/v1",
    "kind": "Endpoint",
    "metadata": {"name": "tenant", "labels": {"app": "tenant"}},
    "spec": {"addresses": [TENANT]},
}


@pytest.fixture
def router(router):
    with (router.directory / "zone").open("a") as zone:
        zone.write(RECORDS)
    return router


@asynccontextmanager
async def talking(router, address):
    """Send on one connection without a pause. No packet may be refused."""

    def talk(connection):
        while not done.is_set():
            assert again(connection) == "web"
        assert again(connection) == "web"

    done = asyncio.Event()
    with connected(router.client, address, port=443, source=TENANT) as connection:
        task = asyncio.create_task(asyncio.to_thread(talk, connection))
        try:
            yield
        finally:
            done.set()
            await task


def opened(proxy):
    """Return the addresses in the tenant's sets."""
    sets = proxy.plan.places["default/tenant"].sets.values()
    return {socket.inet_ntoa(key[:4]) for spec in sets for key in proxy.plan.kernel.applied.get(spec, ())}


@pytest.fixture
def cluster(router, monkeypatch):
    return Cluster(router, monkeypatch)


@pytest.mark.parametrize("name", ["db.test", "primary.test"])
@pytest.mark.parametrize("strips", [False, True])
def test_a_pod_keeps_its_connection_to_a_private_address(cluster, router, name, strips):
    async def scenario():
        async with talking(router, DB):
            cluster.policy(allow=[f"{name}:443"])
            await cluster.selected()
        assert not router.reaches(DB, 22)
        assert not router.reaches(WWW)

    cluster.run(scenario, policy={"strip_private": strips})


def test_a_relabelled_pod_keeps_it(cluster, router):
    async def scenario():
        async with talking(router, DB):
            cluster.label("restricted")
            await cluster.selected()

    cluster.policy("restricted", allow=["db.test:443"])
    cluster.run(scenario)


def test_a_pod_keeps_it_when_its_audit_ends_with_that_name(cluster, router):
    async def scenario():
        async with talking(router, DB):
            cluster.policy(allow=[], mode="audit")
            await cluster.selected(audited=True)
            cluster.policy(allow=["db.test:443"])
            await cluster.selected()

    cluster.run(scenario)


def test_nothing_opens_that_a_lookup_of_the_pod_would_not_open(cluster):
    async def scenario():
        names = "www.test", "front.test", "pod.test", "metadata.test"
        cluster.policy(allow=[f"{name}:443" for name in names], deny=["api.test"])
        await cluster.selected()
        await cluster.proxy.manager.resync()
        assert opened(cluster.proxy) == {WWW}

    cluster.run(scenario)


def reload_with(router, rules, scenario, **settings):
    """Run a daemon with files. The scenario gets a function that puts the tenant's first policy in force."""
    folder = router.directory / "policies"
    folder.mkdir()
    (folder / "tenant.json").write_text(json.dumps(ENDPOINT))

    async def with_daemon():
        async def restrict():
            (folder / "policy.json").write_text(policy_text("tenant", **rules))
            assert await proxy.reloader.now() == []
            return opened(proxy)

        async with app.embedded(
            settings_of(router, policy={"directory": "policies"}, **settings), None, None, []
        ) as proxy:
            await scenario(restrict)

    router.namespace.call(lambda: asyncio.run(with_daemon()))


def test_an_endpoint_of_a_file_keeps_its_connections(router):
    async def scenario(restrict):
        async with talking(router, DB), talking(router, WWW):
            assert await restrict() == {DB, WWW}
        assert not router.reaches(API)

    allow = ["www.test:443", {"name": "db.test", "ports": ["443"], "cidrs": ["172.20.0.0/16"]}]
    reload_with(router, {"allow": allow}, scenario)


def test_a_private_address_stays_closed_without_cidrs(router):
    async def scenario(restrict):
        assert await restrict() == {WWW}

    reload_with(router, {"allow": ["www.test:443", "db.test:443"]}, scenario)
