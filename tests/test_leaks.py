"""What comes and goes leaves no memory behind. The release part `pythons` checks this on each Python."""

import gc
import json
import struct
import sys
from itertools import count, islice

import pytest
from helpers.engine.core import Sent
from helpers.engine.exchange_world import CI, DOCUMENTS, World

from dnsproxy.kubernetes.agent import objects
from dnsproxy.observe.refused import RefusedConnections
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.state.journal import apply_changes
from dnsproxy.util.sharing import RECENT, share
from dnsproxy.wire.names import from_text
from dnsproxy.wire.refused import Refused

MEASURED = 3_000


def blocks_left_by(come_and_go):
    """Return how many blocks of memory MEASURED calls leave behind, once all bounded tables are full."""
    numbers = count()
    for number in islice(numbers, RECENT + 1_000):
        come_and_go(number)
    # The count is that of the whole process, which has run other tests. Only a leak shows in every round.
    growths = []
    for _ in range(3):
        gc.collect()
        before = sys.getallocatedblocks()
        for number in islice(numbers, MEASURED):
            come_and_go(number)
        gc.collect()
        growths.append(sys.getallocatedblocks() - before)
    return min(growths)


@pytest.mark.exhaustive
@pytest.mark.parametrize("zombies", [0, 10_000], ids=["without zombies", "without conntrack"])
def test_names_that_have_expired_leave_nothing_behind(zombies):
    documents = DOCUMENTS.replace("{name: www.example.com,", '{pattern: "*.example.com",')
    world = World(1, documents, bounds={"zombies_per_endpoint": zombies})
    world.caches.passes.observing = False
    upstream = Sent()
    for channel in world.servers[0].udp:
        channel.sink.send = lambda wire, _, channel=channel: upstream.send(wire, channel)

    def look_up(number):
        # The messages are put together here, because dnspython would take most of the time.
        world.now += 60
        query = struct.pack("!6H", 1, 0x0100, 1, 0, 0, 0) + from_text(f"n{number}.example.com") + b"\0\1\0\1"
        world.act(world.exchange.query(query, CI, world.client, "peer", world.now, stream=False))
        forwarded, channel = upstream.pop()
        header = forwarded[:2] + struct.pack("!5H", 0x8180, 1, 1, 0, 0)
        record = b"\xc0\x0c" + struct.pack("!HHIHB", 1, 1, 60, 4, 23) + number.to_bytes(3)
        world.act(world.exchange.answer(channel, header + forwarded[12:] + record, world.now))
        [(_, hold)] = world.waiting
        world.acknowledge()
        world.plan.kernel.acknowledged(hold.elements, ())
        world.client.clear()
        world.events.clear()
        world.tick(world.now)
        world.collect()
        if number % 1_000 == 999:
            # These two are bounded, but would take long to fill. The daemon empties them from time to time.
            list(world.policy.memo.drop_large())
            world.exchange.used_entries.forget_recent()

    assert blocks_left_by(look_up) < MEASURED / 10


@pytest.mark.exhaustive
def test_refused_connections_to_new_addresses_leave_nothing_behind():
    world, seen, stored = World(1), Seen(), {}
    refused = RefusedConnections(world.plan, seen)

    def refuse(number):
        world.now += 0.2
        refused.add(Refused("default.ci", b"", CI, b"\x17" + number.to_bytes(3), 6, 443), world.now)
        if number % 150 == 0:
            rows = {}
            list(seen.take(rows, world.now, 0.0, whole=False))
            apply_changes(rows, stored)

    assert blocks_left_by(refuse) < MEASURED / 10
    assert seen.connections("default/ci")


@pytest.mark.exhaustive
def test_pods_that_are_gone_leave_nothing_behind():
    def read_pod(number):
        metadata = {"name": "job", "namespace": f"ns-{number}", "uid": "1", "creationTimestamp": ""}
        metadata["labels"] = {f"key-{number}": f"value-{number}"}
        container = {"ports": [{"name": f"port-{number}", "containerPort": 80}]}
        spec = {"containers": [container], "serviceAccountName": f"account-{number}"}
        assert objects.pod({"metadata": metadata, "spec": spec}).namespace == f"ns-{number}"

    assert blocks_left_by(read_pod) < MEASURED / 10


def test_equal_texts_share_one_object():
    first, second = json.loads('["shop.example.com", "shop.example.com"]')
    assert first is not second
    assert share(first) is share(second)


@pytest.mark.parametrize("value", [None, 1, ["text"]])
def test_only_texts_can_be_shared(value):
    with pytest.raises(TypeError):
        share(value)
