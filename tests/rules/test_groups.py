"""A group of networks has the addresses that a search through all of them would find."""

from ipaddress import ip_address, ip_network

from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.rules.groups import Group, Kind


@st.composite
def networks(draw):
    """Draw among few enough numbers that networks overlap and touch."""
    octets = draw(st.lists(st.sampled_from([0, 1, 127, 128, 255]), min_size=4, max_size=4))
    address = bytes(octets) + bytes(draw(st.sampled_from([0, 12])))
    return ip_network((address, draw(st.sampled_from([0, 1, 7, 8, 9, 24, 32]))), strict=False)


members = st.frozensets(st.tuples(networks(), st.lists(networks(), max_size=2).map(tuple)), max_size=4)


@given(st.lists(members, min_size=2, max_size=2), st.lists(networks(), max_size=4))
def test_a_group_has_the_addresses_of_its_present_networks(versions, probes):
    group = Group("name", "text", Kind.NETWORKS)
    addresses = [network[end].packed for network in probes for end in (0, -1)]
    for group.members in versions:
        expected = [
            any(
                ip_address(address) in network and not any(ip_address(address) in hole for hole in holes)
                for network, holes in group.members
            )
            for address in addresses
        ]
        assert [group.has(address) for address in addresses] == expected
        assert group.has_any(addresses) == any(expected)
