"""Records are compared with DNS over days and weeks, on virtual time."""

import asyncio
import json
from dataclasses import replace
from functools import cache
from unittest.mock import Mock

import dns.message
import dns.rrset
import pytest
from helpers.dyndns.dyndns_world import OTHER, THIRD, V4, V6, Home, World, domain, gaps, minutes
from helpers.pods.fake_cluster import FakeClient, background

from dnsproxy import config
from dnsproxy.admin.metrics import of_records
from dnsproxy.dyndns import lookup, plan, record
from dnsproxy.dyndns.domain import Documents
from dnsproxy.dyndns.outcomes import Code
from dnsproxy.dyndns.service import make_sync
from dnsproxy.dyndns.states import Clocks
from dnsproxy.dyndns.verification import DnsCheck, RepairStage
from dnsproxy.kubernetes.dyndns import controller, objects, reports

pytestmark = pytest.mark.virtual

HOST, KEY = "www.example.de", "dyndns/www.example.de"
HOUR, DAY = 60, 24 * 60  # in minutes
BOTH = {"families": "[ipv4, ipv6]"}
DAYS = [3, pytest.param(30, marks=pytest.mark.deep)]


@cache
def response_with(addresses, qtype, ttl):
    response = dns.message.make_response(dns.message.make_query(HOST, qtype))
    if family := [address for address in addresses if (":" in address) == (qtype == 28)]:
        response.answer.append(dns.rrset.from_text(f"{HOST}.", ttl, "IN", qtype, *family))
    else:
        response.authority.append(dns.rrset.from_text("example.de.", ttl, "IN", "SOA", "a. b. 1 1 1 1 60"))
    return response.to_wire()


class Checked(World):
    """A world with a caching resolver in front of the provider's records."""

    def __init__(self, **parts):
        super().__init__(**parts)
        self.ttl, self.override, self.dead, self.serves_expired = 60, None, False, False
        self.lookups, self._cache = [], {}

    def start(self, *domains, **more):
        return super().start(*domains, ask_dns=self.ask, hook=self._hook, **more)

    async def _hook(self, event):
        self.hooks.append(event)

    async def ask(self, host, qtype):
        self.lookups.append(self.now())
        if self.dead:
            await asyncio.Event().wait()
        addresses, expires = self._cache.get(qtype, ((), 0))
        if self.now() >= expires:
            self._cache[qtype] = self.override or self.provider.records[host], self.now() + self.ttl
            if not (self.serves_expired and addresses):
                addresses, expires = self._cache[qtype]
        return response_with(addresses, qtype, ttl=max(int(expires - self.now()), 1))

    async def overwrite(self, *addresses):
        """Let the record be seen as it is, let somebody else change it, and wait for two hours."""
        await minutes(10)
        self.provider.records[HOST] = addresses
        await minutes(2 * HOUR)

    async def wait_for_alarm(self):
        async with asyncio.timeout(3 * 3600):
            while not self.alarms():
                await minutes(1)

    def alarms(self):
        return [event.message for event in self.hooks if event.type == "Warning"]


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(record, "LONGEST_SLEEP", 86_400)  # Waking each minute makes a month slow.
    return Checked()


async def test_lookups_are_hourly_and_cause_no_detection(world):
    async with world.running(domain(interval=DAY)):
        await minutes(3 * HOUR)
    assert gaps(world.times() + sorted(set(world.lookups))) == pytest.approx([300, 3600, 3600], abs=2)
    assert (world.home.searches, world.status().dns_addresses) == (1, [V4])


@pytest.mark.parametrize("spec", [{}, {"ipAddress": V4}, {"interval": DAY}])
async def test_a_record_is_repaired_once_and_then_reported_to_every_reader(world, spec):
    async with world.running(domain(**spec)) as sync:
        await world.overwrite(OTHER)
        assert (world.provider.records[HOST], world.status().last_result) == ((V4,), True)
        await world.overwrite(THIRD)
    assert world.sent() == [V4, V4]
    first, second = world.alarms()
    assert f"{OTHER} instead of {V4}" in first
    assert "domains force" not in first, "after the repair, that would earn a nochg"
    assert "domains force" in second
    assert f"{THIRD} instead of {V4}. Another client" in second
    assert sync.problems() == [f"Domain default/www: dns-mismatch: {second}"]
    metrics = {sample.name: sample.value for metric in of_records(sync) for sample in metric.samples}
    assert (metrics["dnsproxy_dyndns_dns_mismatch"], metrics["dnsproxy_dyndns_in_sync"]) == (1, 0)
    report = reports.of_record(sync.views()[0][0], plan.Clock(world.now(), 0, ""))
    assert (report.reason, report.status.last_result) == ("DnsMismatch", False)


