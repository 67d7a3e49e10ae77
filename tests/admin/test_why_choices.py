"""How `why` chooses the name, the address, the port and the endpoint that a question leaves open."""

from dataclasses import replace
from ipaddress import ip_network
from unittest.mock import AsyncMock

import pytest
from helpers.commands.admin_world import CI, HOST, POLICY, WEB, World

from dnsproxy.admin.why import why
from dnsproxy.cache.zombies import Departed
from dnsproxy.explain.why import probe
from dnsproxy.explain.why.drafting import entry_as_given
from dnsproxy.explain.why.facts import Reply
from dnsproxy.explain.why.targets import read_target
from dnsproxy.linux.hosts_file import HostsTable
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.wire import addresses, names

WWW, GIT, ONLY_RESOLVED, DENIED = "www.example.com", "git.example.net", "a.corp.example", "a.test"
ADDRESS = "93.184.216.34"
PACKED = addresses.from_text(ADDRESS)


@pytest.fixture(autouse=True)
def lookup(monkeypatch):
    """Answer the queries that `why` sends in the place of a client."""
    ask = AsyncMock(return_value=Reply("NOERROR", (PACKED,)))
    monkeypatch.setattr(probe.Client, "ask", ask)
    return ask


def world_with(*names_of_address, policy=POLICY):
    world = World(policy)
    for name in names_of_address:
        world.learn(CI, name, ADDRESS)
    return world


async def answer(world, target, client=CI):
    async with world.writing():
        return (await why(world.state, target, client)).answer


def refuse(world, client, port):
    world.exchange.seen.connection(client, (PACKED, 6, port), (), world.now, audited=False)


# -- the name of an address

TWO_PORTS = POLICY.replace('"*.example.com:443"', f'"*.example.com:443"\n  - {WWW}:80')


@pytest.mark.parametrize(("port", "name"), [(80, WWW), (22, GIT)])
async def test_the_port_of_the_question_chooses_the_name(port, name):
    assert name in await answer(world_with(WWW, GIT, policy=TWO_PORTS), f"{ADDRESS}:{port}")


@pytest.mark.parametrize(("port", "name"), [(80, WWW), (22, GIT)])
async def test_the_port_of_a_refused_attempt_chooses_the_name(port, name):
    world = world_with(WWW, GIT, policy=TWO_PORTS)
    refuse(world, CI, port)
    assert name in await answer(world, ADDRESS)


@pytest.mark.parametrize(("better", "worse"), [(WWW, ONLY_RESOLVED), (ONLY_RESOLVED, DENIED)])
async def test_of_the_names_of_an_old_address_the_most_permitted_one_counts(better, worse):
    world = World()
    world.caches.zombies[CI].departed[PACKED] = Departed(
        world.now, (names.from_text(worse), names.from_text(better)), "idle"
    )
    assert better in await answer(world, f"{ADDRESS}:8080")


async def test_a_private_address_is_explained_by_the_name_that_may_open_it():
    world, private = World(), "10.9.8.7"
    world.caches.zombies[CI].departed[addresses.from_text(private)] = Departed(
        world.now, (names.from_text(WWW), names.from_text(GIT)), "idle"
    )
    assert GIT in await answer(world, f"{private}:443")


async def test_a_name_is_judged_by_its_permitted_address_also_if_a_private_one_comes_first(lookup):
    lookup.return_value = Reply("NOERROR", (addresses.from_text("10.9.8.7"), PACKED))
    async with world_with(WWW).writing() as world:
        found = await why(world.state, f"{WWW}:443", CI)
    assert found.answer.startswith(f"{WWW} is in the sets of {CI}")


async def test_an_outdated_name_in_the_comment_of_an_element_does_not_count():
    async with world_with(WWW).writing() as world:
        for elements in world.plan.kernel.applied.values():
            elements.update(dict.fromkeys(elements, "former.example.com."))
        assert WWW in (await why(world.state, ADDRESS, CI)).answer


