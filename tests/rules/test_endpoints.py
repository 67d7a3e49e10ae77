from __future__ import annotations

from ipaddress import ip_address, ip_network

from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.rules.endpoints import HOST_LABEL, Endpoint, EndpointTable, built_in_host, conflicts
from dnsproxy.wire.addresses import from_text as address


def endpoint(name, *prefixes, **more):
    return Endpoint("default", name, {}, tuple(map(ip_network, prefixes)), **more)


def table(*endpoints, host_addresses=()):
    return EndpointTable(endpoints, built_in_host(), map(address, host_addresses))


def name_at(where, text):
    found = where.find(address(text))
    return found and found.name


def test_the_host_has_its_addresses_and_the_loopback_ranges():
    where = table(endpoint("pods", "10.0.0.0/8"), host_addresses=["10.0.0.1", "fe80::1"])
    assert [name_at(where, text) for text in ("10.0.0.1", "fe80::1", "127.0.0.1", "127.9.9.9", "::1")] == [
        "host"
    ] * 5
    assert name_at(where, "10.0.0.2") == "pods"


def test_an_endpoint_with_a_prefix_at_least_as_specific_takes_an_address_from_the_host():
    where = table(endpoint("one", "10.0.0.1"), endpoint("two", "127.0.0.2"), endpoint("net", "127.0.0.0/8"),
                  host_addresses=["10.0.0.1"])  # fmt: skip
    assert [name_at(where, text) for text in ("10.0.0.1", "127.0.0.2", "127.0.0.3")] == ["one", "two", "net"]


def test_other_addresses_of_the_host_leave_the_endpoints_as_they_are():
    first = table(endpoint("pods", "10.0.0.0/8"), host_addresses=["10.0.0.1"])
    second = first.with_host_addresses([address("10.0.0.7")])
    assert (name_at(second, "10.0.0.1"), name_at(second, "10.0.0.7")) == ("pods", "host")
    assert name_at(first, "10.0.0.7") == "pods"
    assert second.endpoints == first.endpoints
    assert second.host is first.host


def test_the_endpoints_include_the_host():
    where = table(endpoint("a", "10.0.0.1"))
    assert [each.key for each in where.endpoints] == ["default/host", "default/a"]
    assert where.host.labels == {HOST_LABEL: ""}
    assert not where.host.declared


def test_a_prefix_a_name_or_a_machine_of_two_endpoints_is_a_conflict_that_names_both():
    mac = bytes.fromhex("520000000001")
    found = conflicts([
        endpoint("a", "10.0.0.0/24"), endpoint("b", "10.0.0.0/24"), endpoint("a", "10.0.0.2"),
        Endpoint("default", "c", {}, (), macs=(mac,)), Endpoint("default", "d", {}, (), macs=(mac,)),
    ])  # fmt: skip
    assert [str(each) for each in found] == [
        "default/a and default/b both use the prefix 10.0.0.0/24",
        "default/a and default/a both use the name default/a",
        "default/c and default/d both use the MAC address 52:00:00:00:00:01",
    ]


def test_endpoints_that_are_added_keep_every_address_that_no_document_claims():
    free, one, box = (
        endpoint("everybody", "0.0.0.0/0"),
        endpoint("one", "10.0.0.1"),
        endpoint("box", "10.0.1.1"),
    )
    both = table(free, one, box).beside([endpoint("ci", "10.0.0.1", "10.0.0.2"), endpoint("box", "10.0.1.2")])
    asked = ["10.0.0.1", "10.0.0.2", "10.0.1.1", "10.0.1.2", "10.9.9.9"]
    assert [name_at(both, text) for text in asked] == ["one", "ci", "box", "box", "everybody"]


def test_a_later_endpoint_does_not_merge_into_a_pod_of_its_name():
    both = table(endpoint("a", "10.0.0.1", managed=True)).beside([endpoint("a", "10.0.0.2")])
    assert [name_at(both, text) for text in ("10.0.0.1", "10.0.0.2")] == ["a", "a_files"]


def test_the_same_prefix_twice_in_one_endpoint_is_no_conflict():
    assert list(conflicts([endpoint("a", "10.0.0.1", "10.0.0.1/32")])) == []


_V4 = ["10.0.0.0/8", "10.1.0.0/16", "10.1.2.0/24", "10.1.2.128/25", "10.1.2.3/32", "0.0.0.0/0", "10.1.2.2/31"]
_PREFIXES = st.sampled_from([*_V4, "fd00::/8", "fd00::/64", "fd00::5/128"])


@given(
    st.sets(_PREFIXES, max_size=6),
    st.sampled_from(["10.1.2.3", "10.1.2.2", "10.1.2.200", "10.9.9.9", "192.0.2.1", "fd00::5", "fd00::6"]),
)
def test_finds_what_comparing_with_every_prefix_finds(prefixes, text):
    where = table(*(endpoint(f"e{number}", prefix) for number, prefix in enumerate(sorted(prefixes))))
    holding = [each for each in map(ip_network, prefixes) if ip_address(text) in each]
    expected = max(holding, key=lambda network: network.prefixlen, default=None)
    found = where.find(address(text))
    assert (found.prefixes[0] if found else None) == expected


def test_a_machine_is_the_same_endpoint_whatever_address_it_uses():
    mac, other = bytes.fromhex("525400123456"), bytes.fromhex("525400123457")
    neighbours = {}
    tv = Endpoint("default", "tv", {}, (), macs=(mac,))
    everybody = Endpoint("default", "everybody", {}, (ip_network("0.0.0.0/0"),))
    table = EndpointTable([tv, everybody], built_in_host()).on_host([], neighbours)
    assert table.depends_on_machine(address("192.0.2.7"))
    assert table.find(address("192.0.2.7")) is everybody
    neighbours[address("192.0.2.7")] = neighbours[address("2001:db8::7")] = mac
    neighbours[address("192.0.2.8")] = other
    assert not table.depends_on_machine(address("192.0.2.7"))
    assert table.find(address("192.0.2.7")) is table.find(address("2001:db8::7")) is tv
    assert table.find(address("192.0.2.8")) is everybody
    assert table.find(address("2001:db8::8")) is None


def test_an_endpoint_is_found_by_its_key_or_by_a_name_that_only_one_has():
    keys = (("a", "ci"), ("b", "ci"), ("a", "web"))
    where = table(*(Endpoint(namespace, name, {}, ()) for namespace, name in keys))
    assert where.named("web").key == "a/web"
    assert where.named("b/ci").key == "b/ci"
    assert where.named("ci") is None
    assert where.named("none") is None
