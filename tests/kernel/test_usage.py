"""The kernel's notes of connections to learned addresses, under real traffic."""

import asyncio
import re
import socket

import pytest
from helpers.needs import programs
from helpers.netns import needs_linux
from helpers.patience import PATIENCE
from helpers.router.embedded_router import API, TENANT, WWW, allowing, policy_text, statements, with_daemon
from helpers.router.firewall_world import Here, again, ask, connected, control_group, force

from dnsproxy.firewall import assembly, maps, ruleset, usage
from dnsproxy.firewall.settings import Settings
from dnsproxy.namemanager.elements import Element, endpoint_set
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text, to_text

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(600)]

TABLE = ("inet", "dnsproxy")
SIX = "2606:2800::1"
ALIAS = "30.0.0.1"
DNAT = f"""table ip aliases {{ chain prerouting {{
    type nat hook prerouting priority dstnat; ip daddr 30.0.0.0/8 dnat to {WWW}
}}; }}"""
NAMES = {WWW: "brief.test", API: "idle.test"}
GRACE = 3


@pytest.fixture
def router(router):
    with (router.directory / "zone").open("a") as zone:
        zone.write(f"six AAAA {SIX}\ntranslated A {ALIAS}\nbrief 1 A {WWW}\nidle 1 A {API}\n")
    return router


async def ages(*addresses, who="tenant"):
    """Return the seconds since the last use of those addresses that have a note."""
    sets = NftSets()
    try:
        found = await NftFirewall(sets, TABLE).last_uses(f"default/{who}", list(map(from_text, addresses)))
    finally:
        await sets.close()
    return {to_text(address): age for address, age in found.items()}


async def wait_until_older(address, seconds):
    async with asyncio.timeout(PATIENCE):
        while (await ages(address))[address] < seconds:  # noqa: ASYNC110 - the kernel's clock has no event
            await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    ("entry", "address", "protocol"),
    [
        ("www.test", WWW, "tcp"),
        ("www.test:443/UDP", WWW, "udp"),
        ("www.test:443/TLS", WWW, "tcp"),
        ("six.test:443", SIX, "tcp"),
        ("translated.test:443", ALIAS, "tcp"),
    ],
)
@with_daemon
async def test_an_accepted_connection_is_noted_for_its_endpoint(router, entry, address, protocol):
    router.namespace.run("nft", DNAT)
    await router.publish(allowing(entry))
    await router.resolve(entry.partition(":")[0], rdtype="AAAA" if address == SIX else "A")
    assert await ages(address) == {}
    with await asyncio.to_thread(connected, router.client, address, protocol, 443) as connection:
        assert protocol == "tcp" or again(connection) == "web"
    assert 0 <= (await ages(address))[address] < PATIENCE
    assert await ages(address, who="bystander") == {}
    await router.proxy.manager.resync()
    assert router.proxy.manager.drift == 0
    if not entry.endswith("/TLS"):  # nft cannot load a queue on every kernel
        router.assert_saved_ruleset_loads()


@with_daemon
async def test_the_learned_address_behind_a_translation_is_noted(router):
    router.namespace.run("nft", DNAT)
    await router.publish(allowing("www.test:443"))
    await router.resolve("www.test")
    assert router.reaches(ALIAS)
    assert WWW in await ages(WWW)


@with_daemon
async def test_an_audited_connection_is_noted(router):
    await router.publish(statements(policy_text("tenant", allow=["www.test:443"], mode="audit")))
    await router.resolve("www.test")
    assert router.reaches(WWW)
    assert router.reaches(API)
    assert list(await ages(WWW, API)) == [WWW]


@with_daemon
async def test_a_grant_is_noted_and_its_revocation_still_closes_at_once(router):
    await router.publish(allowing())
    await router.proxy.rules.grants.add("default/tenant", "www.test", 443, 600, "test")
    await router.resolve("www.test")
    assert router.reaches(WWW)
    assert WWW in await ages(WWW)
    (grant,) = router.proxy.rules.grants
    await router.proxy.rules.grants.revoke(grant, "test")
    assert not router.reaches(WWW)


@with_daemon
async def test_refused_connections_and_networks_leave_no_note(router):
    await router.publish(allowing("www.test:443", API))
    await router.resolve("www.test")
    assert not router.reaches(WWW, 22)
    assert router.reaches(API)
    assert await ages(WWW, API) == {}


@with_daemon
async def test_only_a_new_connection_renews_a_note(router):
    await router.publish(allowing("www.test:443"))
    await router.resolve("www.test")
    with connected(router.client, WWW, port=443) as connection:
        await wait_until_older(WWW, 2)
        assert again(connection) == "web"
        before = (await ages(WWW))[WWW]
    assert before >= 2
    assert router.reaches(WWW)
    assert (await ages(WWW))[WWW] < before


