"""Verdicts between two transactions of a change."""

import asyncio
import time
from dataclasses import replace

import pytest
from helpers.patience import hold_calls, until
from helpers.router.embedded_router import (
    API,
    TENANT,
    WWW,
    allowing,
    endpoint,
    policy_text,
    statements,
    with_daemon,
)

from dnsproxy.daemon.moves import keeping_addresses
from dnsproxy.namemanager.plan import Plan
from dnsproxy.nftables.connection import Connection

pytestmark = pytest.mark.kernel

with_same_and_other_senders = pytest.mark.parametrize(
    "endpoints", [None, [endpoint("tenant", TENANT, "10.0.0.99")]], ids=["same senders", "other senders"]
)


def denying(address):
    return statements(policy_text("tenant", "denial", egressDeny=[{"toCIDR": [f"{address}/32"]}]))


def after_each_transaction(monkeypatch, probe):
    """Return the set of the results that a probe has from now on."""
    transact, results = Connection.transact, set()

    def transact_and_probe(*arguments):
        transact(*arguments)
        results.add(probe())

    monkeypatch.setattr(Connection, "transact", transact_and_probe)
    return results


def hold_chains(router, monkeypatch):
    """Return an event that is set when chains are to be written, and one that lets that go on."""
    return hold_calls(monkeypatch, router.proxy.manager.governor.firewall, "enforce")


def publish_as_reloads(router, monkeypatch, *, once=False):
    """Let clients keep their addresses as in a reload: through each change, or with `once` the next one."""
    enforce = Plan.enforce

    def enforce_as_a_reload_does(plan, force):
        if once:
            monkeypatch.setattr(Plan, "enforce", enforce)
        with keeping_addresses(router.proxy.exchange, plan, time.monotonic()):
            return enforce(plan, force)

    monkeypatch.setattr(Plan, "enforce", enforce_as_a_reload_does)


async def begin_to_publish(router, policies, endpoints=None):
    former = router.proxy.rules.force
    task = asyncio.create_task(router.publish(policies, endpoints=endpoints))
    await until(lambda: router.proxy.rules.force is not former)
    return task


async def publish_overlapping(router, monkeypatch, first, second, endpoints=None):
    """Publish the second policies, with the endpoints, while the new sets of the first ones are made."""
    reached, free = hold_calls(monkeypatch, router.proxy.manager.writer.sets, "ensure")
    first_change = await begin_to_publish(router, first)
    await reached.wait()
    second_change = await begin_to_publish(router, second, endpoints)
    free.set()
    await asyncio.gather(first_change, second_change)


