"""A provider that shows an error page for a while, as during maintenance."""

import pytest
from helpers.dyndns.dyndns_world import V4, World, domain, gaps, minutes
from helpers.variants import exhaustive_after

from dnsproxy.dyndns import strato
from dnsproxy.dyndns.service import make_provider
from dnsproxy.util.http_client import Response

pytestmark = pytest.mark.virtual

PAGE = b"<html>We will be back soon</html>"


@pytest.fixture
def serve(monkeypatch):
    def serve(status, body=PAGE, *, times=7):
        world, asked = World(), []

        async def fetch(*_):
            asked.append(world.now())
            return Response(status, {}, body) if len(asked) <= times else Response(200, {}, b"good")

        monkeypatch.setattr(strato, "fetch", fetch)
        world.provider.publish = make_provider().publish
        return world, asked

    return serve


@pytest.mark.parametrize("status", exhaustive_after(1, [403, 404, 405, 410]))
async def test_a_page_is_tried_again_ever_more_rarely_also_after_a_restart(serve, status):
    world, asked = serve(status)
    for hours in 2, 80:
        async with world.running(domain(interval=60, afterAbuse="stop")):
            await minutes(60 * hours)
    assert [round(gap / 3600, 1) for gap in gaps(asked)] == [1, 2, 4, 8, 16, 24, 24]
    assert world.status().ip_address == V4
    assert world.reasons().count("DynDnsUpdateBlocked") == 1


@pytest.mark.parametrize(("status", "body"), [(401, PAGE), (403, b"badauth"), (404, b"nohost")])
async def test_the_replies_that_halt(serve, status, body):
    world, asked = serve(status, body)
    async with world.running(domain()):
        await minutes(180)
    assert (len(asked), world.reasons()[-1]) == (1, "DynDnsUpdateHalted")


@pytest.mark.parametrize("correction", [{"password": "another"}, {"endpoint": "https://right.test/update"}])
async def test_a_corrected_record_does_not_wait_for_the_hour(serve, correction):
    world, _ = serve(403, times=1)
    async with world.running(domain()):
        await minutes(10)
        world.update(domain(**correction))
        await minutes(1)
    assert "DynDnsUpdateCompleted" in world.reasons()