@pytest.mark.parametrize("update", ["repair", "forced", "new address"])
async def test_only_a_lookup_ends_a_mismatch_and_no_reply_of_the_provider(world, update):
    async with world.running(domain()) as sync:
        await minutes(10 if update == "repair" else 0)
        world.override = (OTHER,)
        await world.wait_for_alarm()
        if update == "forced":
            sync.force(HOST)
        elif update == "new address":
            world.home.ipv4 = THIRD
        for _ in range(40):
            await minutes(1)
            assert world.status().phase == "dns-mismatch"
        assert (len(world.sent()), len(world.alarms())) == (2, 2)
        assert f"{OTHER} instead of {world.home.ipv4}" in world.alarms()[1]
        assert "other name servers" in world.alarms()[1]
        world.override = None
        await minutes(HOUR)
    assert world.status().last_result


async def test_a_repair_waits_for_the_cache_over_a_reboot_and_then_tells_the_hook(world):
    world.ttl = 1500
    async with world.running(domain()):
        await minutes(10)
        world.provider.records[HOST] = (OTHER,)
        await world.wait_for_alarm()
        await minutes(1)
    world.reboot()
    async with world.running(domain()):
        await minutes(10)
        assert "has accepted an update" in world.status().message
        await minutes(15)
    reasons = [event.reason for event in world.hooks[1:]]
    assert reasons == ["DnsMismatch", "DynDnsUpdateCompleted", "DynDnsRecovered"]


async def test_a_mismatch_ends_if_dns_had_our_new_address_first(world):
    world.override = (OTHER,)
    async with world.running(domain()):
        await world.wait_for_alarm()
        world.update(domain(ipAddress=OTHER))
        await minutes(1)
    assert world.status().last_result


async def test_a_repair_with_an_unknown_result_is_repeated_only_until_the_provider_answers(world):
    world.provider.replies = [None, Code.TIMEOUT]
    async with world.running(domain()):
        await world.overwrite(OTHER)
        assert world.status().last_result
        await world.overwrite(OTHER)
    assert world.sent() == [V4] * 3


async def test_a_wrong_answer_for_less_than_15_minutes_is_no_mismatch(world):
    world.override = (OTHER,)
    async with world.running(domain()):
        await minutes(5 + 14)
        assert "cache" in world.status().lookup_problem
        world.override = None
        await minutes(HOUR)
    assert not world.alarms()


@pytest.mark.parametrize(
    "resolver",
    [{"ttl": 40_000}, {"ttl": 7000, "serves_expired": True}, {"override": ("192.168.1.2",)}, {"dead": True}],
    ids=str,
)
@pytest.mark.parametrize("days", DAYS)
async def test_a_bad_resolver_causes_no_extra_update_and_no_alarm(world, resolver, days):
    vars(world).update(resolver)
    world.home.ipv6 = V6
    async with world.running(domain(interval=HOUR, **BOTH)) as sync:
        for day in range(days):
            world.home.ipv4 = f"93.184.217.{day + 1}"
            await minutes(DAY)
            assert not sync.problems()
    assert (len(world.sent()), world.alarms()) == (days, [])
    assert 23.4 < len(world.lookups) / 2 / days < 30


@pytest.mark.parametrize("days", DAYS)
async def test_two_daemons_send_one_repair_each_despite_reboots(world, days):
    rival = Checked(home=Home(OTHER), provider=world.provider)
    async with rival.running(domain(interval=HOUR)):
        await minutes(HOUR)
        for _ in range(10):
            async with world.running(domain(interval=HOUR)):
                await minutes(days * DAY / 10)
            world.reboot()
    assert world.sent() == [OTHER, V4, OTHER, V4]
    assert "Another client" in rival.status().message


@pytest.mark.parametrize(("days", "repairs"), [(6.5, 1), (7.1, 2)])
async def test_a_week_of_right_answers_allows_another_repair(world, days, repairs):
    async with world.running(domain(interval=DAY)):
        await world.overwrite(OTHER)
        await minutes(days * DAY)
        await world.overwrite(OTHER)
    assert len(world.sent()) == 1 + repairs