@with_daemon
async def test_a_name_that_moves_to_an_existing_set_is_never_refused(router, monkeypatch):
    await router.publish(allowing("www.test", "api.test:443"))
    await router.resolve("www.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    await router.publish(allowing("www.test:443", "api.test:443"))
    assert results == {True}


@with_daemon
async def test_a_grant_that_is_extended_is_never_refused(router, monkeypatch):
    await router.publish(allowing())
    await router.proxy.rules.grants.add("default/tenant", "www.test", 443, 600, "test")
    await router.resolve("www.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    await router.proxy.rules.grants.add("default/tenant", "www.test", 443, 9000, "test")
    assert results == {True}


@with_daemon
async def test_an_endpoint_that_is_read_again_with_its_policy_is_never_refused(router, monkeypatch):
    await router.publish(allowing("www.test:443", "api.test:443"))
    await router.resolve("www.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    await router.publish(allowing(f"{WWW}:443", "api.test:443"), endpoints=[replace(router.tenant)])
    assert results == {True}


@with_daemon
async def test_a_change_that_comes_during_another_one_refuses_nothing(router, monkeypatch):
    await router.publish(allowing("www.test"))
    await router.resolve("www.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    reached, free = hold_chains(router, monkeypatch)
    first = await begin_to_publish(router, allowing("www.test", "api.test"))
    await reached.wait()
    second = await begin_to_publish(router, allowing("www.test:443"))
    free.set()
    await asyncio.gather(first, second)
    assert results == {True}


@with_daemon
async def test_a_new_name_does_not_overtake_an_earlier_denial(router, monkeypatch):
    names = allowing("www.test:443")
    denial = denying(API)
    await router.publish(names)
    results = after_each_transaction(monkeypatch, lambda: router.reaches(API))
    _, free = hold_chains(router, monkeypatch)
    first = await begin_to_publish(router, names + denial)
    second = await begin_to_publish(router, allowing("*.test:443") + denial)
    query = asyncio.create_task(router.resolve("api.test"))
    await until(lambda: router.proxy.manager.waiting.kept)
    await router.resolve("www.test", "10.0.0.6")
    free.set()
    await asyncio.gather(first, second, query)
    assert results == {False}


@with_daemon
async def test_a_set_that_is_dropped_and_needed_again_does_not_overtake_a_denial(router, monkeypatch):
    denial = denying(API)
    await router.publish(allowing("api.test:80"))
    await router.resolve("api.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(API))
    reached, free = hold_chains(router, monkeypatch)
    first = await begin_to_publish(router, allowing("api.test:80", "www.test"))
    await reached.wait()
    second = await begin_to_publish(router, allowing("www.test"))
    third = await begin_to_publish(router, allowing("api.test:443") + denial)
    free.set()
    await asyncio.gather(first, second, third)
    assert results == {False}


@pytest.mark.parametrize("is_reload", [False, True], ids=["source", "reload"])
@with_same_and_other_senders
@with_daemon
async def test_a_name_that_comes_while_its_set_is_made_does_not_overtake_a_denial(
    router, monkeypatch, is_reload, endpoints
):
    if is_reload:
        publish_as_reloads(router, monkeypatch)
    await router.publish(allowing("api.test:80"))
    await router.resolve("api.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(API))
    first, second = allowing("api.test:80", "www.test"), allowing("api.test") + denying(API)
    await publish_overlapping(router, monkeypatch, first, second, endpoints)
    assert results == {False}


@with_daemon
async def test_a_reload_does_not_overtake_a_later_denial_of_a_translated_address(router, monkeypatch):
    backend = "20.200.0.9"
    chain = f"type nat hook prerouting priority dstnat; ip daddr {API} dnat to {backend};"
    router.namespace.run("nft", f"table ip service {{ chain prerouting {{ {chain} }}; }}")
    await router.publish(allowing("api.test:80"))
    await router.resolve("api.test")
    # A reload that brings such a denial itself can open the port (docs/design/moves.md).
    publish_as_reloads(router, monkeypatch, once=True)
    results = after_each_transaction(monkeypatch, lambda: router.reaches(API))
    first, second = allowing("api.test:80", "www.test"), allowing("api.test") + denying(backend)
    await publish_overlapping(router, monkeypatch, first, second)
    assert results == {False}
    await router.publish(allowing("api.test"))
    assert router.reaches(API)


@with_daemon
async def test_a_reload_spares_no_revoked_element_for_a_denial_that_returns_later(router, monkeypatch):
    publish_as_reloads(router, monkeypatch)
    await router.publish(allowing("api.test:80", "api.test:443") + denying(API))
    await router.resolve("api.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(API))
    names = allowing("api.test:80", "www.test")
    await publish_overlapping(router, monkeypatch, names, names + denying(API))
    assert results == {False}


@pytest.mark.parametrize("ports", [":443", ""], ids=["one port", "all ports"])
@pytest.mark.parametrize("is_added", [True, False], ids=["added", "removed"])
@with_same_and_other_senders
@with_daemon
async def test_a_reload_of_a_port_together_with_its_denial_changes_no_verdict(
    router, monkeypatch, ports, is_added, endpoints
):
    publish_as_reloads(router, monkeypatch)
    narrow = allowing(f"www.test{ports}", "api.test:80")
    wide = allowing(f"www.test{ports}", "api.test:80", f"api.test{ports}") + denying(API)
    before, after = (narrow, wide) if is_added else (wide, narrow)
    await router.publish(before)
    await router.resolve("www.test")
    await router.resolve("api.test")
    results = after_each_transaction(monkeypatch, lambda: (router.reaches(WWW), router.reaches(API)))
    await router.publish(after, endpoints=endpoints)
    assert results == {(True, False)}


@with_daemon
async def test_endpoints_that_trade_names_keep_the_other_ports_of_a_denied_address(router, monkeypatch):
    async def publish(own, other):
        policies = statements(
            policy_text(own, "own", allow=["api.test"], deny=[f"{API}:25"]),
            policy_text(other, "other", allow=["www.test"]),
        )
        await router.publish(policies, endpoints=[endpoint(own, TENANT), endpoint(other, "10.0.0.99")])

    publish_as_reloads(router, monkeypatch)
    await publish("red", "green")
    await router.resolve("api.test")
    results = after_each_transaction(monkeypatch, lambda: (router.reaches(API), router.reaches(API, 25)))
    await publish("green", "red")
    assert results == {(True, False)}


@with_daemon
async def test_a_set_that_is_needed_again_while_it_is_deleted_refuses_nothing(router, monkeypatch):
    await router.publish(allowing("www.test:443"))
    await router.resolve("www.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    reached, free = hold_chains(router, monkeypatch)
    first = await begin_to_publish(router, allowing("www.test"))
    await reached.wait()
    second = await begin_to_publish(router, allowing("www.test:443"))
    free.set()
    await asyncio.gather(first, second)
    assert results == {True}


@with_daemon
async def test_a_name_that_moves_to_a_set_that_was_dropped_meanwhile_is_never_refused(router, monkeypatch):
    await router.publish(allowing("www.test"))
    await router.resolve("www.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    reached, free = hold_chains(router, monkeypatch)
    first = await begin_to_publish(router, allowing("www.test", "api.test:80"))
    await reached.wait()
    second = await begin_to_publish(router, allowing("www.test"))
    third = await begin_to_publish(router, allowing("www.test:443"))
    free.set()
    await asyncio.gather(first, second, third)
    assert results == {True}


@with_daemon
async def test_a_connection_that_both_policies_allow_is_never_refused(router, monkeypatch):
    await router.publish(allowing("www.test"))
    await router.resolve("www.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    for entry in ("www.test:443", "*.test:443", f"{WWW}:443", "www.test"):
        await router.publish(allowing(entry))
    assert results == {True}


@with_daemon
async def test_a_namesake_at_another_address_inherits_no_element(router, monkeypatch):
    await router.publish(allowing("www.test:443"))
    await router.resolve("www.test")
    await router.publish(allowing("www.test:443"), endpoints=[endpoint("tenant", "10.0.0.99")])
    results = after_each_transaction(monkeypatch, lambda: router.reaches(WWW))
    await router.publish(allowing("api.test:443"))
    assert results == {False}


def test_a_start_on_an_empty_ruleset_never_refuses_a_learned_address(router, monkeypatch):
    async def learn(router):
        await router.publish(allowing("www.test:443"))
        assert await router.resolve("www.test") == WWW

    router.run(learn)
    router.namespace.run("nft", "flush ruleset")
    results = after_each_transaction(monkeypatch, lambda: (router.reaches(WWW), router.reaches(API)))
    router.run(lambda router: router.assert_bystander_is_served())
    assert results == {(True, True), (True, False)}


@with_daemon
async def test_a_name_and_its_denial_that_come_and_go_together_open_nothing(router, monkeypatch):
    denial = denying(API)
    await router.publish(allowing("*.test:443") + denial)
    await router.resolve("api.test")
    results = after_each_transaction(monkeypatch, lambda: router.reaches(API))
    await router.publish(allowing("www.test:443"))
    await router.publish(allowing("*.test:443") + denial)
    assert results == {False}
