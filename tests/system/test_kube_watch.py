"""List and watch against the real API server, with faults from a proxy in front of it."""

import asyncio
import gc
import secrets
from base64 import b64encode
from contextlib import asynccontextmanager

import pytest
from system.api_proxy import ApiProxy
from system.cluster import Cluster

from dnsproxy.kubernetes.api import credentials
from dnsproxy.kubernetes.api.client import ApiError, Client, Resource
from dnsproxy.kubernetes.api.watch import Watch

# A test's loop may end while a cancelled watch still says goodbye over TLS.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")

MAPS = Resource("v1", "configmaps")
CRD = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.test.example}
spec:
  group: test.example
  scope: Namespaced
  names: {kind: Thing, plural: things}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("api")) as cluster, cluster.network():
        yield cluster


class World:
    def __init__(self, cluster, proxy, folder):
        self.cluster, self.proxy, self.namespace = cluster, proxy, f"test-{secrets.token_hex(4)}"
        self.token = folder / "token"
        self.token.write_text(cluster.token)
        self.kubeconfig = cluster.write_kubeconfig(folder / "config", {"tokenFile": "token"}, proxy.url)
        self.kubectl("create", "namespace", self.namespace)

    def kubectl(self, *arguments, **options):
        return self.cluster.kubectl("-n", self.namespace, *arguments, **options)

    def create(self, name, text=""):
        self.kubectl("create", "configmap", name, f"--from-literal=text={text}")

    @asynccontextmanager
    async def watching(self, resource=MAPS, **options):
        self.watch = Watch(
            resource, lambda item: item["metadata"]["name"], lambda *_: None, self.namespace, **options
        )
        async with Client(credentials.find(self.kubeconfig)) as client, asyncio.TaskGroup() as tasks:
            task = tasks.create_task(self.watch.run(client))
            await until(lambda: self.watch.synced and (resource.optional or self.proxy.watches))
            yield self.watch
            task.cancel()

    async def knows(self, *names):
        await until(lambda: sorted(self.watch.objects.values()) == [*names] and not self.watch.error)

    def lists(self):
        return sum("watch" not in url.query for url in self.proxy.requests)


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - some conditions are about another thread
            await asyncio.sleep(0.02)


@pytest.fixture
def world(cluster, tmp_path):
    with ApiProxy(cluster) as proxy:
        yield World(cluster, proxy, tmp_path)
    gc.collect()  # so that no other file gets those warnings


async def test_a_list_in_pages_then_changes(world):
    for name in "abc":
        world.create(name)
    async with world.watching(page=2):
        await world.knows("a", "b", "c")
        world.create("d", "a line end of Unicode: \x85 \u2028")
        world.kubectl("delete", "configmap", "a")
        await world.knows("b", "c", "d")
    assert world.lists() == 2


async def test_a_deletion_that_was_missed_is_found_after_410(world):
    world.create("a")
    async with world.watching():
        world.proxy.silence()
        world.kubectl("delete", "configmap", "a")
        world.proxy.refusals = [410]
        world.proxy.disconnect()
        await world.knows()
    assert world.lists() == 2


@pytest.mark.parametrize("status", [403, 404, 429, 503])
async def test_a_refusal_keeps_what_is_known(world, status):
    world.create("a")
    async with world.watching() as watch:
        world.proxy.refusals = [status]
        world.proxy.disconnect()
        await until(lambda: f"returned {status}" in watch.error)
        assert [*watch.objects.values()] == ["a"]
        world.create("b")
        await world.knows("a", "b")


async def test_silence_and_a_cut_line_lose_no_event(world):
    async with world.watching(silence=2):
        world.proxy.silence()
        world.create("a")
        await world.knows("a")
        world.proxy.cut = True
        world.create("b")
        await world.knows("a", "b")
    assert (world.lists(), world.proxy.cut) == (1, False)


async def test_a_rotated_token_is_read(world):
    async with world.watching() as watch:
        world.token.write_text("expired")
        world.proxy.disconnect()
        await until(lambda: "returned 401" in watch.error)
        world.token.write_text(world.cluster.token)
        world.create("a")
        await world.knows("a")


async def test_a_crd_that_comes_later_and_an_object_that_is_too_deep_for_python(world):
    things = Resource("test.example/v1", "things", optional=True)
    async with world.watching(things):
        await world.knows()
        world.cluster.apply(CRD)
        world.kubectl("wait", "--for=condition=Established", "crd/things.test.example")
        head = '{"apiVersion": "test.example/v1", "kind": "Thing", "metadata": {"name": "deep"}, "spec": '
        deep = head + '["]\\"", ' * 3000 + "1" + "]" * 3000 + "}"
        world.kubectl("create", "--raw", things.path(world.namespace), "-f", "-", input=deep)
        await world.knows("deep")
        await until(lambda: world.proxy.watches)  # the object may have come with the list

        world.proxy.refusals = [404, 404]  # for the watch and for discovery
        world.proxy.disconnect()
        await until(lambda: "returned 404" in world.watch.error)
        assert [*world.watch.objects.values()] == ["deep"]
        world.kubectl("delete", "crd/things.test.example")
        await world.knows()


async def test_a_client_certificate_names_the_user(cluster, tmp_path):
    pem = b64encode(cluster.certificate.read_bytes()).decode()
    path = cluster.write_kubeconfig(
        tmp_path / "config", {"client-certificate-data": pem, "client-key-data": pem}
    )
    async with Client(credentials.find(path)) as client:
        with pytest.raises(ApiError, match=r'403: .* User "cluster" cannot list'):
            await client.request("GET", MAPS.path())
