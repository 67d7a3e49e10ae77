"""Why: short names that may mean an endpoint, several of them, or a pod's Service."""

from __future__ import annotations

from dataclasses import replace

import pytest
from helpers.commands.admin_world import CI, POLICY, World
from helpers.commands.answers import evidence_lines

from dnsproxy.admin.http import ApiError, find_endpoint
from dnsproxy.admin.why import why
from dnsproxy.rules.endpoints import EndpointTable

NAMESAKE = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, namespace: shop}
spec: {addresses: [10.1.0.7]}
"""
SERVICE = "web.shop.svc.cluster.local"


def ready(documents=POLICY):
    world = World(documents)
    world.manager.ready.set()
    return world


def with_pod():
    """Return a world whose endpoint `ci` is a pod."""
    world = ready()
    endpoints = [
        replace(each, source="kubernetes") if each.key == CI else each for each in world.endpoints.endpoints
    ]
    world.enforce(replace(world.force, endpoints=EndpointTable(endpoints, world.endpoints.host)))
    return world


async def test_a_name_of_two_endpoints_is_ambiguous():
    state = ready(f"{POLICY}---{NAMESAKE}").state
    message = "ambiguous endpoint 'ci': choose one of default/ci, shop/ci"
    for arguments in ("ci", ""), ("evil.test", "ci"):
        with pytest.raises(ValueError, match=message):
            await why(state, *arguments)
    with pytest.raises(ApiError, match=message):
        find_endpoint(state, "ci")


async def test_a_container_that_is_gone_is_an_unknown_endpoint():
    with pytest.raises(ValueError, match=r"unknown endpoint 'docker/job'.* until it is removed"):
        await why(ready().state, "docker/job")


async def test_a_single_word_is_said_to_be_no_endpoint():
    world = ready()
    world.ask("job")
    note = "note     no endpoint is called job, so this is about the DNS name; see `dnsproxy endpoints list`"
    assert evidence_lines(await why(world.state, "job"))[0] == note
    assert note not in evidence_lines(await why(world.state, "job", CI))


async def test_a_compose_service_leads_to_its_containers():
    world = ready()
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.service": "front"}
    endpoints = [
        replace(each, labels=labels) if each.key == CI else each for each in world.endpoints.endpoints
    ]
    world.enforce(replace(world.force, endpoints=EndpointTable(endpoints, world.endpoints.host)))
    hint = f"for the Compose service, name one of its containers: {CI}"
    for text in "front", "shop/front":
        with pytest.raises(ApiError, match=hint):
            find_endpoint(world.state, text)


@pytest.mark.parametrize("target", ["", "web.shop", "web.shop:80"])
async def test_the_short_name_of_a_service_is_proposed_in_full(target):
    world = with_pod()
    for name in SERVICE, "web.shop":  # the order of a pod's search list
        world.now += 1
        world.ask(name)
    assert (await why(world.state, target, CI)).advice.startswith(f'- "{SERVICE}:')


async def test_a_name_that_is_no_service_of_the_pod_stays():
    world = with_pod()
    world.ask(SERVICE)
    assert (await why(world.state, "books.shop", CI)).advice.startswith('- "books.shop:')
    assert (await why(world.state, "web.shop.", CI)).advice.startswith('- "web.shop:')


@pytest.mark.parametrize(
    ("target", "words"), [("evil.test:443", "evil.test:443"), ("-evil.test", "-- -evil.test:443")]
)
async def test_a_pod_gets_its_temporary_rule_through_kubectl(target, words):
    evidence = evidence_lines(await why(with_pod().state, target, CI))
    assert f"for now: kubectl dnsproxy {CI} allow {words}" in evidence
