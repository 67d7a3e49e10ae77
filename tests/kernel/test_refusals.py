"""Rules that the kernel refuses concern their own endpoints alone."""

import errno
from dataclasses import replace
from ipaddress import ip_address

import pytest
from helpers.commands.answers import problems
from helpers.router.embedded_router import API, WWW, allowing, endpoint, with_daemon

from dnsproxy.admin import api
from dnsproxy.admin.state import State
from dnsproxy.admin.status import ready, status
from dnsproxy.admin.why import why
from dnsproxy.errors import FirewallError
from dnsproxy.nftables import messages
from dnsproxy.nftables.connection import Refusal
from dnsproxy.rules.groups import Group
from dnsproxy.rules.peers import Peers

pytestmark = pytest.mark.kernel


def refuse(router, monkeypatch, is_refused):
    """Let the kernel have no memory for some requests; return the list of those that it has refused."""
    connection, refused = router.proxy.manager.writer.sets.connection, []
    transact = connection.transact

    def without_memory(requests, *generation):
        for request in filter(is_refused, requests):
            refused.append(request.about)
            raise Refusal(errno.ENOMEM, request.about)
        transact(requests, *generation)

    monkeypatch.setattr(connection, "transact", without_memory)
    return refused


def adds_the_first_address(request):
    return request.kind == messages.NEW_ELEMENTS and bytes([20, 0, 0, 1]) in request.body


def refused_by_the_kernel():
    """Return a policy with a rule that names a set which does not exist."""
    (statement,) = allowing("www.test:443", "20.0.0.1")
    unknown = replace(statement.opened[0], peers=Peers(groups=(Group("unknown", ""),)))
    return [replace(statement, opened=[unknown])]


async def assert_only_the_tenant_is_closed(router):
    await router.assert_bystander_is_served()
    assert await router.resolve("www.test") == "SERVFAIL"
    assert not router.reaches(WWW)
    state = State(router.proxy)
    (problem,) = problems(status(state))
    assert problem.startswith("default/tenant is closed because the kernel refused")
    assert problem in str(await why(state, "www.test:443", "default/tenant"))
    verified = [row async for rows in api._verify(state, "default/tenant") for row in rows]
    assert {row.error for row in verified} == {problem}
    assert ready(state).status == "ok"


def test_an_endpoint_that_the_kernel_refuses_is_closed_alone_also_at_a_start(router):
    async def before_the_restart(router):
        await router.publish(allowing("www.test:443"))
        assert await router.resolve("www.test") == WWW
        await router.publish(refused_by_the_kernel())
        await assert_only_the_tenant_is_closed(router)
        await router.proxy.manager.resync()
        await assert_only_the_tenant_is_closed(router)

    async def after_the_restart(router):
        await assert_only_the_tenant_is_closed(router)
        await router.publish(allowing("www.test:443"))
        assert router.reaches(WWW)
        assert problems(status(State(router.proxy))) == []

    router.run(before_the_restart)
    router.run(after_the_restart)


@with_daemon
async def test_a_repair_opens_an_endpoint_when_the_kernel_has_memory_again(router, monkeypatch):
    with monkeypatch.context() as patch:
        refuse(router, patch, adds_the_first_address)
        await router.publish(allowing("www.test:443", "20.0.0.1"))
        await assert_only_the_tenant_is_closed(router)
    await router.proxy.manager.resync()
    assert await router.resolve("www.test") == WWW
    assert router.reaches(WWW)
    assert router.reaches("20.0.0.1")


@with_daemon
async def test_an_audited_endpoint_whose_rules_are_refused_keeps_its_answers(router, monkeypatch):
    refuse(router, monkeypatch, adds_the_first_address)
    (statement,) = allowing("www.test:443", "20.0.0.1")
    await router.publish([replace(statement, audit=True)])
    assert router.reaches(API)
    assert await router.resolve("www.test") == WWW


@with_daemon
async def test_a_refused_set_of_dns_servers_closes_only_its_endpoint(router, monkeypatch):
    refuse(router, monkeypatch, adds_the_first_address)
    await router.publish(allowing(*(f"20.0.0.{number}:53" for number in range(1, 40, 2))))
    await router.assert_bystander_is_served()


@with_daemon
async def test_a_refused_policy_is_not_tried_once_for_each_replica(router, monkeypatch):
    replicas = [
        replace(endpoint(f"replica{number}", f"10.0.1.{number}"), labels={"app": "tenant"})
        for number in range(100)
    ]
    port = b"\x06\x00\x01\x00" + (54321).to_bytes(2)
    refused = refuse(router, monkeypatch, lambda request: port in request.body)
    await router.publish(allowing("20.0.0.1:54321"), endpoints=replicas)
    await router.proxy.manager.resync()
    assert len(router.proxy.manager.governor.closed) == len(replicas)
    assert len(refused) < 10


@with_daemon
async def test_the_last_name_is_revoked_also_while_the_chains_cannot_be_written(router, monkeypatch):
    async def fail(force):
        raise FirewallError("the kernel has no memory")

    await router.publish(allowing("www.test:443"))
    await router.resolve("www.test")
    monkeypatch.setattr(router.proxy.manager.governor.firewall, "enforce", fail)
    with pytest.raises(FirewallError):
        await router.publish(allowing())
    with pytest.raises(FirewallError):
        await router.proxy.manager.resync()
    assert not router.reaches(WWW)


@with_daemon
async def test_a_refused_set_of_an_audited_endpoint_concerns_nobody_else(router, monkeypatch):
    refuse(
        router, monkeypatch, lambda request: request.kind == messages.NEW_SET and b"tenant" in request.body
    )
    (statement,) = allowing("www.test:443")
    await router.publish([replace(statement, audit=True)])
    assert router.reaches(API)
    await router.assert_bystander_is_served()


@with_daemon
async def test_one_refused_chain_closes_no_other_replica(router, monkeypatch):
    replica = replace(endpoint("replica", "10.0.1.1"), labels={"app": "tenant"})
    refuse(router, monkeypatch, lambda request: b"/replica" in request.body and b".port4" in request.body)
    await router.publish(allowing("www.test:443"), endpoints=[replica, router.tenant])
    assert list(router.proxy.manager.governor.closed) == ["default/replica"]


@with_daemon
async def test_a_list_that_was_left_half_filled_is_completed(router, monkeypatch):
    addresses = [str(ip_address("20.0.0.1") + 2 * number) for number in range(1500)]
    await router.publish(allowing(*addresses))
    await router.proxy.manager.resync()
    await router.publish(allowing())
    last = ip_address(addresses[-1]).packed
    refused = refuse(router, monkeypatch, lambda request: last in request.body and not refused)
    await router.publish(allowing(*addresses))
    assert refused
    assert router.reaches(addresses[-1])
