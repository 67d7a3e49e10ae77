"""Leader election on virtual time."""

import asyncio
from types import SimpleNamespace

import pytest
from helpers.pods.fake_cluster import background

from dnsproxy.kubernetes.api import lease
from dnsproxy.kubernetes.api.client import ApiError

pytestmark = pytest.mark.virtual


def now():
    return asyncio.get_running_loop().time()


@pytest.fixture(autouse=True)
def virtual_clock(monkeypatch):
    monkeypatch.setattr(lease, "time", SimpleNamespace(monotonic=now, time=now))


class Replica:
    """A candidate with its own way to the `stored` Lease. `terms` has the start and the end of its work."""

    def __init__(self, name, stored):
        self.stored, self.terms = stored, []
        self.reachable, self.write_time = True, 0.0
        self.lease = lease.Lease(self, "default", "leader", name)

    def running(self):
        return background(self.lease.lead(self.work))

    async def work(self):
        term = SimpleNamespace(start=now(), end=None)
        self.terms.append(term)
        try:
            await asyncio.Future()
        finally:
            term.end = now()

    async def request(self, method, path, body=None):
        if not self.reachable:
            raise ApiError("no answer")
        if method != "GET":
            await asyncio.sleep(self.write_time)
            version = self.stored.get("metadata", {}).get("resourceVersion")
            if body["metadata"].get("resourceVersion") != version:
                raise ApiError("conflict", 409)
            self.stored.update(body, metadata={"resourceVersion": str(int(version or 0) + 1)})
        if not self.stored:
            raise ApiError("not found", 404)
        return dict(self.stored)


async def test_a_leader_that_is_cut_off_stops_before_the_next_one_starts():
    first = Replica("first", {})
    second = Replica("second", first.stored)
    async with first.running(), second.running():
        await asyncio.sleep(300)
        assert (len(first.terms), second.terms) == (1, [])
        first.reachable = False
        await asyncio.sleep(60)
        assert first.terms[0].end < second.terms[0].start
        assert not second.lease.first


async def test_a_renewal_that_ends_after_the_term_does_not_continue_it():
    replica = Replica("only", {})
    async with replica.running():
        await asyncio.sleep(1)
        replica.reachable = False
        await asyncio.sleep(lease.VALID - lease.RETRY - 2)  # until just before the last try
        replica.reachable, replica.write_time = True, lease.RETRY + 0.5
        await asyncio.sleep(60)
        assert [term.end is not None for term in replica.terms] == [True, False]


async def test_a_leader_that_stops_hands_over_at_once():
    first = Replica("first", {})
    second = Replica("second", first.stored)
    async with first.running():
        await asyncio.sleep(1)
    async with second.running():
        await asyncio.sleep(1)
        assert second.lease.is_held()
