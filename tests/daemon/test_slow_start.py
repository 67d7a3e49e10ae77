"""A start on a slow machine is late, and reports no fault. The daemon runs inside the test's process."""

import asyncio
import json
import time
from contextlib import AsyncExitStack
from itertools import count
from types import SimpleNamespace

import pytest
from helpers.commands.program import free_port
from helpers.engine.fakes import FakeSets
from helpers.patience import PATIENCE, until
from helpers.router.home import document, native
from structlog.testing import capture_logs

from dnsproxy import config
from dnsproxy.admin.status import ready
from dnsproxy.daemon import app, build
from dnsproxy.daemon.embedding import beside_block
from dnsproxy.namemanager.governor import Governor
from dnsproxy.namemanager.reconciler import Reconciler
from dnsproxy.sources.source import Contribution

pytestmark = pytest.mark.network

UNDER_WAY = "ready for DNS; the start is still under way"


@pytest.fixture
def sets(monkeypatch):
    fake = FakeSets(enforces=False)
    monkeypatch.setattr(build, "ShowSets", lambda _: fake)
    return fake


@pytest.fixture
def settings(tmp_path, sets):
    (tmp_path / "policies.d").mkdir()
    policy = document("Endpoint", "ci", addresses=["127.0.0.9"]) + native("ci", "www.test:443/TCP")
    (tmp_path / "policies.d" / "ci.yaml").write_text(policy)
    chosen = {
        "listen": [f"127.0.0.1:{free_port()}"],
        "upstream": {"servers": ["127.0.0.2"]},
        "sets": {"backend": "show"},
        "state": {"directory": "state"},
        "admin": {"socket": None, "listen": None},
    }
    return config.read(json.dumps(chosen), str(tmp_path / "dnsproxy.yaml"))


@pytest.fixture
def daemon(settings):
    return app.embedded(settings, None, None, app.configured(settings))


def delay(monkeypatch, owner, name):
    """Let a method wait until the returned event is set."""
    may_go_on, method = asyncio.Event(), getattr(owner, name)

    async def delayed(*arguments, **keywords):
        await may_go_on.wait()
        return await method(*arguments, **keywords)

    monkeypatch.setattr(owner, name, delayed)
    return may_go_on


def let_each_turn_take(monkeypatch, seconds):
    monkeypatch.setattr(app, "time", SimpleNamespace(time=time.time, monotonic=count(0, seconds).__next__))


def complaints(logs):
    return [line["event"] for line in logs if line["log_level"] in ("warning", "error")]


async def test_once_the_chains_are_loaded_the_clock_limits_the_wait_for_the_repair(daemon, monkeypatch):
    monkeypatch.setattr(app, "FIRST_REPAIR", 3600.0)
    let_each_turn_take(monkeypatch, 1000)
    repair_may_end = delay(monkeypatch, Reconciler, "_compare")
    with capture_logs() as logs:
        async with asyncio.timeout(PATIENCE), daemon as proxy:
            assert proxy.manager.status()["state"] == "starting"
            assert complaints(logs) == [UNDER_WAY]
            repair_may_end.set()
            await until(lambda: any(line["event"] == "the start is complete" for line in logs))
            assert proxy.manager.status()["state"] == "sets only"


async def test_before_the_chains_the_clock_shortens_no_wait_and_conntrack_is_not_read(daemon, monkeypatch):
    monkeypatch.setattr(app, "FIRST_REPAIR", 0.5)
    let_each_turn_take(monkeypatch, 1000)
    chains_may_load = delay(monkeypatch, Governor, "enforce")
    began = time.monotonic()
    with capture_logs() as logs:
        async with daemon as proxy:
            assert time.monotonic() - began > 0.9  # once before the first answer, and once before readiness
            assert complaints(logs) == [UNDER_WAY]
            assert "answering queries; the start is still under way" in [line["event"] for line in logs]
            assert proxy.plan.caches.passes.begun == 0
            chains_may_load.set()
            await until(lambda: proxy.plan.caches.passes.begun)


async def test_a_source_runs_before_the_first_repair_and_readiness_waits_for_that(settings, monkeypatch):
    monkeypatch.setattr(app, "FIRST_REPAIR", 3600.0)
    repair_may_end = delay(monkeypatch, Reconciler, "_compare")
    found = []

    async def run(_publish):
        state = proxy.manager.status()["state"]
        found.append((bool(proxy.served), proxy.ready.is_set(), bool(ready(proxy.shown).failing), state))
        repair_may_end.set()

    source = SimpleNamespace(name="engine", restore=lambda _: Contribution(), run=run)
    async with asyncio.timeout(PATIENCE), AsyncExitStack() as stack:
        proxy, serving = await app._open(settings, None, [source], stack, embedded=True)
        async with beside_block(proxy, serving):
            assert found == [(True, False, True, "starting")]


async def test_a_kernel_that_refuses_is_reported_at_the_start(daemon, sets):
    sets.rights = False
    with capture_logs() as logs:
        async with daemon as proxy:
            assert proxy.manager.status()["state"] == "not enforcing"
    assert "ready for DNS, but not enforcing" in complaints(logs)
    assert UNDER_WAY not in complaints(logs)