def world_with_hosts_file():
    world = World()
    world.parts.hosts_of = lambda _: HostsTable([(PACKED, [WWW])])
    return world


async def test_a_name_in_the_hosts_file_counts():
    assert WWW in await answer(world_with_hosts_file(), ADDRESS)


# -- the address and the port of a name


async def test_a_name_in_the_hosts_file_is_not_looked_up(lookup):
    await answer(world_with_hosts_file(), WWW)
    lookup.assert_not_called()


async def test_nothing_is_looked_up_for_a_machine_without_a_known_address(lookup):
    policy = POLICY.replace('addresses: [10.1.0.5, "fd00::5"]', 'macs: ["02:00:00:00:00:20"]')
    await answer(World(policy), WWW)
    lookup.assert_not_called()


async def test_an_entry_is_proposed_to_an_unrestricted_endpoint_without_a_lookup(lookup):
    async with World().writing() as world:
        entry = await entry_as_given(world.state, world.plan.places[HOST], read_target(f"{WWW}:22"))
    assert f"{WWW}:22/TCP" in entry.as_entry()
    lookup.assert_not_called()


async def test_an_endpoint_with_answers_from_before_a_restart_is_not_called_silent():
    assert "is in the sets" in await answer(world_with(WWW), WWW)


async def test_a_question_about_a_ping_stays_one_after_another_icmp_message_was_refused():
    world, icmp, timestamp_request = World(), 1, 13
    world.plan.governs = lambda endpoint: endpoint.key == CI
    world.exchange.seen.connection(CI, (PACKED, icmp, 0), (), world.now, audited=False)
    world.state.surroundings.icmp_type = lambda *_: timestamp_request
    async with world.writing():
        assert f"{ADDRESS}:ping" in (await why(world.state, f"{ADDRESS}:ping", CI)).advice


ONLY_ICMPV6 = """---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: ping}
spec:
  endpointSelector: {}
  egress: [{toEntities: [world], icmps: [{fields: [{type: EchoRequest, family: IPv6}]}]}]
"""


async def test_a_ping_to_an_ipv6_address_of_a_name_is_judged_as_icmpv6(lookup):
    world, address = World(POLICY + ONLY_ICMPV6), "2606:2800::1"
    world.plan.governs = lambda endpoint: endpoint.key == CI
    world.learn(CI, WWW, address)
    lookup.return_value = Reply("NOERROR", (addresses.from_text(address),))
    assert "may connect" in await answer(world, f"{WWW}:ping")


# -- the endpoint

BOTH_ALLOWED = POLICY.replace("**.example.org", WWW)


async def test_an_endpoint_that_was_refused_comes_before_one_that_has_the_address():
    world = world_with(WWW)
    refuse(world, WEB, 443)
    assert WEB in await answer(world, ADDRESS, client="")


async def test_an_endpoint_that_has_resolved_a_name_comes_before_one_that_only_may():
    world = World(BOTH_ALLOWED)
    world.learn(WEB, WWW, ADDRESS)
    assert WEB in await answer(world, WWW, client="")


@pytest.mark.parametrize(
    ("fields", "is_meant"),
    [
        ({"managed": True, "prefixes": ()}, False),
        ({"managed": True, "prefixes": (ip_network("10.1.0.7"),)}, True),
        ({"macs": (bytes.fromhex("020000000020"),), "prefixes": ()}, True),
    ],
    ids=["container without an address", "container", "machine"],
)
async def test_an_endpoint_is_meant_only_if_it_can_send(fields, is_meant):
    world = World(POLICY.replace("matchLabels: {app: ci}", "matchLabels: {app: job}"))
    job = Endpoint("default", "job", {"app": "job"}, **fields)
    world.enforce(replace(world.force, endpoints=world.endpoints.beside([job])))
    assert (job.key in await answer(world, f"{WWW}:22", client="")) == is_meant