@needs_linux(5, 13, "firewall.host")
def test_a_connection_of_this_host_is_noted(router, tmp_path):
    async def scenario(group):
        sets = NftSets()
        firewall = NftFirewall(sets, TABLE)
        settings = Settings(host=True, cgroup=f"/{group.name}")
        try:
            await firewall.enforce(assembly.wanted(force(restricted=["host"]), settings))
            learned = endpoint_set(TABLE, "default/host", 4, ports=False)
            await sets.commit([], [Element(learned, from_text(WWW), "www.test.")])
            assert [ask(Here, WWW), ask(Here, API)] == ["web", "refused"]
            assert list(await ages(WWW, API, who="host")) == [WWW]
        finally:
            await sets.close()

    with control_group(tmp_path) as group:
        router.namespace.call(lambda: asyncio.run(scenario(group)))


def test_nft_loads_the_rules_as_they_are_shown(router):
    settings = Settings(inside=("client",))
    text = ruleset.text(assembly.wanted(force(router.tenant, restricted=["tenant"]), settings))
    router.namespace.run("nft", "-f", "-", stdin=text)
    router.namespace.run("nft", f"add element inet dnsproxy ep.default.tenant.addr4 {{ {WWW} }}")
    assert router.reaches(WWW)
    assert list(router.namespace.call(lambda: asyncio.run(ages(WWW)))) == [WWW]


def test_the_kernel_passes_no_set_of_an_endpoint_on_its_way_to_the_notes(router):
    async def start():
        sets = NftSets()
        firewall = NftFirewall(sets, TABLE)
        try:
            await firewall.claim()
            # The daemon fills the sets of its endpoints before it loads the first chains.
            await sets.ensure([endpoint_set(TABLE, "default/tenant", 4, ports=False)])
            rules = force(router.tenant, restricted=["tenant"])
            await firewall.enforce(assembly.wanted(rules, Settings(inside=("client",))))
        finally:
            await sets.close()

    router.namespace.call(lambda: asyncio.run(start()))
    # nft lists the sets in the order in which the kernel searches them.
    listed = re.findall(r"set (ep\.|dnsproxy/used)", router.namespace.run("nft", "list", "ruleset").stdout)
    assert listed[:3] == ["dnsproxy/used", "dnsproxy/used", "ep."]


def test_a_full_set_refuses_nothing(router, monkeypatch):
    async def scenario(router):
        await router.publish(allowing("*.test:443"))
        for name, address in ("www.test", WWW), ("api.test", API):
            await router.resolve(name)
            assert router.reaches(address)
        assert list(await ages(WWW, API)) == [WWW]

    monkeypatch.setattr(maps, "_USED_SIZE", 1)
    router.run(scenario)


@with_daemon
async def test_a_flood_fills_only_the_share_of_its_endpoint(router):
    def send_to_all():
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.bind((TENANT, 0))
            for address in flooded:
                sender.sendto(b"", (address, 443))

    flooded = [to_text((30 << 24 | number).to_bytes(4)) for number in range(2 * usage.NEW_NOTES_BURST)]
    router.namespace.run("nft", DNAT)
    router.server.run("nft", "add rule inet anywhere prerouting udp dport 443 drop")
    await router.publish(allowing("www.test:443/UDP", "api.test:443"))
    assert [await router.resolve(name) for name in ("www.test", "api.test")] == [WWW, API]
    await asyncio.to_thread(router.client.call, send_to_all)
    await router.assert_bystander_is_served()
    assert router.reaches(API)
    assert WWW in await ages(WWW, who="bystander")
    assert 0.9 * usage.NEW_NOTES_BURST < len(await ages(*flooded)) < 1.5 * usage.NEW_NOTES_BURST


def test_notes_outlast_a_restart(router):
    async def connect(router):
        await router.publish(allowing("www.test:443"))
        await router.resolve("www.test")
        assert router.reaches(WWW)

    async def look(router):
        return list(await ages(WWW)), router.proxy.manager.drift

    router.run(connect)
    assert router.run(look) == ([WWW], 0)


def test_an_address_with_short_connections_stays_until_its_grace_after_the_last_one(router):
    def is_open(address):
        return router.proxy.plan.caches.has(
            "default/tenant", names.from_text(NAMES[address]), from_text(address)
        )

    async def look():
        assert await router.proxy.tracker.pass_now()
        await router.proxy.manager.collect()

    async def scenario(router):
        clock = asyncio.get_running_loop().time
        await router.publish(allowing("*.test:123/UDP"))
        assert [await router.resolve(name) for name in NAMES.values()] == list(NAMES)
        async with asyncio.timeout(PATIENCE):
            while is_open(API):
                last_use = clock()
                assert router.reaches(WWW, 123, "udp")
                router.namespace.run("conntrack", "--flush")  # no pass ever sees a connection
                await look()
            while is_open(WWW):
                await look()
        assert clock() - last_use >= GRACE - 0.05
        assert not router.reaches(WWW, 123, "udp")

    programs("conntrack")
    router.settings |= {"cache": {"minimum_ttl": 1, "renew": False}, "zombies": {"grace": GRACE}}
    router.run(scenario)
