"""The writer on real nftables sets, judged by the `nft` command."""

from __future__ import annotations

import asyncio
import gc
import resource
import sys
import time
from itertools import pairwise

import pytest
from helpers.engine.fakes import Writer, until
from helpers.netns import network_namespace

from dnsproxy.namemanager.writer import LARGEST
from dnsproxy.nftables.sets import NftSets

pytestmark = pytest.mark.kernel

POLICY = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: web}
spec: {addresses: [192.0.2.11]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci}
spec: {addresses: [192.0.2.10]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {}
  allow:
  - {pattern: "*.example.com"}
"""


@pytest.fixture(autouse=True)
def namespace():
    try:
        with network_namespace():
            yield
    except PermissionError:
        pytest.skip("needs root: a network namespace of its own")


class FastSets(NftSets):
    """Real sets; nobody asks the `nft` command for each answer."""

    def has(self, elements):
        return True


def play(scene, **bounds):
    """Run `scene(writer)` with real sets, and with passes over the connections that see none."""

    async def passes(writer):
        found = writer.caches.passes
        found.prompt = True
        while True:
            await asyncio.sleep(1)
            if found.wanted > found.begun:
                found.complete(found.begin(), writer.clock())

    async def main():
        sets = FastSets()
        writer = Writer(POLICY, sets, hold=2.0, **bounds)
        try:
            async with writer.running(), asyncio.TaskGroup() as group:
                looking = group.create_task(passes(writer))
                await scene(writer)
                looking.cancel()
        finally:
            await sets.close()

    asyncio.run(main())


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("answers", [60, pytest.param(360, marks=pytest.mark.deep)])
def test_a_client_that_learns_thousands_of_addresses_takes_no_new_name_from_others(answers):
    """A thousand addresses in each answer: more than a set may hold, and more than the kernel can take."""

    async def scene(writer):
        others = []
        for number in range(answers):
            first = 0x3C000000 + 1000 * number
            writer.ask(f"n{number}.example.com", *((first + n).to_bytes(4) for n in range(1000)))
            if number % (answers // 15) == 0:
                others.append(
                    writer.ask(f"o{number}.example.com", (0x5D000000 + number).to_bytes(4), who="web")
                )
            await asyncio.sleep(0.03)
        await writer.manager.resync()
        assert [writer.answers[each].wire for each in others] == [b"answer"] * 15
        assert writer.manager.status()["problem"] is None
        assert all(len(content) <= LARGEST for content in writer.plan.kernel.applied.values())

    play(scene, zombies_per_endpoint=10_000)


@pytest.mark.deep
@pytest.mark.timeout(3600)
def test_memory_and_time_stay_flat_while_a_client_learns_ever_more_addresses():
    """100,000 new addresses, more than twice as many as an endpoint may have, at up to 1,000 a second."""

    async def learn(writer, numbers):
        """Ask for these names at once, and wait for the answers, so that a slow machine has no backlog."""
        begun = writer.clock()
        for number in numbers:
            writer.ask(f"n{number}.example.com", (0x3C000000 + number).to_bytes(4))
        async with asyncio.timeout(60):
            await until(lambda: len(writer.answers) == len(numbers), step=0.005)
        assert {each.wire for each in writer.answers.values()} == {b"answer"}, numbers
        writer.answers.clear()
        writer.ends.clear()
        await asyncio.sleep(begun + len(numbers) / 1000 - writer.clock())

    async def scene(writer):
        writer.policy.memo.limit = 10_000  # so that this memory is full, too
        gc.collect()  # The garbage of earlier tests would count in the first samples.
        costs, memory, blocks = [], [], []
        for first in range(0, 100_000, 10):
            if first % 10_000 == 0:
                costs.append(time.process_time())
                memory.append(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
                blocks.append(sys.getallocatedblocks())
            await learn(writer, range(first, first + 10))
        spent = [after - before for before, after in pairwise(costs)]
        assert max(spent[5:]) < 3 * max(spent[:4])  # since then, an address leaves for each that comes
        assert sum(spent[7:]) < 1.5 * sum(spent[5:7])
        assert memory[9] < 1.2 * memory[6]  # a name takes 1 KB: with all of them it would be 1.4
        # An earlier test may have set the peak of this process, so the objects are counted too.
        # They grow during the first 30,000 names, and hardly at all after 60,000.
        assert blocks[9] - blocks[6] < 0.1 * (blocks[3] - blocks[0])

    play(scene, zombies_per_endpoint=10_000)
