"""The real daemon before real servers, while the way to them is slow, loses packets, or changes."""

import re
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
import trustme
from helpers.patience import wait_for
from helpers.router.home import BY_RED, BY_UPSTREAM, PIHOLE, PROXY, RED, SPARE, UPSTREAM, ask, home, native

pytestmark = pytest.mark.kernel

POLICY = native("app", "*.good.test")
NUMBERS = count()
DNSDIST = """
setSecurityPollSuffix("")
setACL("0.0.0.0/0")
setLocal("{address}:53")
addTLSLocal("{address}:853", "{pem}", "{pem}")
addDOHLocal("{address}:443", "{pem}", "{pem}", "/dns-query")
newServer("{backend}"):setUp()
addAction(RegexRule("^slow"), DelayAction(300))
"""
FORMS = {"UDP": "{}", "TLS": "tls://{}#dns.test", "HTTPS": "https://{}/dns-query#dns.test"}


@pytest.fixture
def site():
    with home() as made:
        yield made


@pytest.fixture
def spare(site, monkeypatch):
    """A dnsdist at SPARE that has the answers of UPSTREAM. Names that begin with `slow` take 300 ms."""
    authority, pem = trustme.CA(), site.directory / "dns.pem"
    authority.issue_cert("dns.test").private_key_and_cert_chain_pem.write_to_path(pem)
    authority.cert_pem.write_to_path(site.directory / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(site.directory / "ca.pem"))
    config = site.directory / "dnsdist.conf"
    config.write_text(DNSDIST.format(address=SPARE, pem=pem, backend=UPSTREAM))
    site.listener.close()  # It has port 443.
    site.world.popen("dnsdist", "--supervised", "--disable-syslog", "-C", str(config))
    site.await_server(SPARE, "good.test")


def start(site, *servers, **upstream):
    site.apply(POLICY, upstream={"servers": list(servers), **upstream}, firewall={})


def look_up(site, prefix="n"):
    return ask(site.app, f"{prefix}{next(NUMBERS)}.good.test", PROXY)


def filter_world(site, rule):
    site.world.run("nft", f"table ip line {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}")


def test_a_lost_datagram_does_not_hand_a_name_to_the_second_server(site):
    start(site, UPSTREAM, RED, attempt=2.0)
    filter_world(site, f"ip daddr {UPSTREAM} udp dport 53 numgen inc mod 1000 0 drop")
    assert look_up(site) == BY_UPSTREAM


@pytest.mark.usefixtures("spare")
def test_a_slow_name_stays_at_the_first_server_of_a_dnsmasq_with_strict_order(site):
    options = "-kRhz", "--pid-file", "--user=root", "--conf-file=/dev/null", f"--listen-address={PIHOLE}"
    (site.directory / "servers").write_text(f"server={SPARE}\nserver={RED}\n")
    site.pihole.popen("dnsmasq", *options, "--strict-order", f"--conf-file={site.directory}/servers")
    site.await_server(PIHOLE, "good.test")
    start(site, PIHOLE, attempt=1.5)  # A little more than the default, for a busy machine.
    assert {look_up(site) for _ in range(20)} == {BY_UPSTREAM}
    assert {look_up(site, "slow") for _ in range(3)} == {BY_UPSTREAM}
    assert "slow" not in site.asked(RED)


@pytest.mark.usefixtures("spare")
@pytest.mark.parametrize(
    ("form", "verdict"), [("UDP", "drop"), ("UDP", "reject"), ("TLS", "drop"), ("HTTPS", "drop")]
)
def test_no_lookup_fails_when_a_vpn_takes_the_route_and_the_old_address_stays(site, form, verdict):
    start(site, FORMS[form].format(SPARE), attempt=1.0, timeout=4.0)
    site.router.batch([f"link add vpn up type veth peer vpn netns {site.world.pid}"])
    site.router.address("vpn", "10.8.0.2/24")
    site.world.batch(["link set vpn up", "address add 10.8.0.1/24 dev vpn"])
    filter_world(site, f"iifname vpn ip saddr != 10.8.0.2 {verdict}")
    assert {look_up(site) for _ in range(8)} == {BY_UPSTREAM}

    # As wg-quick does it, this changes no address, and no route in the main table.
    site.router.batch(["route add default dev vpn table 7", f"rule add to {SPARE} table 7"])
    assert [look_up(site) for _ in range(8)] == [BY_UPSTREAM] * 8


def test_a_query_in_flight_is_answered_by_the_server_that_a_reload_brings(site):
    start(site, UPSTREAM)
    filter_world(site, f"ip daddr {UPSTREAM} drop")
    with ThreadPoolExecutor() as pool:
        lookup = pool.submit(look_up, site)
        wait_for(lambda: site.admin("GET", "/v1/status")["in-flight"], "the query")
        start(site, RED)
        assert lookup.result() == BY_RED


@pytest.mark.usefixtures("spare")
@pytest.mark.parametrize("form", FORMS)
def test_the_fastest_order_measures_each_server_and_does_not_wait_for_a_dead_one(site, form):
    # With such an attempt, the written order would never ask the second server.
    start(site, FORMS[form].format(SPARE), RED, order="fastest", attempt=20.0)

    def servers_after_a_lookup():
        assert look_up(site) in (BY_UPSTREAM, BY_RED)
        return site.admin("GET", "/v1/status")["upstreams"]

    wait_for(lambda: None not in [each["round-trip-seconds"] for each in servers_after_a_lookup()], "probes")
    assert len(re.findall(r"upstream_round_trip_seconds{.*} 0\.", site.admin("GET", "/metrics"))) == 2
    filter_world(site, f"ip daddr {SPARE} drop")
    assert look_up(site) == BY_RED
    wait_for(lambda: servers_after_a_lookup()[0]["health"] == "failing", "the report")
