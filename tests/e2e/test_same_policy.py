"""One table of cases, with real packets: a policy means the same under our firewall and under our rules."""

from typing import NamedTuple

import pytest
from helpers.router.restricted_host import ADDRESSES, restricted_host

pytestmark = pytest.mark.kernel

WAYS = "our firewall", "init sets", "own table", "config/host", "pod", "dev container"
ALL = {"22/tcp", "443/tcp", "443/udp", "8000/tcp", "8000/udp", "8002/tcp", "8003/tcp", "ping"}
WEB = {"443/tcp", "443/udp"}
NOTHING = set()


class Case(NamedTuple):
    """Policies that follow each other, and what is open at the end at the addresses of the two names.

    The names are looked up only under the first policy, after the grant.
    """

    policies: list[str]
    one: set[str]
    two: set[str] = NOTHING
    grant: str = ""
    revokes: bool = False


CASES = {
    "no name": Case(["allow: []"], NOTHING),
    "no port": Case(["allow: [one.example.com]"], ALL),
    "a port": Case(["allow: [one.example.com:443]"], WEB),
    "a protocol": Case(["allow: [one.example.com:443/UDP]"], {"443/udp"}),
    "a range": Case(["allow: [one.example.com:8000-8002/TCP]"], {"8000/tcp", "8002/tcp"}),
    "a ping": Case(["allow: [{name: one.example.com, ports: [ping]}]"], {"ping"}),
    "a ping and a port": Case(["allow: [{name: one.example.com, ports: [ping, 22]}]"], {"ping", "22/tcp"}),
    "an empty list of ports": Case(["allow: [{name: one.example.com, ports: []}]"], NOTHING),
    "only a lookup": Case(["allow: []\nresolve: [one.example.com]"], NOTHING),
    "two entries": Case(["allow: [one.example.com:22, '*.example.com:443']"], {"22/tcp", *WEB}, WEB),
    "with and without a port": Case(["allow: [one.example.com, '*.example.com:443']"], ALL, WEB),
    "a denied name": Case(["allow: ['*.example.com:443']\ndeny: [two.example.com]"], WEB),
    "a removed name": Case(["allow: ['*.example.com:443']", "allow: [one.example.com:443]"], WEB),
    "a changed port": Case(["allow: [one.example.com:443]", "allow: [one.example.com:22]"], {"22/tcp"}),
    "a first port": Case(["allow: [one.example.com]", "allow: [one.example.com:443]"], WEB),
    "no port any more": Case(["allow: [one.example.com:443]", "allow: [one.example.com]"], ALL),
    "a grant": Case(["allow: []"], ALL, grant="one.example.com"),
    "a grant for a port": Case(
        ["allow: [one.example.com:22]"], {"22/tcp", *WEB}, WEB, grant="*.example.com:443"
    ),
    "a revoked grant": Case(
        ["allow: [one.example.com:22]"], {"22/tcp"}, grant="*.example.com:443", revokes=True
    ),
}


@pytest.fixture(scope="module", params=WAYS)
def running(request):
    with restricted_host(request.param) as made:
        yield made


@pytest.fixture
def host(running):
    yield running
    revoke_grants(running)


def revoke_grants(host):
    for grant in host.site.admin("GET", "/v1/grants"):
        host.site.admin("DELETE", f"/v1/grants/{grant['number']}")


def open_services(host):
    """Return what is open at each name's addresses, which has to be the same for both IP versions."""
    found = []
    for four, six in ADDRESSES.values():
        found.append(host.open_services(four))
        assert host.open_services(six) == found[-1]
    return found


@pytest.mark.parametrize("case", CASES.values(), ids=list(CASES))
def test_the_same_packets_pass(host, case):
    first, *later = case.policies
    assert host.edit(first) == ""
    if case.grant:
        code, said = host.dnsproxy("allow", case.grant, "--for", "1h", "-e", "host")
        assert code == 0, said
    for name in ADDRESSES:
        host.look_up(name)
    for policy in later:
        assert host.edit(policy) == ""
    if case.revokes:
        revoke_grants(host)
    assert open_services(host) == [case.one, case.two]
