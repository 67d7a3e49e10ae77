"""One table of cases, with real packets: a policy means the same under our firewall and under our rules."""

from typing import NamedTuple

import pytest
from helpers.router.restricted_host import ADDRESSES, ALL, WEB, restricted_host

pytestmark = pytest.mark.kernel

WAYS = "our firewall", "init sets", "own table", "config/host", "pod", "dev container"
NOTHING = set()
DENY_TWO = "deny: [198.51.101.0/24, '2001:db8:1::1:0/112']"
DENY_SSH = "deny: [198.51.101.0/24:22, '[2001:db8:1::1:0/112]:22']"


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
    "a denied network": Case([f"allow: ['*.example.com']\n{DENY_TWO}"], ALL),
    "a denied network and a port": Case([f"allow: ['*.example.com:443']\n{DENY_TWO}"], WEB),
    "a new denial": Case(["allow: ['*.example.com']", f"allow: ['*.example.com']\n{DENY_TWO}"], ALL),
    "a removed denial": Case([f"allow: ['*.example.com']\n{DENY_TWO}", "allow: ['*.example.com']"], ALL, ALL),
    "a denied port": Case(
        [f"allow: [{{pattern: '*.example.com', ports: [22, 443]}}]\n{DENY_SSH}"], {"22/tcp", *WEB}, WEB
    ),
    "a grant in a denied network": Case([f"allow: []\n{DENY_TWO}"], ALL, grant="*.example.com"),
    "a grant for a denied port": Case([f"allow: []\n{DENY_SSH}"], {"22/tcp"}, grant="*.example.com:22"),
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
    with pytest.MonkeyPatch.context() as patch:
        if request.param in ("pod", "dev container"):
            patch.setenv("DNSPROXY_IMAGE", "1")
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


@pytest.mark.parametrize(
    ("policy", "error"),
    [
        (f"allow: ['*.example.com']\n{DENY_SSH}", "cannot hold all ports but these"),
        ("allow: [one.example.com:443/TLS]", "write /TCP in place of /TLS"),
    ],
    ids=["a denied port beside all ports", "a server name"],
)
def test_what_only_our_firewall_can_do_is_an_error_elsewhere(host, policy, error):
    assert host.edit("allow: [one.example.com:22]") == ""
    host.look_up("one")
    said = host.edit(policy)
    code, checked = host.dnsproxy("check")
    if host.way == "our firewall":
        assert (said, code) == ("", 0)
    else:
        assert (error in said, error in checked, code) == (True, True, 3)
        assert open_services(host) == [{"22/tcp"}, NOTHING]


def test_a_grant_for_all_ports_opens_no_denied_one(host):
    assert host.edit(f"allow: []\n{DENY_SSH}") == ""
    has_firewall = host.way == "our firewall"
    code, said = host.dnsproxy("allow", "two.example.com", "--for", "1h", "-e", "host")
    assert (code == 0, "give the grant a port" in said) == (has_firewall, not has_firewall)
    code, said = host.dnsproxy("allow", "*.example.com", "--for", "1h", "-e", "host")
    assert (code, "give the grant a port" in said) == (0, not has_firewall)
    for name in ADDRESSES:
        host.look_up(name)
    assert open_services(host) == [ALL, ALL - {"22/tcp"} if has_firewall else NOTHING]
    assert (host.dnsproxy("why", "two.example.com:443")[0] == 0) == has_firewall


def test_why_names_the_denied_network(host):
    assert host.edit(f"allow: ['*.example.com']\n{DENY_TWO}") == ""
    assert host.look_up("two") == ADDRESSES["two"]
    for target in "two.example.com", "two.example.com:443", ADDRESSES["two"][1]:
        code, said = host.dnsproxy("why", target, "-e", "host")
        assert (code, "whichever name leads there" in said, "deny[" in said) == (1, True, True), said
    assert "not enforced" not in host.dnsproxy("check")[1]