async def test_a_forced_update_allows_another_repair_but_a_new_address_does_not(world):
    async with world.running(domain()) as sync:
        await world.overwrite(OTHER)
        world.home.ipv4 = THIRD
        await minutes(10)
        await world.overwrite(OTHER)
        assert world.sent() == [V4, V4, THIRD]
        sync.force(HOST)
        await world.overwrite(OTHER)
    assert world.sent() == [V4, V4, THIRD, THIRD, THIRD]


async def test_nochg_ends_repairs_until_our_address_changes(world):
    async with world.running(domain(interval=HOUR)) as sync:
        await minutes(10)
        world.override = (OTHER,)
        await minutes(3 * HOUR)
        assert "The provider says that it has our address" in world.status().message
        world.override = None
        sync.force(HOST)
        await minutes(8 * DAY)
        await world.overwrite(OTHER)
        assert world.sent() == [V4] * 3
        world.home.ipv4 = THIRD
        await minutes(HOUR)
        await world.overwrite(OTHER)
    assert world.sent()[3:] == [THIRD, THIRD]


async def test_a_record_that_never_had_our_address_is_only_reported(world):
    world.override = (OTHER,)
    async with world.running(domain()):
        await minutes(3 * HOUR)
    assert world.sent() == [V4]
    assert "other name servers" in world.status().message


async def test_a_missing_family_is_only_reported_and_stays_so_until_dns_is_right(world):
    world.home.ipv6 = V6
    async with world.running(domain(**BOTH)):
        await world.overwrite(V4)
    world.dead = True
    async with world.running(domain(**BOTH)):
        await minutes(2 * HOUR)
        assert f"no address instead of {V6}" in world.status().message
        assert "could not check" in world.status().message
        world.dead = False
        await world.overwrite(V4, V6)
    assert [event.reason for event in world.hooks] == [
        "DynDnsUpdateCompleted",
        "DnsMismatch",
        "DynDnsRecovered",
    ]


async def test_an_unconfirmed_mismatch_ends_despite_reboots_and_new_addresses(world):
    async with world.running(domain()):
        world.override = (OTHER,)
        await world.wait_for_alarm()
    world.dead = True
    phases = []
    for number in range(5):
        world.reboot()
        world.home.ipv4 = f"93.184.217.{number + 1}"
        async with world.running(domain()):
            await minutes(2 * HOUR)
            phases.append(world.status().phase)
    assert (phases[:2], phases[-1]) == (["dns-mismatch"] * 2, "in-sync")
    assert any("no lookup has confirmed it" in event.message for event in world.hooks)


async def test_a_family_that_stays_hidden_after_a_mismatch_earns_no_repair(world):
    world.home.ipv6 = V6
    async with world.running(domain(interval=DAY, **BOTH)):
        for _ in range(2):
            await world.overwrite(V4, "2a01:238:1::2")
        world.override = V4, "fd00::1"
        await minutes(8 * DAY)
        assert world.status().last_result
        world.override = None
        await minutes(3 * HOUR)
    assert (world.status().phase, len(world.sent())) == ("dns-mismatch", 2)


async def test_one_failed_lookup_after_a_long_pause_ends_no_mismatch(world):
    async with world.running(domain()):
        world.override = (OTHER,)
        await world.wait_for_alarm()
    for world.dead in [True, False] * 4:
        await minutes(DAY)
        async with world.running(domain()):
            await minutes(10)
            assert world.status().phase == "dns-mismatch"


async def test_a_repair_waits_for_the_detection_of_each_address(world):
    world.home.ipv6 = V6
    async with world.running(domain(**BOTH)):
        await minutes(15)
        world.home.ipv4 = None
        await world.overwrite(OTHER, V6)
        assert len(world.sent()) == 1
        world.home.ipv4 = V4
        await minutes(6)
    assert world.provider.records[HOST] == (V4, V6)


@pytest.mark.parametrize("obstacle", ["disk", "connection"])
async def test_a_repair_that_cannot_be_stored_or_sent_is_not_used_up(world, obstacle):
    async with world.running(domain()):
        await minutes(15)
        world.disk.broken = obstacle == "disk"
        world.provider.unreachable = Code.NETWORK if obstacle == "connection" else None
        await world.overwrite(OTHER)
        assert (world.sent(), world.status().last_result) == ([V4], False)
        world.disk.broken, world.provider.unreachable = False, None
        await minutes(6)
    assert world.sent() == [V4, V4]


