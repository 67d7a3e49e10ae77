"""The latest lookups, with which the dashboard's Live begins."""

from helpers.commands.admin_world import World, rows
from helpers.router.home import document, native

from dnsproxy.admin.latest_lookups import MOST, latest_lookups
from dnsproxy.rules.endpoints import HOST_KEY
from dnsproxy.wire.names import from_text

ADDRESS = "93.184.216.34"
LAN = document("Endpoint", "lan", addresses=["10.1.0.0/24"])


def ask(world, name, source):
    world.now += 1
    world.ask(name, source, peer=(source, 40_000))


def listed(world, *keys):
    return [tuple(row[key] for key in keys) for row in rows(latest_lookups(world.state))]


def test_each_machine_has_the_last_try_of_each_name():
    world = World(LAN + native("lan", "*.a.test"))
    ask(world, "www.a.test", "10.1.0.5")
    world.learn("default/lan", "www.a.test", ADDRESS)
    ask(world, "denied.test", "10.1.0.6")
    ask(world, "new.a.test", "10.1.0.6")
    ask(world, "www.a.test", "10.1.0.6")
    ask(world, "denied.test", "10.1.0.6")
    assert listed(world, "client", "name", "verdict", "ips") == [
        ("10.1.0.6", "denied.test.", "denied", []),
        ("10.1.0.6", "www.a.test.", "passed", [ADDRESS]),
        ("10.1.0.6", "new.a.test.", "passed", []),
        ("10.1.0.5", "www.a.test.", "passed", [ADDRESS]),
    ]


def test_a_name_that_is_allowed_after_its_refusal_has_the_verdict_of_its_last_try():
    world = World(LAN + native("lan", "*.a.test"))
    ask(world, "late.test", "10.1.0.5")
    world.swap(LAN + native("lan", "late.test"))
    assert listed(world, "verdict") == [("denied",)]
    ask(world, "late.test", "10.1.0.5")
    assert listed(world, "verdict") == [("passed",)]


def test_what_only_an_audit_lets_pass_is_marked():
    selector = {"matchLabels": {"app": "lan"}}
    world = World(
        LAN + document("EgressPolicy", "lan", endpointSelector=selector, mode="audit", allow=["a.test"])
    )
    ask(world, "a.test", "10.1.0.5")
    ask(world, "b.test", "10.1.0.5")
    assert listed(world, "name", "verdict") == [("b.test.", "audited"), ("a.test.", "passed")]


def test_an_audited_alias_of_a_denied_name_is_denied():
    selector = {"matchLabels": {"app": "lan"}}
    audit = document("EgressPolicy", "lan", endpointSelector=selector, mode="audit", allow=[])
    world = World(LAN + audit + document("EgressPolicy", "ads", endpointSelector=selector, deny=["ads.test"]))
    view, alias = world.plan.places["default/lan"].view, from_text("shop.test")
    world.state.exchange.denied_targets.judge(view, alias, view.verdict(alias), [from_text("ads.test")], 0.0)
    ask(world, "shop.test", "10.1.0.5")
    assert listed(world, "name", "verdict") == [("shop.test.", "denied")]


def test_only_the_latest_of_many_are_listed():
    world = World(LAN + native("lan", "*.a.test"))
    asked = [f"n{number}.{'ab'[number % 2]}.test." for number in range(3 * MOST)]
    for number, name in enumerate(asked):
        ask(world, name, f"10.1.0.{number % 70 + 1}")
    assert [name for (name,) in listed(world, "name")] == asked[::-1][:MOST]


def test_the_host_has_its_own_lookups_and_not_those_that_the_daemon_makes_in_advance():
    world = World("clients: [host]\nallow: ['*.a.test', asked.test, unasked.test]\n")
    ask(world, "denied.test", "127.0.0.1")
    ask(world, "asked.test", "127.0.0.1")
    for name in "asked.test", "unasked.test", "www.a.test":
        world.now += 1
        world.learn(HOST_KEY, name, ADDRESS)
    assert listed(world, "endpoint-id", "client", "name", "verdict") == [
        (HOST_KEY, None, "www.a.test.", "passed"),
        (HOST_KEY, None, "asked.test.", "passed"),
        (HOST_KEY, None, "denied.test.", "denied"),
    ]
