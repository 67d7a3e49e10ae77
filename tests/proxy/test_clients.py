"""Which endpoint and which server a client has, and what is left of an endpoint after its removal."""

import pytest
from helpers.engine.exchange_world import CI, DOCUMENTS, STRANGER, STRICT, WWW, World
from helpers.router.home import document, native, outcome

from dnsproxy.cache.answers import Answers
from dnsproxy.rules.endpoints import EndpointTable, ManagedInterface
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as packed

KEY, NAME, DENIED, PUBLIC = "default/ci", "www.example.com", "denied.example.net", "93.184.216.34"
WIRE_NAME = names.from_text(NAME)
RED, BLUE, RED6 = packed("203.0.113.1"), packed("203.0.113.2"), packed("2001:db8::53")
LOOPBACK, RESOLVED = packed("127.0.0.1"), packed("127.0.0.53")
ENDPOINT = document("Endpoint", "ci", addresses=["192.0.2.10", "2001:db8::10"])
NETWORK = document("Endpoint", "ci", addresses=["192.0.2.0/24"]) + native("ci", f"{NAME}:443")
ALIAS = [("alias.example.com.", 60, "IN", "CNAME", "edge.example.net.")]
EDGE = [("edge.example.net.", 60, "IN", "A", PUBLIC)]


def world_with(documents=DOCUMENTS, *, options=None, **dns_settings):
    world = World(1, documents, answers=Answers(100), **options or {})
    world.configure(dns=DnsSettings(**dns_settings))
    return world


def last_outcome(world):
    return outcome(world.replies()[-1])


# -- unknown senders --------------------------------------------------------------------------------------


def listed_strangers(world):
    """Return all strangers, the last one first. `append` matches none, so the search goes on."""
    strangers = []
    world.exchange.clients.last_stranger(strangers.append, since=0)
    return strangers


def test_an_unknown_sender_is_refused_counted_logged_and_listed():
    world = World()
    world.ask(NAME, source=STRANGER)
    world.ask(NAME)
    assert last_outcome(world) == "REFUSED"
    assert world.counted() == {"queries": 2, "strangers": 1, "forwarded": 1}
    assert (world.events[0].client, world.events[0].outcome) == (STRANGER, "denied")
    assert listed_strangers(world) == [(STRANGER, WIRE_NAME, 100.0, False)]
    assert [client.source for client in world.exchange.clients.of(world.endpoint())] == [CI]


def test_only_the_last_of_very_many_unknown_senders_are_listed():
    world = World()
    forged = [bytes([10, 99, *divmod(number, 256)]) for number in range(1500)]
    for source in forged[0], *forged[:900], forged[0], *forged[900:]:
        world.ask(NAME, source=source)
    listed = [stranger.source for stranger in listed_strangers(world)]
    assert (len(listed), listed[0]) == (1000, forged[-1])
    assert (forged[0] in listed, forged[1] in listed) == (True, False)


@pytest.mark.parametrize("cause", ["new container", "container in a known network", "MAC address"])
def test_the_query_of_a_sender_that_may_become_known_waits_for_that(cause):
    retries, neighbours, newcomers = [], {}, {STRANGER}
    world = World(1, ask_machine=lambda _, retry: not retries.append(retry))
    if cause == "MAC address":
        world.change_endpoint(macs=(b"\2\0\0\0\0\1",))
        table = EndpointTable(world.endpoints.endpoints, world.endpoints.host, neighbours=neighbours)
        world.configure(endpoints=table)
    else:
        if cause == "container in a known network":
            world.swap(NETWORK)
            world.exchange.clients.is_newcomer = newcomers.__contains__
        world.configure(interfaces=(ManagedInterface("veth*"),))

    world.ask(NAME, source=STRANGER)
    assert (world.client, world.log, world.counted()) == ([], [], {})

    neighbours[STRANGER] = b"\2\0\0\0\0\1"
    newcomers.clear()
    if cause == "new container":
        world.swap(NETWORK)
    retries.pop()(100.05)
    world.answer_last(WWW)
    assert last_outcome(world) == PUBLIC
    assert world.counted()["queries"] == 1


@pytest.mark.parametrize(("interfaces", "has_room"), [((), True), ((ManagedInterface("veth*"),), False)])
def test_an_unknown_sender_is_refused_at_once_if_it_cannot_wait(interfaces, has_room):
    world = World(ask_machine=lambda *_: has_room)
    world.configure(interfaces=interfaces)
    world.ask(NAME, source=STRANGER)
    assert last_outcome(world) == "REFUSED"


def test_an_address_that_has_moved_to_another_machine_is_looked_up_again():
    world, neighbours = world_with(servers=frozenset([RED])), {CI: b""}
    world.change_endpoint("strict", macs=(b"\2\0\0\0\0\1",))
    table = EndpointTable(world.endpoints.endpoints, world.endpoints.host, neighbours=neighbours)
    world.configure(endpoints=table)

    def denials():
        world.client.clear()
        for options in ({}, {"at": RED}, {"stream": True}):
            world.ask(DENIED, **options)
        return {outcome(reply) for reply in world.replies()}

    assert denials() == {"NXDOMAIN"}
    neighbours[CI] = b"\2\0\0\0\0\1"
    world.exchange.clients.forget(CI)
    assert not world.exchange.clients.only_server
    assert denials() == {"REFUSED"}


# -- the names of containers, and the daemon's own lookups ------------------------------------------------


