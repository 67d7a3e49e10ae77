"""A mail server gets the verdicts of its block lists, and other names cannot lead to loopback addresses."""

import pytest
from helpers.engine.exchange_world import World
from helpers.router.home import document, outcome

from dnsproxy.cache.answers import Answers
from dnsproxy.proxy.records.block_lists import MOST_ZONES, zone_of
from dnsproxy.wire import names

SENDER = "4.3.2.1.bl.example.org"


def mail_server(*, strip=False, **entries):
    policy = document("EgressPolicy", "ci", endpointSelector={"matchLabels": {"app": "ci"}}, **entries)
    endpoint = document("Endpoint", "ci", addresses=["192.0.2.10"])
    return World(1, endpoint + policy, strip=strip, answers=Answers(100))


def look_up(world, address, name=SENDER):
    qtype = "AAAA" if ":" in address else "A"
    world.ask(name, qtype)
    world.answer_last([(f"{name}.", 60, "IN", qtype, address)])
    return outcome(world.replies()[-1])


@pytest.mark.parametrize("strip", [False, True])
@pytest.mark.parametrize("address", ["127.0.0.2", "127.0.1.4", "127.255.255.254"])
@pytest.mark.parametrize(
    "entries",
    [
        {"resolve": ["**.bl.example.org"]},
        {"resolve": ["*", SENDER]},
        {"allow": ["**.example.org"], "resolve": ["**.bl.example.org"]},
        {"allow": ["**.bl.example.org"], "resolve": ["**.bl.example.org"]},
    ],
)
def test_a_name_under_resolve_gets_the_verdict_and_opens_nothing(entries, address, strip):
    world = mail_server(strip=strip, **entries)
    assert look_up(world, address) == address
    world.ask(SENDER)
    assert outcome(world.replies()[-1]) == outcome(world.ready_reply(SENDER)) == address
    assert not world.wanted()
    assert not world.exchange.block_lists.removed


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "169.254.0.2", "::1", "::ffff:127.0.0.1"])
def test_resolve_lets_no_other_local_address_pass(address):
    world = mail_server(resolve=["**.bl.example.org"])
    assert look_up(world, address) == "NOERROR"
    assert not world.exchange.block_lists.removed


@pytest.mark.parametrize(
    "entries",
    [
        {"resolve": ["*"]},
        {"resolve": ["**.*"]},
        {"allow": ["**.bl.example.org"]},
        {"deny": ["ads.example.com"], "strip": True},
    ],
)
def test_other_names_lose_the_verdict_and_the_zone_is_noted(entries):
    world = mail_server(**entries)
    assert look_up(world, "127.0.0.2") == "NOERROR"
    assert list(world.exchange.block_lists.removed) == ["bl.example.org"]


def test_the_verdict_ends_with_its_entry():
    world = mail_server(resolve=["**.bl.example.org"])
    look_up(world, "127.0.0.2")
    world.ask(SENDER)
    world.enforce(mail_server(resolve=["*"]).force)
    assert world.ready_reply(SENDER) is None
    world.ask(SENDER)
    assert outcome(world.replies()[-1]) == "NOERROR"


@pytest.mark.parametrize(
    ("name", "zone"),
    [
        ("4.3.2.1.bl.example", "bl.example"),
        ("4.3.2.1.b.example.org", "b.example.org"),
        ("a.0." * 16 + "bl.example", "bl.example"),
        ("4.3.2.1.secret-key.bl.example.org", "bl.example.org"),
        ("spam.example.com.dbl.example.org", "dbl.example.org"),
    ],
)
def test_the_zone_has_neither_the_sender_nor_a_key(name, zone):
    assert zone_of(names.from_text(name)) == zone


def test_only_the_latest_zones_are_kept():
    world = mail_server(resolve=["*"])
    zones = [f"bl{number}.example.org" for number in range(MOST_ZONES + 1)]
    for zone in zones:
        look_up(world, "127.0.0.2", f"4.3.2.1.{zone}")
    assert list(world.exchange.block_lists.removed) == zones[1:]
