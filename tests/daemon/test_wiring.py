"""That the daemon calls the parts which other tests try alone. It runs inside the test's process."""

import asyncio
import json
import sqlite3
import threading
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, closing
from unittest.mock import AsyncMock, Mock

import dns.asyncquery
import dns.message
import pytest
from helpers.commands.program import free_port
from helpers.engine.fakes import FakeSets
from helpers.patience import PATIENCE, hold_calls, soon, until
from helpers.router.home import document, native
from helpers.router.sites import ask_admin

from dnsproxy import config
from dnsproxy.cache.aliases import Alias
from dnsproxy.daemon import ageing, app, build, tasks
from dnsproxy.daemon.embedding import beside_block
from dnsproxy.daemon.handover import Handover
from dnsproxy.daemon.reload import Reloader
from dnsproxy.dyndns.states import States
from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import host, uplinks
from dnsproxy.state.store import Store
from dnsproxy.wire import addresses, names

pytestmark = pytest.mark.network

ZONE = "$ORIGIN test.\n$TTL 600\n@ SOA ns hostmaster 1 60 60 60 60\nwww A 93.184.216.34\n"
CLIENT, KEY = "127.0.0.9", "default/ci"
QUERY = dns.message.make_query("www.test", "A")
DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: www}
spec: {fqdn: www.example.de, ipAddress: 93.184.216.34, enabled: false, password: {env: NO_SUCH_SECRET}}
"""


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "zone").write_text(ZONE)
    (tmp_path / "policies").mkdir()
    policy = document("Endpoint", "ci", addresses=[CLIENT]) + native("ci", "www.test:443/TCP")
    (tmp_path / "policies" / "ci.yaml").write_text(policy)
    chosen = {
        "listen": [f"127.0.0.1:{free_port()}"],
        "upstream": {"zone": "zone"},
        "policy": {"directory": "policies"},
        "sets": {"backend": "show"},
        "state": {"directory": "state"},
        "admin": {"socket": None, "listen": None},
    }
    return config.read(json.dumps(chosen), str(tmp_path / "dnsproxy.yaml"))


def running(settings):
    return app.embedded(settings, None, None, app.configured(settings))


@asynccontextmanager
async def taking_over(settings):
    async with AsyncExitStack() as stack:
        proxy, serving = await app._open(settings, None, [], stack, take_over=True)
        async with beside_block(proxy, serving):
            yield proxy


async def ask(proxy):
    port = int(proxy.served[0].rpartition(":")[2])
    return await dns.asyncquery.udp(QUERY, "127.0.0.1", PATIENCE, port, source=CLIENT)


def is_ready(proxy):
    datagram = QUERY.to_wire(), addresses.from_text(CLIENT), "peer"
    return bool(proxy.exchange.ready([datagram], proxy.shown.clock())[0])


async def forget_all_names(proxy):
    for _stage in "leases", "zombies":
        list(proxy.plan.caches.expire(lambda _: True, proxy.shown.clock(), connections=True))
        await proxy.manager.collect()


async def test_expired_aliases_are_pruned_from_time_to_time(settings, monkeypatch):
    monkeypatch.setattr(ageing, "PERIOD", 0.01)
    async with running(settings) as proxy:
        now, owner = proxy.shown.clock(), names.from_text("www.test")
        living = Alias(KEY, names.from_text("living.test"), now + 3600, owner)
        proxy.exchange.aliases.add(Alias(KEY, names.from_text("expired.test"), now - 1, owner))
        proxy.exchange.aliases.add(living)
        await until(lambda: list(proxy.exchange.aliases) == [living])


async def test_a_successor_deletes_no_element_while_its_predecessor_still_answers(settings, monkeypatch):
    sets, predecessor_has_ended = FakeSets(enforces=False), threading.Event()
    wait_for_the_end = Handover.wait

    def wait_longer(former):
        predecessor_has_ended.wait(PATIENCE)
        wait_for_the_end(former)

    monkeypatch.setattr(build, "ShowSets", lambda _: sets)
    monkeypatch.setattr(Handover, "wait", wait_longer)
    async with running(settings) as predecessor:
        await ask(predecessor)
        async with taking_over(settings) as successor:
            try:
                await forget_all_names(successor)
                assert any(sets.kernel.values())
            finally:
                predecessor_has_ended.set()
            await until(lambda: successor.manager.status()["collecting"])
            await forget_all_names(successor)
            assert not any(sets.kernel.values())


@pytest.fixture
def with_domain(settings, tmp_path):
    """Return settings with a DynDNS record and an admin socket."""
    (tmp_path / "policies/domain.yaml").write_text(DOMAIN)
    admin = settings.admin.model_copy(update={"socket": tmp_path / "admin.sock"})
    return settings.model_copy(update={"admin": admin})


async def get(settings, path):
    return await asyncio.to_thread(ask_admin, settings.admin.socket, "GET", path)


async def test_while_dyndns_is_loaded_queries_and_probes_go_on_and_the_rest_waits(with_domain, monkeypatch):
    has_begun, may_end, make_sync = threading.Event(), threading.Event(), app.make_sync

    def make_slowly(*arguments, **options):
        has_begun.set()
        assert may_end.wait(2 * PATIENCE)
        return make_sync(*arguments, **options)

    monkeypatch.setattr(app, "make_sync", make_slowly)
    async with running(with_domain) as proxy:
        has_arrived, may_go_on = hold_calls(monkeypatch, type(proxy.domains), "wait_for_records")
        may_go_on.set()
        await until(has_begun.is_set)
        request = asyncio.create_task(get(with_domain, "/v1/domains"))
        try:
            await soon(has_arrived.wait())
            assert (await ask(proxy)).answer
            for probe in "/livez", "/readyz", "/healthz":
                assert (await get(with_domain, probe))[0] == 200
        finally:
            may_end.set()
        status, records = await request
    assert (status, len(records)) == (200, 1)


async def test_dyndns_does_not_read_the_whole_state_again(with_domain, monkeypatch):
    loads, load = [], Store.load
    monkeypatch.setattr(Store, "load", lambda *arguments: loads.append(arguments) or load(*arguments))
    async with running(with_domain) as proxy:
        await until(lambda: proxy.domains.sync and proxy.domains.sync.views())
    assert len(loads) == 1


async def test_the_admin_api_does_not_wait_for_dyndns_that_has_failed(with_domain, monkeypatch):
    failing = AsyncMock(side_effect=RuntimeError("a fault"))
    monkeypatch.setattr(States, "load", failing)
    async with running(with_domain) as proxy:
        await until(lambda: failing.called)
        waiting = asyncio.create_task(proxy.domains.wait_for_records())
        await asyncio.sleep(0)
        assert waiting.done()


async def test_another_network_ends_the_ready_replies(settings, monkeypatch):
    networks_seen = []

    def fingerprint():
        networks_seen.append(network)
        return network

    network = "home"
    monkeypatch.setattr(uplinks, "fingerprint", fingerprint)
    monkeypatch.setattr(host, "RECHECK", 0.001)
    monkeypatch.setattr(host, "BURST", 0.001)
    async with running(settings) as proxy:
        await until(lambda: networks_seen)
        for _ in range(2):
            await ask(proxy)
        assert is_ready(proxy)
        network = "hotel"
        await until(lambda: networks_seen.count("hotel") > 1)  # The first one has been handled by then.
        assert not is_ready(proxy)


@pytest.mark.parametrize(
    ("step", "error"),
    [("acquire", DnsproxyError("the disk is read-only")), ("close", sqlite3.OperationalError("I/O error"))],
)
async def test_a_daemon_goes_on_after_a_handover_during_which_its_disk_failed(
    settings, monkeypatch, step, error
):
    def take_over_and_end():
        with closing(Handover(settings.state.directory)) as former:
            for sock in former.prepare():
                sock.close()
            former.take()

    monkeypatch.setattr(tasks, "FIRST_PAUSE", 0.01)
    async with running(settings) as proxy:
        with monkeypatch.context() as broken:
            broken.setattr(Store, step, Mock(side_effect=error))
            await asyncio.to_thread(take_over_and_end)
            assert (await ask(proxy)).answer
        async with asyncio.timeout(PATIENCE):
            while not await proxy.keeper.flush():  # noqa: ASYNC110 - no event tells of it
                await asyncio.sleep(0.01)
        assert proxy.manager.status()["collecting"]
        async with taking_over(settings) as successor:
            assert (await ask(successor)).answer


async def test_a_reload_that_fails_does_not_swallow_a_change_of_resolv_conf(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(Reloader, "follow", AsyncMock())  # The test tells of the change in its place.
    resolv_conf = tmp_path / "resolv.conf"
    resolv_conf.write_text("nameserver 127.0.0.2\n")
    upstream = settings.upstream.model_copy(update={"zone": None, "resolv_conf": resolv_conf})
    async with running(settings.model_copy(update={"upstream": upstream})) as proxy:
        (settings.policy.directory / "typo.yaml").write_text("kind: [")
        resolv_conf.write_text("nameserver 127.0.0.3\n")
        before = proxy.reloader.ended_at
        proxy.reloader.tell("upstreams")
        proxy.reloader.tell("settings")
        await until(lambda: proxy.reloader.ended_at > before)
        assert [server.address for server in proxy.upstream.current] == ["127.0.0.3"]
        assert not proxy.reloader.succeeded


async def test_the_chores_of_an_idle_daemon_wake_it_together(settings, monkeypatch):
    loop, deadlines = asyncio.get_running_loop(), defaultdict(list)
    call_at, test = loop.call_at, asyncio.current_task()

    def note_timer(when, *arguments, **keywords):
        if (task := asyncio.current_task()) is not test:
            deadlines[task].append(when)
        return call_at(when, *arguments, **keywords)

    def chores(rounds):
        return {task: times for task, times in deadlines.items() if len(times) >= rounds}

    async with running(settings):
        monkeypatch.setattr(loop, "call_at", note_timer)
        await until(lambda: len(chores(3)) >= 8)
        # A busy machine can delay the setting of a single timer.
        offsets = {task: min(abs(at - round(at)) for at in times) for task, times in chores(2).items()}
        assert [task for task, offset in offsets.items() if offset > 0.01] == []
