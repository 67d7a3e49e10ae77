"""A flood of queries hurts only its sender."""

import re
import time

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.flooded_home import ask_once, client_socket, flood, flooded_home
from helpers.router.home import BY_UPSTREAM, PROXY, RED, ask, connects

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]


@pytest.fixture
def home():
    with flooded_home() as made:
        yield made


def dropped_in_kernel(home):
    rules = home.router.run("nft", "list", "chain", "inet", "dnsproxy", "dnsproxy/dns").stdout
    return sum(map(int, re.findall(r"counter packets (\d+)", rules)))


def has_flooders(home):
    return "elements" in home.elements("dnsproxy/flooding4")


@pytest.mark.parametrize("server", [PROXY, RED], ids=["to the proxy", "intercepted"])
def test_a_bystander_gets_every_answer_and_the_sender_is_named(home, server):
    with client_socket(home.app) as sock, flood(home, home.pihole, "a dead server", 20_000, server):
        deadline = time.monotonic() + PATIENCE
        while dropped_in_kernel(home) < 50_000:
            assert time.monotonic() < deadline
            assert {ask_once(sock, server)[0] for _ in range(50)} == {BY_UPSTREAM}
        assert connects(home.app, BY_UPSTREAM)
        assert ask(home.app, "denied.test", server) == "NXDOMAIN"

    (row,) = home.admin("GET", "/v1/status")["floods"]
    assert (row["kind"], row["endpoint-id"], row["address"]) == ("queries", "default/everybody", "10.10.0.53")
    status = home.dnsproxy("status", "--config", home.config, check=False).stdout
    assert "default/everybody at 10.10.0.53 sends more DNS queries" in status

    wait_for(lambda: not has_flooders(home), "the end of the limit")
    wait_for(lambda: home.admin("GET", "/v1/status")["in-flight"] == 0, "the end of the flood's queries")
    assert ask(home.pihole, "www.good.test", server) == BY_UPSTREAM


def test_the_limit_is_renewed_before_it_ends(home):
    left = []

    def is_renewed():
        listed = home.elements("dnsproxy/flooding4")
        if left:
            assert "elements" in listed, "the limit has lapsed"
        left.extend(map(int, re.findall(r"expires (\d+)s", listed)))
        return len(left) > 1 and 0 < left[-2] < left[-1]

    with flood(home, home.pihole, "a dead server", 20_000):
        wait_for(is_renewed, "a later end of the limit")


def test_a_burst_is_no_flood(home):
    queries = home.directory / "burst.txt"
    queries.write_text("".join(f"burst{number}.denied.test A\n" for number in range(30_000)))
    options = "-s", PROXY, "-d", str(queries), "-n", "1", "-q", "3000", "-t", "30", "-b", "8192"
    said = home.app.run("dnsperf", *options, timeout=2 * PATIENCE).stdout
    assert "SERVFAIL" not in said
    assert home.admin("GET", "/v1/status")["queries"]["denied"] == 30_000
    assert home.admin("GET", "/v1/status")["floods"] == []
    assert not has_flooders(home)
