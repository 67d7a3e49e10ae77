"""For each kind of endpoint, our own lookups reach the server that the client's did, and no other."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest
from helpers.engine.exchange_world import CI
from helpers.engine.resolver_world import DAY, DOCUMENTS, FIRST, HOUR, SECOND, THIRD, Idle, restarted
from helpers.pods.fake_cluster import background

from dnsproxy.explain.why.asking import ask_as
from dnsproxy.proxy.own_lookups.first_answers import FirstAnswers
from dnsproxy.proxy.own_lookups.warmup import WarmUp, exact_names
from dnsproxy.proxy.upstream.servers import Routes, Server
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.state.journal import Batch, Journal, Stored
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as packed

pytestmark = pytest.mark.virtual

UPSTREAM, OFFICE, CLUSTER, RESOLVED = "198.51.100.1", "198.51.100.99", "10.96.0.10", "127.0.0.53"
PUBLIC, INTERNAL = "www.example.com", "wiki.corp.example"
NAMES = f"  allow: [{PUBLIC}:443, {INTERNAL}:443]"
WITH_SERVER = NAMES.replace("]", f", '{OFFICE}:53']")
LISTED = DnsSettings(servers=frozenset({packed(OFFICE)}))
BOTH_LISTED = DnsSettings(servers=frozenset({packed(UPSTREAM), packed(OFFICE)}))
NEW_UPSTREAM = "203.0.113.1"
BESIDE_RESOLVED = replace(
    LISTED, host_servers=frozenset({packed(UPSTREAM)}), upstream_mark=1, judges_host=True
)
MAC = bytes.fromhex("020000000001")

# The options of the world, and the server that gets the client's ordinary queries.
KINDS = {
    "device": ({}, UPSTREAM),
    "only macs": ({"fields": {"prefixes": (), "macs": (MAC,)}}, UPSTREAM),
    "strict": ({"dns": replace(LISTED, limits=QueryLimits(strict=True))}, UPSTREAM),
    "audited": (
        {"spec": "  mode: audit\n" + NAMES, "dns": LISTED},
        UPSTREAM,
    ),
    "server in the policy": ({"spec": WITH_SERVER, "dns": DnsSettings()}, UPSTREAM),
    "unit": ({"fields": {"units": ("web.service",)}, "dns": BESIDE_RESOLVED}, RESOLVED),
    "container": ({"fields": {"managed": True, "source": "docker"}}, CLUSTER),
    "pod": ({"fields": {"managed": True, "source": "kubernetes"}}, CLUSTER),
}


class TwoServers(Idle):
    """One endpoint, with the changed `fields`, that asks for one of its two names at the office."""

    def __init__(self, spec=NAMES, *, dns=LISTED, fields=None, **options):
        self._fields = fields or {}
        super().__init__(spec, dns=dns, **options)
        self.zone[INTERNAL] = f"A {SECOND}"

    def rules(self, documents):
        force = super().rules(documents)
        endpoint = replace(force.endpoints.named("ci"), **self._fields)
        table = EndpointTable([endpoint], force.endpoints.host, neighbours={CI: MAC})
        return replace(force, endpoints=table, dns_servers=frozenset({packed(CLUSTER)}))

    def resolve_both(self):
        self.look_up(PUBLIC, server=packed(CLUSTER) if self.endpoint().managed else b"")
        self.look_up(INTERNAL, server=packed(OFFICE))
        return self.take_asked()

    def take_asked(self):
        asked = {
            (query.question[0].name.to_text().lower()[:-1], channel.server.address)
            for channel, query in self.log
        }
        self.log.clear()
        return asked

    async def serve_during(self, work):
        served = 0
        async with background(work):
            for _ in range(50):
                await asyncio.sleep(0.05)
                for sent in self.log[served:]:
                    self.serve(*sent)
                    served += 1
                self.acknowledge()


async def renewal(world):
    world.wait(6 * HOUR)


async def warm_up(world):
    await world.serve_during(
        WarmUp(world.exchange, lambda: exact_names(world.force), HOUR, clock=world.clock).run()
    )


async def first_answers(world):
    lookups = [(world.endpoint(), names.from_text(name)) for name in (PUBLIC, INTERNAL)]
    await world.serve_during(FirstAnswers(world.exchange, world.plan, world.clock).look_up(lookups, 3))


async def why(world):
    state = SimpleNamespace(
        rulebook=SimpleNamespace(pod_network=None),
        exchange=world.exchange,
        plan=world.plan,
        clock=world.clock,
        probed={},
    )

    async def ask_both():
        for name in (PUBLIC, INTERNAL):
            await ask_as(state, world.endpoint(), CI, names.from_text(name))

    await world.serve_during(ask_both())


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("sender", [renewal, warm_up, first_answers, why])
@pytest.mark.parametrize("kind", KINDS)
async def test_each_name_is_asked_where_the_client_asked(kind, sender, restart):
    options, usual = KINDS[kind]
    world, expected = TwoServers(**options), {(PUBLIC, usual), (INTERNAL, OFFICE)}
    assert world.resolve_both() == expected
    if restart:
        world = restarted(world, **options)
    world.now += 120  # The cached answers end.
    await sender(world)
    if (kind, sender) == ("server in the policy", first_answers):
        expected.remove((INTERNAL, OFFICE))  # The next policy may not trust that server.
    assert world.take_asked() == expected
    assert world.ports(FIRST) == world.ports(SECOND) == {443}


@pytest.mark.parametrize("sender", [renewal, warm_up, first_answers, why])
async def test_nobody_hears_of_a_name_after_the_policy_stops_naming_its_server(sender):
    world = TwoServers(WITH_SERVER, dns=DnsSettings())
    world.resolve_both()
    world.swap(DOCUMENTS + NAMES)
    await sender(world)
    world.wait(6 * DAY, step=HOUR)
    assert world.ports(SECOND) == {443}
    world.wait(DAY + 6 * HOUR)
    assert (world.take_asked(), world.ports(SECOND)) == ({(PUBLIC, UPSTREAM)}, set())


def moved_to_another_network(before, **options):
    """Return a daemon with the same state, whose only server is NEW_UPSTREAM."""
    world = restarted(restarted(before, **options), dns=DnsSettings(), **options)
    server = Server(NEW_UPSTREAM)
    server.udp.append(world.channel(server, stream=False))
    world.flights.set_routes(Routes([server], {}))
    return world


@pytest.mark.parametrize("sender", [renewal, warm_up, first_answers, why])
async def test_only_the_names_of_a_default_server_follow_to_the_next_one(sender):
    before = TwoServers(dns=BOTH_LISTED)
    before.look_up(PUBLIC, server=packed(UPSTREAM))
    before.look_up(INTERNAL, server=packed(OFFICE))
    world = moved_to_another_network(before)
    await sender(world)
    assert world.take_asked() == {(PUBLIC, NEW_UPSTREAM)}
    world.wait(2 * DAY)
    assert world.ports(FIRST) == world.ports(SECOND) == {443}
    world.zone = {}
    world.wait(DAY)  # By now, the name is renewed only once a day.
    assert (world.ports(FIRST), world.ports(SECOND)) == (set(), {443})


async def test_a_name_stays_with_a_default_server_that_can_still_be_asked():
    world = TwoServers(dns=BOTH_LISTED)
    world.look_up(PUBLIC, server=packed(UPSTREAM))
    known = world.exchange.servers_of("default/ci")
    servers = world.exchange.clients.servers_for(world.endpoint(), names.from_text(PUBLIC), known)
    assert servers == (packed(UPSTREAM),)


async def test_a_name_with_a_private_address_does_not_follow_to_the_next_network():
    spec = f"  allow: [{{name: {INTERNAL}, ports: [443], cidrs: [10.0.0.0/8]}}]"
    before = TwoServers(spec, dns=BOTH_LISTED)
    before.zone[INTERNAL] = "A 10.0.0.7"
    before.look_up(INTERNAL, server=packed(UPSTREAM))
    world = moved_to_another_network(before, spec=spec)
    world.wait(2 * DAY)
    assert (world.take_asked(), world.ports("10.0.0.7")) == (set(), {443})


@pytest.mark.exhaustive
@pytest.mark.parametrize(("has_asked", "queries"), [(True, 400), (False, 1_200)])
async def test_enforcing_a_long_learned_policy_does_not_flood_the_server(has_asked, queries):
    spec = f"  allow: {[f'n{number}.example.com:443' for number in range(600)]}"
    world = TwoServers("  mode: audit\n" + NAMES)
    world.zone["n599.example.com"] = "A 10.0.0.7"
    if has_asked:
        world.look_up("n599.example.com")
        world.log.clear()
    enforced = world.rules(DOCUMENTS + spec)
    first = FirstAnswers(world.exchange, world.plan, world.clock)
    await world.serve_during(first.prepare(enforced.endpoints, enforced.policy))
    assert len(world.log) == queries
    assert ("n599.example.com", UPSTREAM) in world.take_asked()


async def test_warm_up_opens_the_names_of_a_machine_that_has_never_asked():
    world = TwoServers(**KINDS["only macs"][0])
    await warm_up(world)
    assert world.ports(FIRST) == world.ports(SECOND) == {443}
    assert world.exchange.clients.heard == set()


async def test_a_reload_during_warm_up_loses_no_answer():
    world = TwoServers(**KINDS["only macs"][0])

    def serve(channel, query):
        world.swap(DOCUMENTS + NAMES)
        world.answer_from_zone(channel, query)

    world.serve = serve
    await warm_up(world)
    assert world.ports(FIRST) == {443}


async def test_names_from_0_4_0_are_renewed_at_all_servers_until_they_are_asked_again():
    before = TwoServers()
    before.resolve_both()
    world = restarted(restarted(before, by_0_4_0=True))
    world.look_up(INTERNAL, server=packed(OFFICE))
    world.zone = {}
    world.wait(6 * HOUR)
    assert world.take_asked() == {(PUBLIC, UPSTREAM), (PUBLIC, OFFICE), (INTERNAL, OFFICE)}


async def test_a_name_with_two_servers_keeps_the_addresses_of_both():
    world = TwoServers()
    world.look_up(PUBLIC)
    world.zone[PUBLIC] = f"A {THIRD}"
    world.look_up(PUBLIC, server=packed(OFFICE))

    def serve(channel, query):
        world.zone[PUBLIC] = f"A {THIRD if channel.server.address == OFFICE else FIRST}"
        world.answer_from_zone(channel, query)

    world.serve = serve
    world.wait(2 * DAY)
    assert world.ports(FIRST) == world.ports(THIRD) == {443}


async def test_enforcing_keeps_the_names_that_an_audited_client_asked_at_the_upstream_itself():
    settings = DnsSettings(upstreams=frozenset({packed(UPSTREAM)}))
    world = TwoServers("  mode: audit\n" + NAMES, dns=settings)
    world.look_up(PUBLIC, server=packed(UPSTREAM))
    world.swap(DOCUMENTS + NAMES)
    world.wait(2 * DAY)
    assert world.ports(FIRST) == {443}


async def test_names_without_addresses_neither_pile_up_nor_displace_others():
    world = TwoServers()
    world.resolve_both()
    servers = world.caches.servers["default/ci"]
    for number in range(5_000):
        servers.note(names.from_text(f"n{number}.test"), packed(OFFICE), by_client=True)
    assert sum(map(len, servers.pages.values())) < 1_100
    assert servers.of(names.from_text(INTERNAL)) == (packed(OFFICE),)


async def test_servers_are_written_once_and_after_a_failure_and_go_with_their_endpoint():
    world = TwoServers()
    journal = Journal(world.caches)

    def take():
        batch = Batch()
        list(journal.take(batch, 0.0))
        return batch

    assert journal.values(Stored(memo={"renewal/default/default/gone": b'[""]'})) == {}
    assert take().memo == {"renewal/default/default/gone": None}
    world.resolve_both()
    first = take()
    assert len(first.memo) == 2
    journal.give_back(first)
    assert take().memo == first.memo
    world.resolve_both()
    assert take().memo == {}
    world.caches.drop("default/ci")
    assert take().memo == dict.fromkeys(first.memo)
