"""The lines below the answer of `why` appear when their fact holds, and only then."""

import pytest
from helpers.commands.admin_world import CI, World
from helpers.commands.answers import evidence_lines
from helpers.router.home import document

from dnsproxy.admin.why import why
from dnsproxy.explain.why import describing
from dnsproxy.explain.why.facts import Facts, Reply
from dnsproxy.explain.why.refusals import SHOWN
from dnsproxy.explain.why.surroundings import Obstacle
from dnsproxy.linux import hosts_file
from dnsproxy.proxy.upstream.servers import FAILURES
from dnsproxy.rules.compiled import Destination
from dnsproxy.wire import addresses, names

WWW, ADDRESS, PRIVATE = "www.example.com", "93.184.216.34", "10.9.8.7"
PACKED = addresses.from_text(ADDRESS)


def world_with(**spec):
    policy = document("EgressPolicy", "ci", endpointSelector={"matchLabels": {"app": "ci"}}, **spec)
    return World(document("Endpoint", "ci", addresses=["10.1.0.5", "fd00::5"]) + policy)


async def lines(world, target, kind):
    async with world.writing():
        found = await why(world.state, target, CI)
    return [line[9:] for line in evidence_lines(found) if line.startswith(kind)]


@pytest.mark.parametrize(
    ("reply", "ending"),
    [
        (Reply("SERVFAIL", reason="signature expired"), "SERVFAIL (signature expired)"),
        (Reply(addresses=(PACKED,), cnames=(names.from_text("cdn.test"),)), f"{ADDRESS} as cdn.test"),
        (Reply(addresses=(PACKED,) * (SHOWN + 2)), f"{ADDRESS} and 2 more"),
    ],
)
def test_the_answer_has_its_code_or_addresses(reply, ending):
    assert describing.answer(reply).text.endswith(ending)


@pytest.mark.parametrize(("most_names", "kinds"), [(2, ["hosts"]), (1, ["hosts", "limit"])])
def test_a_name_of_etc_hosts_says_what_keeps_it_from_opening(monkeypatch, most_names, kinds):
    monkeypatch.setattr(hosts_file, "MOST_NAMES", most_names)
    table = hosts_file.HostsTable([(PACKED, ["nas.test", "nas"])])
    assert [line.kind for line in describing.hosts_entry(table, PACKED)] == kinds


@pytest.mark.parametrize(("failures", "count"), [(FAILURES - 1, 0), (FAILURES, 1)])
async def test_a_server_that_is_down_is_named(failures, count):
    world = World()
    world.server.failures = failures
    assert len(await lines(world, ADDRESS, "server")) == count


@pytest.mark.parametrize(
    ("certificate", "problem", "count"), [("dns.test", "expired", 1), ("dns.test", "", 0), ("", "reset", 0)]
)
def test_only_a_failed_encrypted_connection_is_a_failure_of_tls(certificate, problem, count):
    world = World()
    world.server.certificate, world.server.problem = certificate, problem
    assert len(list(describing.tls_failures(world.state, names.from_text(WWW)))) == count


@pytest.mark.parametrize(("name", "has_place"), [("ads.example.com", True), ("other.test", False)])
def test_a_denial_that_an_audit_hides_is_told_with_its_entry(name, has_place):
    world = world_with(mode="audit", allow=["*.example.com"], deny=["ads.example.com"])
    (line,) = describing.audit(world.view().verdict(names.from_text(name)))
    assert line.text.startswith("it would be denied: ")
    assert ("policies.yaml" in line.text) == has_place


@pytest.mark.parametrize(("passed", "word"), [(30, "ends"), (90, "ended")])
def test_a_lease_says_whether_it_is_over(passed, word):
    world = World()
    world.learn(CI, WWW, ADDRESS, ttl=60)
    (line,) = describing.leases(world.plan.places[CI], names.from_text(WWW), world.now + passed)
    assert line.text.startswith(f"{ADDRESS}, {word} ")


async def test_an_address_that_is_still_known_is_not_said_to_be_evicted():
    world = World()
    world.learn(CI, WWW, ADDRESS)
    world.caches.zombies[CI].evicted, world.caches.zombies[CI].evicted_at = 5, world.now
    assert await lines(world, ADDRESS, "evicted") == []


@pytest.mark.parametrize(
    ("entry", "proposed_set"),
    [(WWW, ""), ({"name": WWW, "set": "4#inet#t#video"}, 'set: ["4#inet#t#video"]')],
)
async def test_the_entry_for_a_private_address_keeps_the_sets_of_the_present_one(entry, proposed_set):
    world = world_with(mode="sets", set="4#inet#t#routed", allow=[entry])
    world.sets.kernel.update({spec: {} for spec in world.plan.shared_sets()})
    world.learn(CI, WWW, PRIVATE)
    async with world.writing():
        found = await why(world.state, PRIVATE, CI)
    assert f"its address {PRIVATE} is in no set" in found.answer
    assert proposed_set in found.advice
    assert ("set:" in found.advice) == bool(proposed_set)
    assert "routed" not in found.advice
    assert "the list" not in found.advice


async def test_an_address_of_an_ip_version_without_a_set_is_told():
    world = world_with(mode="sets", set="4#inet#t#routed", allow=[WWW])
    world.sets.kernel.update({spec: {} for spec in world.plan.shared_sets()})
    world.learn(CI, WWW, "2600:1::7")
    async with world.writing():
        found = await why(world.state, "2600:1::7", CI)
    assert "no set takes its IPv6 address 2600:1::7" in found.answer


def test_the_destination_behind_dnat_is_told():
    (line,) = describing.translation(Destination(PACKED, (6, 8443)))
    assert ADDRESS in line.text
    assert "8443" in line.text


ALLOWED = {
    "name": WWW,
    "address": ADDRESS,
    "opens": frozenset({(6, 443)}),
    "reply": Reply(addresses=(PACKED,)),
}
DENIED = {"denied": "no rule allows this name", "reply": None}
DOWN = {"down": f"{ADDRESS} port 443: Connection refused"}
OBSTACLE = Obstacle("IPv4 forwarding is off on this host", "turn it on")
OTHER_OBSTACLE = Obstacle("another chain drops it", "open it")


@pytest.mark.parametrize(
    ("facts", "obstacles", "kinds"),
    [
        ({}, [], []),
        (DOWN, [], []),
        (DOWN | DENIED, [], ["probe"]),
        ({"private": PRIVATE, "reply": Reply()}, [], ["stripped"]),
        ({"private": PRIVATE}, [], []),
        ({"reply": Reply()}, [], []),
        ({"obstacle": OBSTACLE}, [OBSTACLE], []),
        ({"obstacle": OBSTACLE}, [OBSTACLE, OTHER_OBSTACLE], ["beside"]),
        ({"obstacle": OBSTACLE} | DENIED, [OBSTACLE], ["beside"]),
    ],
)
def test_a_cause_gets_a_line_unless_the_answer_has_it(facts, obstacles, kinds):
    causes = describing.other_causes(Facts(client=CI, **ALLOWED | facts), obstacles)
    assert [line.kind for line in causes] == kinds
