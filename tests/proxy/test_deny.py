"""What becomes of a query for a name under `deny`, and of an answer that leads there."""

from __future__ import annotations

import dns.message
import dns.rcode
import pytest
from helpers.engine.exchange_world import CI, World

from dnsproxy.cache.answers import Answers
from dnsproxy.proxy.events import RequestEvent
from dnsproxy.wire.names import from_text

ENDPOINT = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [192.0.2.10]}
"""
WIDE = 'allow: ["**.example.com"]'
TELEMETRY = "deny: [telemetry.example.com]"
DIRECT = [("telemetry.example.com.", 60, "IN", "A", "93.184.216.34")]
CLOAKED = [("www.example.com.", 60, "IN", "CNAME", "telemetry.example.com."), *DIRECT]


def documents(*specs):
    head = "---\napiVersion: dnsproxy/v1\nkind: EgressPolicy\n"
    return ENDPOINT + "".join(
        f"{head}metadata: {{name: p{number}}}\nspec: {{endpointSelector: {{}}, {spec}}}\n"
        for number, spec in enumerate(specs)
    )


def world_with(*specs):
    return World(documents=documents(*specs), answers=Answers(100))


def resolve(world, name, records=(), qtype="A", now=100.0, **options):
    """Ask as a socket does, with the ready replies first. Return the response code."""
    wire = dns.message.make_query(name, qtype, **options).to_wire()
    replies, _, _ = world.exchange.ready([(wire, CI, "peer")], now)
    if replies:
        return dns.rcode.to_text(dns.message.from_wire(replies[0]).rcode())
    sent = len(world.log)
    world.act(world.exchange.query(wire, CI, world.client, "peer", now, stream=False))
    if len(world.log) > sent:
        world.answer(records, server=world.servers.index(world.log[-1][0].server), now=now)
    world.acknowledge()
    return dns.rcode.to_text(world.replies()[-1].rcode())


@pytest.mark.parametrize("specs", [(f"{WIDE}, {TELEMETRY}",), (WIDE, TELEMETRY), (TELEMETRY,)])
@pytest.mark.parametrize("qtype", ["A", "TXT", "SOA", "DS"])
def test_a_denied_name_never_leaves(specs, qtype):
    world = world_with(*specs)
    assert resolve(world, "Telemetry.example.com", qtype=qtype) == "NXDOMAIN"
    assert not world.log
    assert world.events[0].verdict.rule.path == "spec.deny[0]"
    assert resolve(world, "www.example.com") == "NOERROR"


def test_a_star_in_deny_matches_odd_bytes():
    world = world_with('allow: ["*"], deny: ["**.tracker.example"]')
    assert resolve(world, r"a\032b!.c.tracker.example") == "NXDOMAIN"
    assert resolve(world, r"a\032b!.c.other.example") == "NOERROR"


def test_a_new_entry_closes_the_addresses_and_ends_the_ready_replies():
    world = world_with(WIDE)
    assert [resolve(world, "telemetry.example.com", DIRECT) for _ in range(3)] == ["NOERROR"] * 3
    assert world.wanted()
    world.swap(documents(WIDE, TELEMETRY))
    assert not world.wanted()
    assert resolve(world, "telemetry.example.com") == "NXDOMAIN"


def test_a_shared_address_stays_open_for_the_allowed_name():
    world = world_with(WIDE)
    resolve(world, "telemetry.example.com", DIRECT)
    resolve(world, "www.example.com", [("www.example.com.", *DIRECT[0][1:])])
    world.swap(documents(WIDE, TELEMETRY))
    assert [list(content.values()) for content in world.wanted().values()] == [["www.example.com."]]


def test_an_alias_of_a_denied_name_is_refused_also_from_the_cache():
    world = world_with(WIDE, TELEMETRY)
    assert [resolve(world, "www.example.com", CLOAKED) for _ in range(4)] == ["NXDOMAIN"] * 4
    assert len(world.log) == 1
    assert not world.wanted()
    assert world.exchange.counts["denied"] == 4
    denials = [
        event for event in world.events if isinstance(event, RequestEvent) and event.outcome == "denied"
    ]
    assert {event.verdict.reason for event in denials} == {
        "it is an alias of telemetry.example.com, which a deny entry matches"
    }


def test_an_alias_loses_its_lease_with_its_next_query():
    world = world_with(WIDE)
    assert [resolve(world, "www.example.com", CLOAKED) for _ in range(3)] == ["NOERROR"] * 3
    world.swap(documents(WIDE, TELEMETRY))
    assert resolve(world, "www.example.com", now=101.0) == "NXDOMAIN"
    world.collect(now=102.0)
    assert not world.wanted()


def test_an_alias_is_known_as_denied_until_the_entry_or_the_cname_goes():
    def is_denied():
        return world.exchange.denied_targets.verdict(world.view(), from_text("www.example.com")).by_deny

    world = world_with(WIDE, TELEMETRY)
    resolve(world, "www.example.com", CLOAKED)
    assert is_denied()
    world.swap(documents(WIDE, "deny: [other.example]"))
    assert not is_denied()
    world.swap(documents(WIDE, TELEMETRY))
    assert resolve(world, "www.example.com", [("www.example.com.", *DIRECT[0][1:])], now=500.0) == "NOERROR"
    assert not is_denied()


def test_in_an_audit_an_alias_is_recorded_as_refused_until_its_cname_goes():
    def record():
        return [(entry.audited, entry.times) for entry in world.exchange.seen.names("default/ci")]

    world = world_with("mode: audit, allow: []", TELEMETRY)
    assert [resolve(world, "www.example.com", CLOAKED) for _ in range(3)] == ["NXDOMAIN"] * 3
    assert record() == [(False, 3)]
    assert resolve(world, "www.example.com", [("www.example.com.", *DIRECT[0][1:])], now=500.0) == "NOERROR"
    assert record() == [(True, 4)]


@pytest.mark.parametrize("mode", ["enforce", "audit"])
def test_an_alias_is_still_known_as_denied_after_a_restart(mode):
    specs, rows = ("mode: audit, allow: []", f"mode: {mode}, {TELEMETRY}"), {}
    world, restarted = world_with(*specs), world_with(*specs)
    resolve(world, "www.example.com", CLOAKED)
    list(world.exchange.seen.take(rows, 100.0, 0.0, whole=True))
    restarted.exchange.seen.restore({key: row for key, row in rows.items() if row}, 0.0, 200.0)
    verdict = restarted.exchange.denied_targets.verdict(restarted.view(), from_text("www.example.com"))
    assert (verdict.denied_target, verdict.audited) == (from_text("telemetry.example.com"), mode == "audit")


def test_the_target_of_an_allowed_cname_is_no_exception():
    following = "allow: [{name: www.example.com, cnames: true}]"
    world = world_with(following)
    resolve(world, "www.example.com", CLOAKED)
    assert resolve(world, "telemetry.example.com", DIRECT) == "NOERROR"
    world.swap(documents(following, TELEMETRY))
    assert resolve(world, "telemetry.example.com") == "NXDOMAIN"


@pytest.mark.parametrize(
    ("name", "records"), [("telemetry.example.com", DIRECT), ("www.example.com", CLOAKED)]
)
def test_an_answer_under_way_is_judged_by_a_new_entry(name, records):
    world = world_with(WIDE)
    world.ask(name)
    world.swap(documents(WIDE, TELEMETRY))
    world.answer(records)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NXDOMAIN]
    assert not world.wanted()


@pytest.mark.parametrize(
    ("name", "records"), [("telemetry.example.com", DIRECT), ("www.example.com", CLOAKED)]
)
def test_an_entry_in_audit_mode_records_and_takes_nothing_away(name, records):
    world = world_with(WIDE, f"mode: audit, {TELEMETRY}")
    assert [resolve(world, name, records) for _ in range(3)] == ["NOERROR"] * 3
    assert world.wanted()
    assert (world.exchange.counts["audited"], world.exchange.counts["denied"]) == (3, 0)
    assert resolve(world, "other.example") == "NXDOMAIN"


def test_an_enforced_entry_holds_beside_a_policy_in_audit_mode():
    world = world_with("mode: audit, allow: []", TELEMETRY)
    assert resolve(world, "telemetry.example.com") == "NXDOMAIN"
    assert resolve(world, "other.example") == "NOERROR"
    assert world.exchange.counts["audited"] == 1


@pytest.mark.parametrize(
    ("deny", "code"), [("[example.com]", "NOERROR"), ('[example.com, "**.example.com"]', "NXDOMAIN")]
)
def test_keys_above_an_allowed_name_pass_unless_the_whole_zone_is_denied(deny, code):
    world = world_with(f"allow: [www.example.com], deny: {deny}")
    assert resolve(world, "example.com", qtype="DNSKEY") == code
    assert resolve(world, "example.com") == "NXDOMAIN"


@pytest.mark.parametrize("qtype", ["AAAA", "HTTPS", "TXT"])
def test_an_alias_of_a_denied_name_is_refused_for_every_type(qtype):
    world = world_with(WIDE, TELEMETRY)
    assert resolve(world, "www.example.com", CLOAKED[:1], qtype) == "NXDOMAIN"