async def test_a_repair_is_on_disk_while_its_request_is_under_way(world):
    async with world.running(domain()):
        await minutes(10)
        world.provider.records[HOST] = (OTHER,)
        world.provider.deaf.add(HOST)
        async with asyncio.timeout(7200):
            while len(world.sent()) < 2:
                await minutes(1)
    assert plan.parse_row(world.disk.rows[KEY], plan.Clock(0, 0, "")).dns.repair is RepairStage.SENT


async def test_a_repair_waits_for_the_end_of_a_hold(world):
    async with world.running(domain()) as sync:
        await minutes(50)
        world.provider.replies = [Code.ABUSE]
        sync.force(HOST)
        await world.overwrite(OTHER)
    assert gaps(world.times())[1] >= 3600


async def test_the_field_ends_the_lookups_and_the_mismatch(world):
    async with world.running(domain()):
        await world.overwrite()
        world.update(domain(checkDns="false"))
        world.lookups.clear()
        await minutes(3 * HOUR)
    assert (world.lookups, world.status().last_result, world.status().last_lookup) == ([], True, None)
    assert "no lookup has confirmed" in world.hooks[-1].message


async def test_single_runs_from_a_timer_repair_too(world):
    settings = config.Config()
    world.provider.clock = world.now
    parts = {"detector": world.home, "ask_dns": world.ask, "clocks": Clocks(world.now, world.now, "boot")}
    for run in range(12):
        sync = make_sync(settings, world.disk, world.provider, **parts)
        sync.update(Documents((domain(),)))
        await sync.once()
        if run == 1:
            world.provider.records[HOST] = (OTHER,)
        await minutes(10)
    assert world.sent() == [V4, V4]


class Cluster(FakeClient):
    """An API server with one Domain, which takes the controller's patches."""

    def __init__(self):
        super().__init__()
        spec = {"fqdn": HOST, "ipAddress": V4, "password": {"name": "strato"}}
        self.put(objects.DOMAINS, "home/www", spec=spec)
        self.domain = self.objects[objects.DOMAINS.path()]["home/www"]
        self.domain["metadata"] |= {"generation": 1, "resourceVersion": "1"}
        self.answers[objects.DOMAINS.path("home", "www")] = self.domain
        secret = {"metadata": {"uid": "secret"}, "data": {"password": "cGFzc3dvcmQ="}}
        self.answers["/api/v1/namespaces/home/secrets/strato"] = secret

    async def request(self, method, path, body=None, query=None):
        if method == "PATCH":
            self.domain |= body | {"metadata": self.domain["metadata"] | body["metadata"]}
        return await super().request(method, path, body, query)


async def test_the_next_leader_of_the_controller_knows_of_the_repair(world, monkeypatch):
    world.provider.clock = world.now
    monkeypatch.setattr(controller, "Clocks", lambda: Clocks(world.now, world.now))
    monkeypatch.setattr(controller, "make_provider", lambda *_, **__: world.provider)
    monkeypatch.setattr(lookup, "ask_resolver", lambda _file, *question: world.ask(*question))
    cluster, settings = Cluster(), config.Config()
    allowed = objects.Allowed(["https://provider.example/"], {})
    for expected in ("True", "InSync"), ("False", "DnsMismatch"):
        leader = controller.Controller(settings, cluster, Mock(), Mock(), allowed=allowed, namespace="")
        async with background(leader.run()):
            await minutes(10)
            await world.overwrite(OTHER)
        (ready,) = cluster.domain["status"]["conditions"]
        assert (ready["status"], ready["reason"]) == expected
    assert world.sent() == [V4, V4]


@pytest.mark.parametrize("damage", ["", 7, '[0, {"looked_up_at": NaN}]', '[0, {"repair": "other"}]'])
async def test_a_damaged_check_keeps_the_halt_and_allows_no_repair(damage):
    clock, halted = plan.Clock(0, 0, "boot"), plan.RecordState(hold=plan.UpdateHold(Code.BADAUTH, 0, None))
    row = json.loads(plan.to_row(halted, clock)) | {"told": {"dns-check": damage}}
    state = plan.from_row(json.dumps(row).encode(), clock)
    assert state == replace(halted, dns=DnsCheck(repair=RepairStage.SENT))
