from __future__ import annotations

import errno
from dataclasses import replace
from types import SimpleNamespace

from helpers.router.firewall_world import endpoint, force

from dnsproxy.firewall.assembly import wanted
from dnsproxy.firewall.endpoint import Program
from dnsproxy.firewall.ruleset import Firewall, sets_of
from dnsproxy.firewall.settings import EVENTS, Settings
from dnsproxy.firewall.transactions import changes
from dnsproxy.linux.netlink import attribute, attributes
from dnsproxy.nftables import expressions, messages, ruleset
from dnsproxy.nftables.connection import Refusal
from dnsproxy.rules.peers import EVERY_KIND, Access, Connections, Peers, SetKind
from dnsproxy.rules.ports import PortRange

# What the kernel does with it is tested in tests/kernel/test_firewall_kernel.py.

SETTINGS = Settings(inside=("br0",))
CI = endpoint("ci", "10.0.0.1")


def kinds(there, goal):
    """Return the kinds of requests in the transactions between two firewalls, without repetitions."""
    requests = (each for change in changes(there, goal) for each in ruleset._requests(there, goal, change))
    return list(dict.fromkeys(each.kind for each in requests))


def test_an_endpoint_is_made_from_the_inside_and_removed_from_the_outside():
    without, with_it = wanted(force(), SETTINGS), wanted(force(CI, restricted=["ci"]), SETTINGS)
    assert kinds(without, with_it) == [
        messages.NEW_CHAIN,
        messages.NEW_SET,
        messages.NEW_RULE,
        messages.NEW_ELEMENTS,
    ]
    assert kinds(with_it, without) == [
        messages.DELETE_ELEMENTS, messages.DELETE_RULE, messages.DELETE_CHAIN, messages.DELETE_SET,
    ]  # fmt: skip


def test_a_policy_that_comes_or_goes_replaces_the_rules_and_the_sets():
    free, restricted = wanted(force(CI), SETTINGS), wanted(force(CI, restricted=["ci"]), SETTINGS)
    own = {"ep.default/ci": restricted.chains["ep.default/ci"]}
    restricted = replace(free, chains=free.chains | own)  # without the change of its DNS
    assert kinds(free, restricted) == [
        messages.NEW_CHAIN,
        messages.NEW_SET,
        messages.DELETE_RULE,
        messages.NEW_RULE,
    ]
    assert kinds(restricted, free) == [
        messages.NEW_CHAIN,
        messages.DELETE_RULE,
        messages.NEW_RULE,
        messages.DELETE_SET,
    ]


def test_rules_that_nobody_knows_are_no_rules_of_ours():
    goal = wanted(force(CI), SETTINGS)
    found = ruleset._recognised("ep.default/ci", None, [attribute(1, attribute(1, b"queue\0"))], goal)
    assert found != goal.chains["ep.default/ci"]
    assert Firewall(goal.table, {"ep.default/ci": found}) != goal


def test_the_sets_of_an_endpoint_that_is_gone_are_found_by_its_rules():
    """It went while no daemon ran, so nobody knows its policy any more."""
    goal = wanted(force(), SETTINGS)
    networks = Access(None, (PortRange(6, 80, 80),), Peers(anyone=True))
    for connections, kinds, count in (
        (Connections(True, opened=(networks,)), EVERY_KIND, 4),
        (Connections(True), (SetKind(True, 6),), 1),
        (Connections(True), (SetKind(True, 4), SetKind(True, 4, 1234)), 2),
        (Connections(False, (networks,)), (), 0),
    ):
        rules = expressions.packed(Program(connections, EVENTS).rules(kinds), "default.old")
        found = ruleset._recognised("ep.default/old", None, rules, goal)
        assert len(sets_of(goal.table, "ep.default/old", found)) == count


class OldKernel:
    """A connection to a kernel that does not know the flags of a table with an owner."""

    port = 7

    def __init__(self):
        self.taken = []

    def read(self, request, read):
        return {}

    def transact(self, requests):
        flags = attributes(bytes(4) + requests[0].body)[2]
        if any(flags):
            raise Refusal(errno.EOPNOTSUPP, "table")
        self.taken.append([each.kind for each in requests])


def test_a_kernel_that_keeps_no_tables_gets_one_without_an_owner():
    kernel = OldKernel()
    table = ruleset._Table(
        SimpleNamespace(connection=kernel), ("inet", "dnsproxy"), ["dnsproxy/macs"], owned=True
    )
    assert not table.claim()
    assert not table.claim()
    assert kernel.taken == [[messages.NEW_TABLE, messages.NEW_SET]] * 2
