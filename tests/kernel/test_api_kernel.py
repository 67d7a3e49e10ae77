"""The Python API on a router, with real packets."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from helpers.patience import soon, until
from helpers.router.embedded_router import API, TENANT, WWW, policy_text
from helpers.router.home import document, native

from dnsproxy import DnsproxyError, Endpoint, Policies, serve
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.status import survey
from dnsproxy.nftables import messages

pytestmark = pytest.mark.kernel

JOB = Endpoint("job", addresses=[TENANT], labels={"app": "job"})


def allowing(*entries):
    return Policies.from_text(policy_text("job", allow=entries))


def run(router, scenario, **changes):
    settings = {
        "listen": ["10.0.0.1:53"],
        "upstream": {"zone": router.directory / "zone"},
        "firewall": {"inside": ["client"]},
        "sets": {"hold": 10.0},
    }

    async def with_proxy():
        async with serve(settings | changes, policies=allowing("www.test:443")) as proxy:
            await proxy.set_endpoints([JOB])
            await scenario(proxy)
        assert not proxy.enforcing

    router.namespace.call(lambda: asyncio.run(with_proxy()))


def test_packets_follow_the_verdicts_as_soon_as_a_change_returns(router):
    async def scenario(proxy):
        assert proxy.enforcing
        assert await router.resolve("www.test") == WWW
        for entry in "www.test:443", "www.test:80", f"{API}:443":
            policies = allowing(entry)
            await proxy.set_policies(policies)
            for host, address, port in ("www.test", WWW, 443), ("www.test", WWW, 80), (API, API, 443):
                assert router.reaches(address, port) == policies.verdict(host, port, endpoint=JOB).allowed
        await proxy.set_endpoints([])
        assert not router.reaches(API)

    run(router, scenario)


def test_a_refused_connection_is_an_event(router):
    async def scenario(proxy):
        assert await router.resolve("www.test") == WWW
        with proxy.events() as events:
            assert not router.reaches(WWW, 22)
            event = await soon(anext(events))
        assert (event.type, event.endpoint, event.verdict) == ("connection", "default/job", "denied")
        assert (event.name, event.addresses, event.port) == ("www.test", (WWW,), 22)

    run(router, scenario)


def test_audit_mode_is_not_enforcing(router):
    async def scenario(proxy):
        assert router.reaches(API)
        assert (proxy.state, proxy.enforcing) == ("auditing", False)

    run(router, scenario, policy={"enforcement": "audit"})


def test_a_proxy_that_governs_nobody_starts_and_says_so(router):
    async def scenario(proxy):
        assert (proxy.state, proxy.enforcing) == ("not enforcing", False)
        assert "there is no interface missing" in proxy.problem

    run(router, scenario, firewall={"inside": ["missing"]})


def test_a_restricted_device_outside_the_firewall_is_not_enforcing(router, monkeypatch):
    monkeypatch.setattr("dnsproxy.explain.status.survey._OUTSIDERS_PERIOD", 0.05)

    async def scenario(proxy):
        assert router.reaches(API), "the interface of the job is not listed"
        await until(lambda: not proxy.enforcing)
        assert (proxy.state, proxy.problem) == (
            "not enforcing",
            "1 restricted endpoint is outside the firewall",
        )
        await proxy.set_endpoints([])
        assert (proxy.enforcing, proxy.problem) == (True, None)
        await proxy.set_endpoints([JOB])
        assert not proxy.enforcing

    run(router, scenario, firewall={"inside": ["server"]})


@pytest.fixture
def open_host(router, monkeypatch):
    """The policy of a host whose own rules use its set, and refuse nothing."""
    monkeypatch.setattr("dnsproxy.explain.status.survey._OUTSIDERS_PERIOD", 0.05)
    monkeypatch.setattr("dnsproxy.explain.status.survey._RULES_SHARE", 1.0)
    host = {"matchLabels": {"reserved:host": ""}}
    policy = document(
        "EgressPolicy", "host", endpointSelector=host, set="4#inet#mine#web", allow=["www.test"]
    )
    chain = "chain out { type filter hook output priority 0; oifname lo accept; ip daddr @web accept; }"
    router.namespace.run("nft", f"table inet mine {{ set web {{ type ipv4_addr; }}; {chain}; }}")
    router.namespace.run("ip", "route", "replace", "default", "dev", "server")
    return Policies.from_text(policy)


def spy_on(monkeypatch, module, name):
    spy = AsyncMock(wraps=getattr(module, name))
    monkeypatch.setattr(module, name, spy)
    return spy


def test_a_host_that_its_own_rules_leave_open_is_not_enforcing(router, open_host):
    async def scenario(proxy):
        await proxy.set_policies(open_host)
        assert (proxy.enforcing, proxy.problem) == (False, "your firewall rules do not restrict default/host")
        router.namespace.run("nft", "add rule inet mine out reject")
        await until(lambda: proxy.enforcing)

    run(router, scenario)


def test_an_idle_proxy_does_not_keep_reading_the_users_rules(router, open_host, monkeypatch):
    async def scenario(proxy):
        await proxy.set_policies(open_host)
        rounds = spy_on(monkeypatch, survey, "find_outsiders")
        readings = spy_on(monkeypatch, questions, "about_everything")
        await until(lambda: rounds.await_count > 10)
        assert readings.await_count <= 2  # One may follow a late write to a set, and one is for the routes.

    run(router, scenario)


def test_a_failed_survey_does_not_hide_open_rules_for_long(router, open_host, monkeypatch):
    async def scenario(proxy):
        await proxy.set_policies(open_host)
        shown = proxy._daemon.shown
        with monkeypatch.context() as patch:
            patch.setattr(questions, "about_everything", AsyncMock(side_effect=OSError))
            await shown.surveyor.refresh()
        await shown.surveyor.refresh_enforcement()
        assert not proxy.enforcing

    run(router, scenario)


def test_costly_rules_do_not_delay_the_search_for_outside_devices(router, open_host, monkeypatch):
    monkeypatch.setattr("dnsproxy.explain.status.survey._RULES_SHARE", 1e-12)

    async def scenario(proxy):
        await proxy.set_policies(open_host)
        rounds = spy_on(monkeypatch, survey, "find_outsiders")
        await until(lambda: rounds.await_count > 3)

    run(router, scenario)


def test_a_change_that_the_kernel_refuses_is_an_error(router, monkeypatch):
    async def scenario(proxy):
        monkeypatch.setitem(messages.FAMILIES, "inet", 12)  # AF_DECnet, for which there are no tables
        with pytest.raises(DnsproxyError, match="the kernel refused"):
            await soon(proxy.set_policies(allowing(f"{API}:443")))
        assert not proxy.enforcing
        assert "the kernel refused" in proxy.problem
        assert not router.reaches(API)

    run(router, scenario)


def test_a_client_keeps_its_addresses_when_new_policies_rename_its_endpoint(router):
    def named(name):
        return Policies.from_text(
            document("Endpoint", name, addresses=[TENANT]) + native(name, "www.test:443")
        )

    async def scenario(proxy):
        await proxy.set_endpoints([])
        await proxy.set_policies(named("tv"))
        assert await router.resolve("www.test") == WWW
        await proxy.set_policies(named("television"))
        assert (router.reaches(WWW), router.reaches(API)) == (True, False)

    run(router, scenario)
