"""The line in `systemctl status`, while no client sends a query."""

import asyncio
from types import SimpleNamespace

import pytest
from helpers.commands.admin_world import CI, World
from helpers.patience import PATIENCE

from dnsproxy.daemon import service_status
from dnsproxy.explain.status import survey
from dnsproxy.explain.status.outsiders import Outsider
from dnsproxy.proxy.upstream.servers import Routes


@pytest.fixture
async def service(monkeypatch):
    made = SimpleNamespace(world=World(), line="", outsiders={}, surveys=0)
    ticks = asyncio.Queue()

    async def find_outsiders(_state):
        made.surveys += 1
        return dict(made.outsiders)

    async def sleep(seconds):
        ticks.task_done()
        await ticks.get()
        made.world.now += seconds

    async def skip(seconds):
        for _ in range(seconds):
            ticks.put_nowait(None)
        await asyncio.wait_for(ticks.join(), PATIENCE)

    async def report():
        await ticks.get()
        await service_status.keep_service_status(made.world.state)

    monkeypatch.setattr(survey, "find_outsiders", find_outsiders)
    monkeypatch.setattr(service_status, "beat", sleep)
    monkeypatch.setattr(service_status, "notify", lambda line: setattr(made, "line", line))
    made.skip = skip
    task = asyncio.create_task(report())
    async with made.world.writing():
        yield made
    task.cancel()


async def test_an_alarm_ends_when_the_device_has_gone_and_then_nothing_is_read(service):
    service.outsiders[CI] = Outsider(CI, bytes([10, 1, 0, 5]), "vlan7")
    await service.skip(5)
    assert "vlan7" in service.line
    service.outsiders.clear()
    await service.skip(70)
    assert "vlan7" not in service.line
    service.surveys = 0
    await service.skip(200)
    assert service.surveys == 0


async def test_an_alarm_stays_while_the_kernel_does_not_answer(service, monkeypatch):
    async def fail(_state):
        raise OSError

    service.outsiders[CI] = Outsider(CI, bytes([10, 1, 0, 5]), "vlan7")
    await service.skip(5)
    monkeypatch.setattr(survey, "find_outsiders", fail)
    await service.skip(70)
    assert "vlan7" in service.line


async def test_a_missing_default_server_is_shown_beside_working_routes(service):
    await service.skip(5)
    routes = {b"\x04corp\x00": [service.world.server]}
    service.world.upstream.current = Routes([], routes, awaited="waiting for a DNS server")
    await service.skip(2)
    assert "waiting for a DNS server" in service.line


async def test_the_line_has_only_critical_findings_and_quotes_no_file(service):
    world = service.world
    world.files.faults["policies"] = "policy.yaml:3:1: unknown key 'confidential'"
    world.files.needs_restart = ["listen"]
    world.manager.problem = "the kernel refuses the sets"
    assert service_status.service_status(world.state) == (
        "STATUS=not enforcing: the kernel refuses the sets; "
        "keeping the previous configuration because of an error"
    )


async def test_a_busy_daemon_looks_for_findings_once_a_minute(service):
    await service.skip(70)
    service.surveys = 0
    for _ in range(100):
        service.world.ask("denied.test")
        await service.skip(1)
    assert service.surveys == 2
