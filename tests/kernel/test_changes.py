"""A change concerns the endpoints that it touches."""

import asyncio
import json
import random
from contextlib import closing

import pytest
from helpers.patience import hold_calls, until
from helpers.router.embedded_router import API, TENANT, WWW, allowing, endpoint, with_daemon

from dnsproxy.daemon.handover import Handover
from dnsproxy.errors import SetError
from dnsproxy.firewall.maps import is_fixed, shape
from dnsproxy.namemanager.courier import Courier
from dnsproxy.namemanager.elements import endpoint_set

pytestmark = pytest.mark.kernel


def seconds_left(router):
    (grants,) = (listed for listed in router.listed("set") if "grant" in listed["name"] and "elem" in listed)
    return max(element["elem"]["timeout"] for element in grants["elem"])


def test_grants_share_a_set_in_which_an_address_has_the_latest_end(router):
    async def grant_twice(router):
        await router.publish(allowing())
        await router.proxy.rules.grants.add("default/tenant", "www.test", 443, 9000, "test")
        rules = router.listed("rule")
        await router.proxy.rules.grants.add("default/tenant", "alias.test", 443, 600, "test")
        assert router.listed("rule") == rules
        assert [await router.resolve(name) for name in ("www.test", "alias.test")] == [WWW, WWW]
        await router.proxy.manager.resync()
        assert router.proxy.manager.drift == 0
        assert 8000 < seconds_left(router) <= 9000

    async def revoke_after_a_restart(router):
        longer, shorter = grants = router.proxy.rules.grants
        await grants.revoke(longer, "test")
        assert router.reaches(WWW)
        assert 0 < seconds_left(router) <= 600
        await grants.revoke(shorter, "test")
        assert not router.reaches(WWW)

    router.run(grant_twice)
    router.run(revoke_after_a_restart)


@with_daemon
async def test_changes_take_effect_while_another_instance_prepares_to_take_over(router):
    await router.publish(allowing("www.test:443", "api.test:443"))
    assert [await router.resolve(name) for name in ("www.test", "api.test")] == [WWW, API]
    with closing(await asyncio.to_thread(Handover, router.directory / "state")) as successor:
        for handed in await asyncio.to_thread(successor.prepare):
            handed.close()
        await router.publish(allowing("www.test:443"))
        assert (router.reaches(WWW), router.reaches(API)) == (True, False)
        await router.publish(
            allowing("api.test:443", who="newcomer"), endpoints=[endpoint("newcomer", TENANT)]
        )
        assert await router.resolve("api.test") == API
        assert (router.reaches(WWW), router.reaches(API)) == (False, True)


@with_daemon
async def test_a_change_waits_while_another_instance_has_the_chains_and_follows_if_that_ends(router):
    await router.publish(allowing(WWW))
    with closing(await asyncio.to_thread(Handover, router.directory / "state")) as successor:
        for handed in await asyncio.to_thread(successor.prepare):
            handed.close()
        await asyncio.to_thread(successor.take)
        change = asyncio.create_task(router.publish(allowing(API)))
        done, _ = await asyncio.wait([change], timeout=0.3)
        assert not done
        assert router.reaches(WWW)
    await change
    assert (router.reaches(WWW), router.reaches(API)) == (False, True)


@with_daemon
async def test_a_successor_reads_no_list_of_networks_while_queries_wait(router, monkeypatch):
    await router.publish(allowing(WWW))
    firewall, lister = router.proxy.manager.governor.firewall, router.proxy.manager.writer.sets.lister
    (networks,) = (listed["name"] for listed in router.listed("set") if is_fixed(listed["name"]))
    dump, reads = lister.dump, []

    def noting_reads(request):
        reads.append(networks.encode() in request.body)
        return dump(request)

    monkeypatch.setattr(lister, "dump", noting_reads)
    await firewall.rehearse(router.proxy.rules.force)
    assert any(reads)
    reads.clear()
    await firewall.enforce(router.proxy.rules.force)
    assert set(reads) == {False}


@with_daemon
async def test_a_repair_deletes_a_set_that_a_crash_has_left_behind(router):
    stray = endpoint_set(("inet", "dnsproxy"), "default/gone", 4, ports=True)
    before = router.listed("set")
    await router.proxy.manager.writer.sets.ensure([stray])
    await router.proxy.manager.resync()
    assert router.listed("set") == before