def test_a_container_gets_the_names_of_its_neighbours_without_a_policy():
    world = World()
    world.configure(hosts={CI: [{names.from_text("db"): [packed("10.89.0.3")]}]})
    world.ask("db")
    world.ask("db", source=STRICT)
    world.ask(DENIED)
    assert [outcome(reply) for reply in world.replies()] == ["10.89.0.3", "REFUSED", "NXDOMAIN"]
    assert not world.log


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("source", "server", "is_daemon"),
    [
        (LOOPBACK, RESOLVED, True),
        (CI, CI, True),  # a resolver on another address of this host
        (CI, b"", False),
        (STRICT, RESOLVED, False),
    ],
)
def test_only_the_daemon_asks_outside_the_policy_and_opens_nothing(source, server, is_daemon, stream):
    world = world_with(own_resolvers=frozenset([RESOLVED, CI]))
    world.ask(DENIED, source=source, at=server, stream=stream)
    assert bool(world.log) == is_daemon
    if is_daemon:
        world.answer_last([(f"{DENIED}.", 60, "IN", "A", "127.0.0.9")])
        assert last_outcome(world) == "127.0.0.9"
        assert not world.wanted()


def test_the_daemon_asks_systemd_resolved_only_for_what_the_host_may_ask_on_that_transport():
    over_udp = {"ports": [{"port": "53", "protocol": "UDP"}], "rules": {"dns": [{"matchName": NAME}]}}
    rule = {"toEntities": ["all"], "toPorts": [over_udp]}
    policy = document("CiliumNetworkPolicy", "host", endpointSelector={}, egress=[rule])
    documents = document("Endpoint", "host") + policy
    world = world_with(documents, own_resolvers=frozenset([RESOLVED]), upstream_mark=53)
    world.ask(NAME, source=LOOPBACK, at=RESOLVED)
    world.ask(NAME, source=LOOPBACK, at=RESOLVED, stream=True)
    assert [channel.server.address for channel, _ in world.log] == ["127.0.0.53", "198.51.100.1"]


# -- servers ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("documents", "settings", "is_certain"),
    [
        (DOCUMENTS, {"servers": {RED}}, True),
        (DOCUMENTS, {"servers": {RED, RED6}}, True),
        (DOCUMENTS, {"servers": {RED, BLUE}}, False),
        (DOCUMENTS, {"servers": {RED}, "any_server": True}, False),
        (DOCUMENTS, {"servers": {RED}, "own_resolvers": {CI}}, False),
        (ENDPOINT, {"servers": {RED}, "intercept_all": False}, False),
    ],
)
def test_the_server_of_a_query_is_assumed_only_if_the_client_can_have_no_other(
    documents, settings, is_certain
):
    frozen = {key: frozenset(value) if isinstance(value, set) else value for key, value in settings.items()}
    world = world_with(documents, **frozen)
    world.ask(NAME, at=RED)
    assert world.exchange.clients.only_server == ({CI: CI + RED} if is_certain else {})
    world.configure(dns=DnsSettings())
    assert not world.exchange.clients.only_server


@pytest.mark.parametrize(
    ("fields", "asked", "usual", "for_own_lookups"),
    [
        ({}, [], "", ""),
        ({}, ["203.0.113.1"], "203.0.113.1", "203.0.113.1"),
        ({}, ["", "203.0.113.1"], "203.0.113.1", ""),
        ({}, ["203.0.113.1", ""], "", ""),
        ({}, ["203.0.113.9"], "203.0.113.9", ""),
        ({}, ["203.0.113.1", "203.0.113.9"], "203.0.113.1", "203.0.113.1"),
        ({"managed": True}, [], "10.96.0.10", "10.96.0.10"),
        ({"managed": True}, [""], "", ""),
        ({"managed": True}, ["10.96.0.11", ""], "10.96.0.11", "10.96.0.11"),
        ({"managed": True}, ["203.0.113.9"], "203.0.113.9", "10.96.0.10"),
    ],
)
def test_the_usual_server_of_an_endpoint_follows_from_those_that_it_has_asked(
    fields, asked, usual, for_own_lookups
):
    def address(text):
        return packed(text) if text else b""

    # The operator has listed 203.0.113.1, and only the policy opens 203.0.113.9.
    world = world_with(ENDPOINT + native("ci", f"{NAME}:443", "203.0.113.9:53"), servers=frozenset([RED]))
    world.configure(dns_servers=frozenset(map(packed, ["10.96.0.11", "10.96.0.10"])))
    world.change_endpoint(**fields)
    for server in asked:
        world.ask(NAME, at=address(server))
    assert world.exchange.clients.usual_destination(world.endpoint()).server == address(usual)
    assert world.exchange.clients.usual_server(world.endpoint()) == address(for_own_lookups)


@pytest.mark.parametrize("stream", [False, True])
def test_a_server_that_is_allowed_by_name_gets_queries_once_that_name_leads_to_it(stream):
    port = "53/TCP" if stream else "53/UDP"
    world = world_with(ENDPOINT + native("ci", NAME, f"ns.example.net:{port}"))

    def server_for(name):
        world.ask(name, at=packed(PUBLIC), stream=stream)
        world.answer_last([])
        return world.log[-1][0].server.address

    assert server_for(NAME) == "198.51.100.1"
    world.ask("ns.example.net")
    world.answer_last([("ns.example.net.", 60, "IN", "A", PUBLIC)])
    assert server_for(NAME) == PUBLIC


def test_the_table_of_clients_starts_again_when_it_is_full():
    world = world_with(NETWORK, options={"clients": 3})
    sizes = []
    for number in range(1, 6):
        world.ask(DENIED, source=packed(f"192.0.2.{number}"))
        sizes.append(len(world.exchange.clients.of(world.endpoint())))
    assert sizes == [1, 2, 3, 1, 2]
