"""How much memory the things take of which an aged daemon has very many.

The tests count the blocks that Python has allocated, since each object is one. Names and addresses are made
before the count begins.
"""

import gc
import sys
from contextlib import contextmanager

from helpers.engine.resolver_world import FIRST, HOUR, SECOND, Idle, Resolver
from helpers.engine.zombie_world import collect, numbered, scan, zombies

from dnsproxy.cache.zombies import DEPARTED
from dnsproxy.proxy.own_lookups.renewer import Renewer
from dnsproxy.wire import addresses
from dnsproxy.wire.names import from_text

CI = "default/ci"
WILDCARD = '  allow: ["*.example:443"]'


@contextmanager
def at_most(blocks):
    """Fail if the code inside leaves more than so many new blocks behind."""
    gc.collect()
    before = sys.getallocatedblocks()
    yield
    gc.collect()
    assert sys.getallocatedblocks() - before <= blocks


def answers(count, size):
    """Return some names, each with so many addresses."""
    return {
        numbered(name): [bytes((23, *name.to_bytes(2), last)) for last in range(size)]
        for name in range(count)
    }


def end_leases(these, ended, now):
    """Add pairs as the collector does, in steps that each have a time of their own."""
    for number, (name, addresses_of_name) in enumerate(ended.items()):
        if number % 50 == 0:
            now += 0.001
        for address in addresses_of_name:
            these.add(name, address, now)


def test_a_sleeping_address_is_one_object_and_shares_the_others_with_its_answer():
    these, ended = zombies(maximum=10_000, grace=HOUR), answers(1_000, 4)
    # A name has a tuple with itself for its zombies, and one with its addresses.
    with at_most(4_000 + 2 * 1_000 + 500):
        end_leases(these, ended, 0.0)
        collect(these, 1.0)
    assert (len(these), these.watched()) == (4_000, [])


def test_the_departed_addresses_of_one_answer_share_their_record():
    these, ended = zombies(maximum=10_000), answers(DEPARTED, 4)
    with at_most(2 * DEPARTED // 4 + 200):
        end_leases(these, ended, 0.0)
        scan(these, 1.0)
        scan(these, 2.0)
        collect(these, 3.0)
    assert (len(these), len(these.departed)) == (0, DEPARTED)


def test_names_that_wait_for_their_renewal_take_no_objects_and_leave_no_verdicts():
    world = Idle(WILDCARD)
    these = world.caches.zombies[CI]
    end_leases(these, answers(1_000, 1), world.now)
    world.now += 3 * HOUR
    # This renewer has no room to send a question, so all of them stay in its queue.
    world.renewer = Renewer(
        world.exchange, world.plan, interval=HOUR, maximum_ttl=HOUR, at_once=0, clock=world.clock
    )
    with at_most(300):
        world.collect()
        while these.renewals.due:
            world.renewer.ask_due()
    assert world.has_backlog
    assert world.policy.memo.count < 20


def test_pruning_drops_the_last_answers_that_have_expired_and_no_others():
    world = Resolver(WILDCARD)
    world.zone = {"short.example": "CNAME short.cdn.", "long.example": "CNAME long.cdn."}
    world.zone |= {"short.cdn": f"A {FIRST}", "long.cdn": f"A {FIRST}"}
    world.ttls = {"long.example": 9_000, "long.cdn": 9_000}

    def kept(name):
        found = world.exchange.links.last_answers.addresses(CI, from_text(name))
        return [addresses.to_text(address) for _, address in found]

    world.look_up("long.example")
    world.look_up("short.example")
    world.now += 2 * HOUR
    list(world.exchange.prune(world.now))
    assert (kept("short.cdn"), kept("long.cdn")) == ([], [FIRST])

    world.now += HOUR
    world.zone["long.cdn"] = f"A {SECOND}"
    world.look_up("long.example")
    list(world.exchange.prune(world.now))
    assert kept("long.cdn") == [SECOND]
