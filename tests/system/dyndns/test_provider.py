"""DynDNS against a real provider: `make test-release PARTS=provider`.

`at_provider()` is the number of updates in the provider's log, followed by the addresses in its zone.
"""

import re
from itertools import count
from pathlib import Path

import pytest
import yaml
from helpers.router import pihole
from system.box import Box
from system.dyndns.customer import Customer, ipv4, ipv6
from system.dyndns.provider import PASSWORD, Provider

pytestmark = pytest.mark.release

GUIDE = Path(__file__).parents[3] / "docs/dyndns.md"
FOREIGN = "84.130.18.9"
HOST_NUMBERS = count()


@pytest.fixture(scope="module")
def provider(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("provider") / "box") as box:
        yield Provider(box)


@pytest.fixture
def home(provider, tmp_path_factory):
    host = f"home{next(HOST_NUMBERS)}"
    with Customer(provider, host, tmp_path_factory.mktemp(host)) as customer:
        yield customer


def is_up_to_date(home):
    return re.search(r"state +up to date", home.shown())


def test_the_first_commands_of_the_guide_send_one_update(home):
    once = "dyndns", "--once", "--fqdn", home.fqdn, "--password-file", home.password_file
    assert home.dnsproxy(*once, "--dry-run", check=False).returncode == 1
    assert home.at_provider() == (0,)
    for _ in range(2):
        home.dnsproxy(*once)
        assert home.at_provider() == (1, ipv4(20))


def test_each_change_is_one_update_and_a_restart_is_none(home):
    home.write_domain(families=["ipv4", "ipv6"])
    home.start()
    assert home.at_provider() == (1, ipv4(20), ipv6(20))

    home.pass_minutes(10)
    home.reconnect(ipv4(21), ipv6(21))
    assert home.at_provider() == (2, ipv4(21), ipv6(21))

    # If only one family has changed, the reply has two lines: `good` and `nochg`.
    home.pass_minutes(10)
    home.reconnect(ipv4(22))
    assert home.at_provider() == (3, ipv4(22), ipv6(21))
    assert is_up_to_date(home)
    home.pass_minutes(10)
    home.reconnect(ipv6(22))
    assert home.at_provider() == (4, ipv4(22), ipv6(22))

    home.stop()
    home.start("dyndns")
    home.stop("KILL")
    home.start()
    home.pass_minutes(70)
    assert home.at_provider() == (4, ipv4(22), ipv6(22))
    assert is_up_to_date(home)


def test_the_guides_source_gives_a_suffix_the_prefix_of_the_inside_network(provider, home):
    provider.box.sh(f"""
        ip -n {home.host} link add br0 up type veth peer name device
        ip -n {home.host} link set device up
        for address in 2003:c8:0:7::1 fd00:7::1; do ip -n {home.host} address add $address/64 dev br0; done
    """)
    suffix, sources = re.search(
        r"such as `(::.*?)`.*?`(sources: .*?)`", GUIDE.read_text(), re.DOTALL
    ).groups()
    home.write_domain(families=["ipv6"], suffix=suffix, **yaml.safe_load(sources))
    home.start()
    assert home.at_provider() == (1, "2003:c8:0:7:1:2:3:4")


def test_a_wrong_password_is_sent_once(home):
    home.password_file.write_text("wrong")
    home.write_domain()
    home.start()
    assert "halted" in home.shown()
    home.stop()
    home.start()
    home.reconnect(ipv4(21))
    home.pass_minutes(30)
    assert home.at_provider() == (1,)

    home.password_file.write_text(PASSWORD)
    home.pass_minutes(10)
    assert home.at_provider() == (2, ipv4(21))


def test_a_disabled_host_is_halted_until_it_is_resumed(provider, home):
    provider.change_host(home.host, available=False)
    home.write_domain()
    home.start()
    assert "halted" in home.shown()
    provider.change_host(home.host, available=True)
    home.pass_minutes(10)
    assert home.at_provider() == (1,)

    home.dnsproxy("domains", "resume", home.fqdn)
    home.await_requests(2)
    assert home.at_provider() == (2, ipv4(20))


def test_a_blocked_host_waits_for_an_hour(provider, home):
    home.write_domain()
    home.start()
    provider.change_host(home.host, abuse=True)  # This provider also deletes the records then.
    home.pass_minutes(10)
    home.reconnect(ipv4(21))
    home.pass_minutes(50)
    assert home.at_provider() == (2,)
    assert "abuse" in home.shown()

    provider.change_host(home.host, abuse=False)
    home.pass_minutes(25)
    assert home.at_provider() == (3, ipv4(21))


def test_an_update_is_repeated_after_an_outage(provider, home):
    home.write_domain(sources={"ipv4": ["gateway"]})  # The site also plays the services that tell an address.
    home.start()
    home.pass_minutes(10)
    with provider.outage():
        home.reconnect(ipv4(21))
        home.pass_minutes(15)
        assert "502" in home.shown()
    assert home.at_provider() == (2, ipv4(20))
    home.pass_minutes(30)
    assert home.at_provider() == (3, ipv4(21))


def test_a_record_that_somebody_changes_is_repaired_once(provider, home):
    home.write_domain()
    home.start()
    home.pass_minutes(10)
    provider.overwrite(home.host, FOREIGN)
    home.pass_minutes(95)
    assert home.at_provider() == (2, ipv4(20))

    provider.overwrite(home.host, FOREIGN)
    home.pass_minutes(95)
    assert home.at_provider() == (2, FOREIGN)
    assert "wrong in DNS" in home.shown()

    home.dnsproxy("domains", "force", home.fqdn)
    home.await_requests(3)
    assert home.at_provider() == (3, ipv4(20))


@pytest.mark.parametrize(
    ("options", "command"),
    [((), "run"), (pihole.HABITS, "run"), (pihole.HABITS, "dyndns")],
    ids=["dnsmasq", "Pi-hole", "Pi-hole without the proxy"],
)
def test_a_changed_record_is_repaired_behind_a_further_cache(provider, home, options, command):
    home.ask_through_dnsmasq(*options)
    home.write_domain()
    home.start(command)
    home.pass_minutes(10)
    provider.overwrite(home.host, FOREIGN)
    home.pass_minutes(95)
    assert home.at_provider() == (2, ipv4(20))
