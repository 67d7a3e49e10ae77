"""Real programs give the same results without dnsproxy and under their policies, whenever they resolved.

The tests are the life of one server and one device behind it, in order. All programs share each wait.
"""

import json

import pytest
from system.box import Box, wait_for
from system.programs.catalogue import CURL, PROGRAMS
from system.programs.internet import Internet
from system.programs.office import PLACES, Office
from system.programs.zone import SEARCH_DOMAIN, Host, Zone

# The grace is well above the longest pause of a program that keeps using an address.
SHORT_TIMES = "cache: {minimum_ttl: 5}\nzombies: {grace: 40}\n"
ADMIN = "curl", "--silent", "--unix-socket", "/run/dnsproxy/admin.sock", "--request"
FORBIDDEN = Host("forbidden.example.org")
OTHER_CUSTOMER = Host("other.edge.cdn.example")
CONTROL = Host("control.example.org", restless=True)  # allowed, looked up once, and then left alone
PLANTED = Host("planted.example.org")  # allowed, and never used


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    hosts = [
        FORBIDDEN,
        OTHER_CUSTOMER,
        CONTROL,
        PLANTED,
        *(host for program in PROGRAMS for host in program.hosts),
    ]
    zone = Zone(hosts, (record for program in PROGRAMS for record in program.records))
    with Box(tmp_path_factory.mktemp("programs") / "box") as box:
        yield Office(box, Internet(box, zone), PROGRAMS)


def visit(office, place, site, address=None):
    """Return what becomes of a request. With an address, the site is not looked up."""
    option = f"--resolve {site}:443:{address}" if address else ""
    code = office.output(place, f"{CURL} {option} https://{site}/ >/dev/null 2>&1 && echo 0 || echo $?")
    return {"0": "ok", "6": "denied", "7": "refused", "35": "reset"}.get(code, f"exit code {code}")


def forbidden_visits(office):
    """Try a forbidden site by name, by address and at a checked site's address; then a CDN's customer."""
    zone = office.internet.zone
    own, shared = zone.addresses(FORBIDDEN.name)[0], zone.addresses("lb-www.checked.example")[0]
    return {
        place: [
            visit(office, place, FORBIDDEN.name),
            visit(office, place, FORBIDDEN.name, own),
            visit(office, place, FORBIDDEN.name, shared),
            visit(office, place, OTHER_CUSTOMER.name),
        ]
        for place in PLACES
    }


def assert_only_the_programs_work(office):
    failures = office.failures()
    assert not failures, report(office, failures)
    assert forbidden_visits(office) == {place: ["denied", "refused", "reset", "denied"] for place in PLACES}


def report(office, failures):
    reasons = [office.output("host", f"dnsproxy why {place}") for place in PLACES]
    return "\n".join([*(f"{name}: {output}" for name, output in failures.items()), *reasons])


def test_without_dnsproxy(office):
    assert office.failures() == {}
    assert forbidden_visits(office) == {place: ["ok"] * 4 for place in PLACES}


def test_under_the_learned_policy(office):
    server = office.server
    server.follow("install.md", "Install with pip", SOURCE="/root/dnsproxy-*.whl")
    office.init("host")
    office.init("router --inside lan")
    server.sh(f"cat >>/etc/dnsproxy/dnsproxy.yaml <<END\n{SHORT_TIMES}END\nsystemctl restart dnsproxy")
    server.follow("router.md", "2. Watch the device")
    office.restart_programs()
    assert office.failures(lambda program: not program.allow) == {}

    server.follow("host.md", "3. Restrict it")
    server.follow("router.md", "3. Restrict it")
    office.allow(
        [
            f"{CONTROL.name}:443",
            f"{PLANTED.name}:443",
            *(entry for program in PROGRAMS for entry in program.allow),
        ]
    )
    assert_only_the_programs_work(office)


def test_the_learned_policy_has_the_names_that_the_programs_wanted(office):
    learned = office.server.sh("cat /etc/dnsproxy/policies.d/learned_*")
    assert "shop.example.com:443" in learned
    assert "cdn.example" not in learned
    assert {line for line in learned.splitlines() if SEARCH_DOMAIN in line and "db." not in line} == set()
    assert "no name led there" not in learned


def test_after_the_leases_have_ended(office):
    """The control is the last address to be used, so every other idle one could have closed before it.

    The admin API hurries the collections and the passes over the connections. The soak has the real timers.
    """
    (address,) = office.internet.zone.addresses(CONTROL.name)
    assert [visit(office, place, CONTROL.name) for place in PLACES] == ["ok", "ok"]
    office.internet.rotate(only_restless=True)

    def has_closed():
        office.server.run(*ADMIN, "POST", "http://admin/v1/conntrack/pass")
        office.server.run(*ADMIN, "DELETE", "http://admin/v1/lookups?matchpattern=nobody.invalid")
        return f"{address} . tcp" not in office.server.run("nft", "list", "table", "inet", "dnsproxy").stdout

    assert not has_closed()
    wait_for(has_closed, "the end of the control's lease", 720)
    assert [visit(office, place, CONTROL.name, address) for place in PLACES] == ["refused", "refused"]
    assert_only_the_programs_work(office)


def test_after_the_addresses_have_rotated(office):
    office.internet.rotate()
    assert_only_the_programs_work(office)
    for site in "www.example.com", "www.checked.example", "blog.checked.example":
        new = {(site, address) for address in office.internet.zone.addresses(f"lb-{site}")}
        assert new & office.internet.visits()


def test_after_a_restart_of_the_daemon(office):
    """The device's caches still have the aliases, and ask only for their targets."""
    office.server.run("systemctl", "restart", "dnsproxy")
    office.internet.outlast_caches()
    assert_only_the_programs_work(office)


def test_without_the_unused_entries(office):
    """Their record has survived the restart. The reboot below then has all programs start without them."""
    listed = []
    for place in PLACES:
        found = json.loads(office.server.sh(f"dnsproxy endpoints show {place} --unused 10s -o json"))
        names = {entry["text"] for entry in found["unused"]}
        assert PLANTED.name in names
        assert CONTROL.name not in names
        listed += found["unused"]
    print("unused:", *(f"{entry['at']} {entry['text']}" for entry in listed), sep="\n")
    office.delete_lines({entry["at"] for entry in listed})
    assert [visit(office, place, PLANTED.name) for place in PLACES] == ["denied", "denied"]
    assert_only_the_programs_work(office)


def test_after_a_reboot(office):
    """The addresses rotate meanwhile, so that no stored one makes up for a lookup that the daemon missed."""
    office.server.halt()
    office.internet.rotate()
    office.server.boot()
    assert_only_the_programs_work(office)
