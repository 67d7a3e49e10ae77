from __future__ import annotations

from ipaddress import ip_network

import pytest

from dnsproxy.rules.peers import ANYONE, NOBODY, UNKNOWN, Access, Peers, merged
from dnsproxy.rules.ports import EVERY_PORT
from dnsproxy.wire.addresses import from_text as address

# What the firewall makes of them is tested in tests/kernel/test_firewall_kernel.py.

TEN = ip_network("10.0.0.0/8")
ALL = ip_network("0.0.0.0/0")


@pytest.mark.parametrize(
    ("peers", "ours", "inside", "outside"),
    [
        (ANYONE, True, True, True),
        (NOBODY, False, False, False),
        (UNKNOWN, None, False, False),
        (Peers(networks=((TEN, ()),)), None, True, False),
        (Peers(networks=((TEN, (ip_network("10.1.0.0/16"),)),)), None, False, False),
        (Peers(networks=((TEN, (ip_network("10.2.0.0/16"),)),)), None, True, False),
        (Peers(networks=((ALL, ()),)), True, True, True),
        (Peers(networks=((ALL, (TEN,)),)), None, False, True),
    ],
)
def test_what_peers_cover(peers, ours, inside, outside):
    assert peers.covers(None) is ours
    assert peers.covers(address("10.1.0.53")) is inside
    assert peers.covers(address("192.0.2.53")) is outside


def test_an_address_of_the_other_family_is_outside():
    assert Peers(networks=((TEN, ()),)).covers(address("fd00::53")) is False


def test_peers_are_told_in_few_words():
    assert str(ANYONE) == "every address"
    assert str(Peers(networks=((TEN, (ip_network("10.1.0.0/16"),)),), entities=("host",))) == (
        "host, 10.0.0.0/8 except 10.1.0.0/16"
    )
    assert (
        str(Peers(networks=((TEN, ()),) * 9)) == "10.0.0.0/8, 10.0.0.0/8, 10.0.0.0/8, 10.0.0.0/8 and 5 more"
    )


def test_access_is_equal_whatever_rule_says_so():
    assert Access("one rule", EVERY_PORT, ANYONE) == Access("another", EVERY_PORT, ANYONE)
    assert len({Access("one rule", EVERY_PORT, ANYONE), Access("another", EVERY_PORT, ANYONE)}) == 1


def test_access_with_the_same_ports_is_one():
    web, dns = ((6, 80, 80),), ((17, 53, 53),)
    ten, everywhere = Peers(networks=((TEN, ()),)), Peers(networks=((ALL, ()),), entities=("world",))
    found = merged(
        [Access("a", web, ten), Access("b", dns, ten), Access("c", web, everywhere), Access("d", web, ten)]
    )
    both = Peers(networks=((TEN, ()), (ALL, ())), entities=("world",))
    assert found == (Access("a", web, both), Access("b", dns, ten))
