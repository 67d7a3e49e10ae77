"""Which endpoints get the clients of another one after an edit, for `dnsproxy diff`."""

from ipaddress import ip_address

import pytest
from helpers.router.home import document

from dnsproxy.rules.successions import successions
from dnsproxy.sources.documents.loading import load

MAC = {"macs": ["02:00:00:00:00:05"]}
EVERYBODY = {"addresses": ["0.0.0.0/0"]}


def table(specs):
    text = "".join(document("Endpoint", name, **spec) for name, spec in specs.items())
    return load([("endpoints.yaml", text)])[0]


@pytest.mark.parametrize(
    ("spec", "new", "expected"),
    [
        ({"units": ["web.service"]}, {"new": {"units": ["web.service"]}}, {"new"}),
        ({"units": ["web.service"]}, {"new": {"units": ["db.service"]}}, {"host"}),
        ({"users": [1000]}, {"new": {"users": [1000]}}, {"new"}),
        ({"users": [1000]}, {"new": {"users": [1001]}}, {"host"}),
        (MAC, {"new": MAC, "all": EVERYBODY}, {"new"}),
        (MAC, {"all": EVERYBODY}, {"all"}),
        (MAC, {}, {None}),
        ({"addresses": ["10.1.0.0/24"]}, {"new": {"addresses": ["10.1.0.0/32"]}}, {"new", None}),
        ({"addresses": ["10.1.0.0/24"]}, {"new": {"addresses": ["10.0.0.0/8"]}}, {"new"}),
        ({"addresses": ["10.1.0.5"]}, {"old": {"addresses": ["10.1.0.6"]}}, {"old", None}),
    ],
)
def test_clients_go_to_whoever_claims_them_next(spec, new, expected):
    before = table({"old": spec})
    successors = successions(before, table(new))[before.named("old")]
    assert {endpoint and endpoint.name for endpoint in successors} == expected


def test_a_device_that_is_no_longer_named_by_its_mac_goes_to_the_network_that_it_is_in():
    neighbours = {bytes([10, 1, 0, 5]): bytes.fromhex("020000000005")}
    before = table({"old": MAC}).on_host((), neighbours)
    after = table({"lan": {"addresses": ["10.1.0.0/24"]}, "all": EVERYBODY}).on_host_of(before)
    assert successions(before, after)[before.named("old")] == {after.named("lan")}


def test_the_link_local_address_of_a_machine_needs_no_endpoint():
    neighbours = {ip_address(each).packed: bytes.fromhex("020000000005") for each in ("10.1.0.5", "fe80::5")}
    before = table({"tv": MAC}).on_host((), neighbours)
    after = table({"lan": {"addresses": ["10.1.0.0/24"]}}).on_host_of(before)
    assert successions(before, after)[before.named("tv")] == {after.named("lan")}