@with_daemon
async def test_rules_that_are_replaced_before_they_are_loaded_leave_no_set_behind(router, monkeypatch):
    manager = router.proxy.manager
    await router.publish(allowing("www.test", "api.test:443"))
    with_port = router.proxy.rules.force
    await router.publish(allowing("www.test"))
    without_port = router.proxy.rules.force
    before = await table_of(router)

    def enforce_before_next_call(rules, owner, method):
        original = getattr(owner, method)

        def call(*arguments):
            monkeypatch.setattr(owner, method, original)
            manager.enforce(rules)
            return original(*arguments)

        monkeypatch.setattr(owner, method, call)

    manager.enforce(with_port)
    manager.enforce(without_port)
    # The port comes back while that change is prepared, and goes again while its chains are loaded.
    enforce_before_next_call(with_port, Courier, "judge_all")
    enforce_before_next_call(without_port, manager.governor, "enforce")
    await manager.in_force()
    assert await table_of(router) == before


@with_daemon
async def test_a_grant_that_is_revoked_while_its_sets_are_made_leaves_no_trace(router, monkeypatch):
    manager, grants = router.proxy.manager, router.proxy.rules.grants
    await router.publish(allowing("www.test:80"))
    await router.resolve("www.test")
    before = await table_of(router)
    reached, free = hold_calls(monkeypatch, manager.writer.sets, "ensure")
    granting = asyncio.create_task(grants.add("default/tenant", "www.test", 443, 600, "test"))
    await reached.wait()
    revoking = asyncio.create_task(grants.revoke(*grants, "test"))
    await until(lambda: not router.proxy.rules.force.policy.timed)
    free.set()
    await asyncio.gather(granting, revoking)
    assert await table_of(router) == before

    # The next grant has to make the sets again before it writes to them.
    original_commit, refusals = manager.writer.sets.commit, []

    async def commit(*changes):
        try:
            return await original_commit(*changes)
        except SetError as error:
            refusals.append(error)
            raise

    monkeypatch.setattr(manager.writer.sets, "commit", commit)
    await grants.add("default/tenant", "www.test", 443, 600, "test")
    assert router.reaches(WWW)
    assert refusals == []


async def table_of(router):
    """Return the rules of each chain and the keys of each set, without what depends on their history."""
    table = {chain["name"]: [] for chain in router.listed("chain")}
    for rule in router.listed("rule"):
        table[rule["chain"]].append(rule["expr"])
    for listed in router.listed("set") + router.listed("map"):
        if listed["name"].startswith("dnsproxy/") and shape(listed["name"]).dynamic:
            listed.pop("elem", None)  # packets have put them there
        keys = (entry["elem"]["val"] if "elem" in str(entry) else entry for entry in listed.get("elem", ()))
        table[listed["name"]] = sorted(map(json.dumps, keys))
    return table


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in (0, 1, 8) else pytest.mark.deep) for seed in range(40)]
)
def test_after_any_changes_the_kernel_has_what_a_fresh_start_writes(router, seed):
    rng = random.Random(seed)
    entries = ["www.test", "www.test:443", "*.test:80", "api.test:443", "20.0.0.0/8"]
    entries += [f"21.0.0.{number}:{number}" for number in range(50, 56)]
    names, policies = ["tenant", "second", "third"], {}

    async def change():
        grants, name = router.proxy.rules.grants, rng.choice(names)
        endpoints = router.published.endpoints
        match rng.choice(["policy", "policy", "addresses", "grant", "revoke", "query", "query", "repair"]):
            case "policy":
                policies[name] = allowing(*rng.sample(entries, rng.randrange(len(entries))), who=name)
            case "addresses":
                endpoints = map(
                    endpoint, rng.sample(names, rng.randint(1, 3)), [TENANT, "10.0.0.0/24", "fd00::5"]
                )
            case "grant":
                port, seconds = rng.choice([None, 22]), rng.randint(600, 900)
                return await grants.add(
                    f"default/{name}", rng.choice(["www.test", "*.test"]), port, seconds, "test"
                )
            case "revoke" if list(grants):
                return await grants.revoke(rng.choice(list(grants)), "test")
            case "query":
                return await router.resolve(rng.choice(["www.test", "alias.test", "api.test"]))
            case "repair":
                return await router.proxy.manager.resync()
        return await router.publish(sum(policies.values(), ()), endpoints=endpoints)

    async def five_changes():
        for _ in range(5):
            assert await change() != "SERVFAIL"

    async def overlapping_changes(router):
        for _ in range(4):
            await asyncio.gather(five_changes(), five_changes(), five_changes())
        assert router.proxy.manager.status()["failures"] == 0
        return await table_of(router)

    changed = router.run(overlapping_changes)
    router.namespace.run("nft", "flush ruleset")
    assert changed == router.run(table_of)
