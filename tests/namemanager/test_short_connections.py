"""Short connections under the user's own rules, on virtual time. The tracker is built as in the daemon."""

from __future__ import annotations

import asyncio
import json
import time
from functools import partial
from itertools import pairwise
from math import inf

import pytest
from helpers.engine.zombie_world import ONE, TWO, A, collect
from helpers.router.sites import ENDPOINTS, POLICY

from dnsproxy import config
from dnsproxy.daemon import build
from dnsproxy.errors import KernelError
from dnsproxy.linux import conntrack
from dnsproxy.namemanager import tracker
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.util.waiting import first

pytestmark = pytest.mark.virtual

CLIENT, GRACE, DAY = "default/client", 7200, 86_400
OUR_FIREWALL = {"firewall": {"inside": ["lan"]}}
SETS_MODE = POLICY.partition("  allow:")[0] + '  mode: sets\n  set: "ip#mine#routed"\n  allow: [a.example]\n'


class Host:
    """A name has two zombies. The client makes a short request to ONE at each of the times in `requests`."""

    def __init__(self, folder, monkeypatch, policy=POLICY, **changes):
        self.clock = asyncio.get_running_loop().time
        self.began = self.clock()
        self.requests, self.is_udp, self.failure = [], False, None
        self.scans, self.closed_at = [], {}
        self.cpu_per_scan = self.seconds_per_scan = 0
        monkeypatch.setattr(conntrack, "read", self.read)
        monkeypatch.setattr(time, "process_time", lambda: self.cpu_per_scan * len(self.scans))
        monkeypatch.setattr(build, "Tracker", partial(tracker.Tracker, clock=self.clock))
        monkeypatch.setattr(tracker, "POLL", 30)  # A day takes fewer steps.

        (folder / "all.yaml").write_text(f"{ENDPOINTS}---{policy}")
        sections = {"policy": {"directory": str(folder)}, "cache": {"renew": False}}
        settings = config.read(json.dumps(sections | changes), "settings")
        force = Rulebook(settings.policy, load_documents(settings), frozenset(), ()).force
        caches = build.make_caches(settings)
        plan = build.make_plan(settings, force, caches)
        self.tracker = build.make_tracker(caches, lambda: force.endpoints, settings, plan=plan)
        self.zombies = caches.zombies[CLIENT]
        for address in ONE, TWO:
            self.zombies.add(A, address, self.began)

    async def read(self, _owner):
        now = self.clock() - self.began
        self.scans.append(now)
        await asyncio.sleep(self.seconds_per_scan)
        if self.failure:
            raise self.failure
        kept_for = 30 if self.is_udp else 120
        found = {CLIENT: {ONE}} if any(at <= now < at + kept_for for at in self.requests) else {}
        live, finished = (found, {}) if self.is_udp else ({}, found)
        return conntrack.Reading(live, 1, True, frozenset(), finished)

    async def run(self, seconds):
        await first(self.tracker.run(), self.tracker.run_extra_scans(), self._collect(seconds))

    async def _collect(self, seconds):
        for _ in range(seconds // 20):
            await asyncio.sleep(20)
            for pair in collect(self.zombies, self.clock()):
                self.closed_at[pair.address] = self.clock() - self.began

    @property
    def extra_scans(self):
        return len(self.scans) - self.zombies.passes.begun


@pytest.fixture
def make_host(tmp_path, monkeypatch):
    return partial(Host, tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("period", "is_udp", "settings"),
    [(120, False, {}), (3600, True, {}), (3600, False, {"policy": SETS_MODE, **OUR_FIREWALL})],
)
async def test_an_address_in_use_stays_for_a_day_and_keeps_no_sibling(make_host, period, is_udp, settings):
    host = make_host(**settings)
    host.requests, host.is_udp = range(40, DAY, period), is_udp
    await host.run(DAY)
    assert host.closed_at == {TWO: pytest.approx(GRACE, abs=20)}


async def test_an_idle_address_closes_within_two_minutes_after_its_grace_and_the_scans_end(make_host):
    host = make_host()
    host.requests = [1000]
    await host.run(2 * GRACE)
    assert 1000 + GRACE <= host.closed_at[ONE] <= 1000 + GRACE + 120
    assert host.scans[-1] <= host.closed_at[ONE]


@pytest.mark.parametrize(
    "settings",
    [OUR_FIREWALL, {"zombies": {"grace": 0}}, {"policy": ""}],
)
async def test_nothing_changes_where_no_zombie_depends_on_scans(make_host, settings):
    host = make_host(**settings)
    host.requests = range(0, DAY, 60)
    await host.run(GRACE + 100)
    assert (host.extra_scans, host.closed_at.get(ONE, inf)) == (0, host.closed_at[TWO])


@pytest.mark.parametrize("cpu_seconds", [0.001, 0.3, 5])
async def test_extra_scans_keep_their_pause_and_their_share_of_a_core(make_host, cpu_seconds):
    host = make_host()
    host.cpu_per_scan = cpu_seconds
    await first(host.tracker.run_extra_scans(), asyncio.sleep(GRACE))
    pauses = [round(later - earlier) for earlier, later in pairwise(host.scans)]
    assert min(pauses) >= max(25, cpu_seconds / 0.005)


async def test_slow_scans_delay_no_pass(make_host):
    hosts = []
    for settings in {}, OUR_FIREWALL:
        hosts.append(host := make_host(**settings))
        host.seconds_per_scan = 20
        await host.run(3000)
    with_extra_scans, only_passes = (set(map(round, host.scans)) for host in hosts)
    assert with_extra_scans > only_passes


async def test_a_lasting_connection_is_left_to_the_passes(make_host):
    host = make_host()
    host.requests, host.is_udp = range(0, 200, 10), True
    await host.run(200)
    assert host.zombies.of(ONE).alive_at == host.began


async def test_extra_scans_go_on_after_a_failure(make_host):
    host = make_host()
    host.failure = KernelError("no memory")
    await host.run(60)
    assert host.extra_scans == 2
