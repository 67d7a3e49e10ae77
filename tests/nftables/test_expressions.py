from __future__ import annotations

import pytest

from dnsproxy.errors import KernelError
from dnsproxy.firewall.chains import ACCEPT, Limit, Log, Lookup, Match
from dnsproxy.firewall.endpoint import Program
from dnsproxy.firewall.settings import EVENTS
from dnsproxy.linux import netlink
from dnsproxy.linux.netlink import attribute, nested, text_of
from dnsproxy.nftables import expressions
from dnsproxy.rules.peers import EVERY_KIND, Connections

# That the kernel has what the text of a rule says is tested in tests/kernel/test_firewall_kernel.py.


def names(rule):
    """Return the names of the expressions of a rule."""
    (packed,) = expressions.packed((rule,), "default.ci")
    return [text_of(netlink.attributes(each, 0)[1]) for each in nested(packed)]


def test_a_field_that_only_some_packets_have_is_loaded_behind_a_comparison():
    assert names((Match("th dport", "53"), ACCEPT)) == ["payload", "cmp", "immediate"]
    assert names((Match("udp dport", "53"), ACCEPT)) == ["meta", "cmp", "payload", "cmp", "immediate"]


def test_what_was_compared_once_is_not_compared_again():
    both = (Match("udp sport", "68"), Match("udp dport", "67"), ACCEPT)
    assert names(both) == ["meta", "cmp", "payload", "cmp", "payload", "cmp", "immediate"]


@pytest.mark.parametrize("name", ["default.ci", "default.ic", "a.b", "n" * 130, "m" * 130])
def test_a_rule_from_a_sample_is_what_packing_it_would_give(name):
    fresh = expressions._samples.__wrapped__
    rules = Program(Connections(restricted=True), EVENTS).rules(EVERY_KIND)
    assert expressions.packed(rules, name) == list(fresh(rules, name))


def test_rules_are_the_same_whatever_the_order_of_their_attributes_and_with_more_of_them():
    (wanted,) = expressions.packed(((Limit(5), Log("x", 7)),), "")
    expression = [netlink.attributes(each, 0) for each in nested(wanted)]

    def listed(change):
        parts = [list(netlink.attributes(each[2], 0).items()) for each in expression]
        return b"".join(
            attribute(1, attribute(1, each[1]) + attribute(2, _joined(change(part))))
            for each, part in zip(expression, parts, strict=True)
        )

    assert expressions.same([listed(lambda part: part)], [wanted])
    assert expressions.same([listed(lambda part: [*part[::-1], (77, b"new")])], [wanted])
    assert not expressions.same([listed(lambda part: part[1:])], [wanted])
    assert not expressions.same([listed(lambda part: [(part[0][0], b"else"), *part[1:]])], [wanted])
    assert not expressions.same([], [wanted])
    assert not expressions.same([wanted + wanted], [wanted])


def _joined(attributes):
    return b"".join(attribute(kind, value) for kind, value in attributes)


def test_fields_of_a_key_lie_in_registers_one_after_the_other():
    assert [expressions._register(words) for words in (0, 1, 2, 4, 5)] == [1, 9, 10, 2, 13]
    assert names((Lookup(("ip6 daddr", "meta l4proto", "th dport"), "s"),)) == [
        "meta", "cmp", "payload", "meta", "payload", "lookup",
    ]  # fmt: skip


def test_a_control_group_that_is_not_there_is_an_error():
    with pytest.raises((KernelError, FileNotFoundError)):
        expressions.cgroup_number("no/such/group")
