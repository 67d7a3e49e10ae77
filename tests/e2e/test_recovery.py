"""After a fault outside has ended, the real daemon works like one that never had it."""

import os
import re
import shutil
import signal
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from helpers.commands.file_limit import file_limit
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites
from helpers.router.home import ask, connects, document

pytestmark = pytest.mark.kernel

PROXY = "10.1.0.1"
ZONES = {"open.test": sites.numbered(30)}
RULES = """
flush ruleset
table ip mine {
  set allowed { type ipv4_addr; }
  chain forward {
    type filter hook forward priority 0
    ct state established accept
    ip daddr @allowed accept
    reject with tcp reset
  }
}
"""
BEFORE_ROUTINE_REPAIR = 25  # seconds; the timers of the repair and the file watcher would hide a lost event


@pytest.fixture
def site():
    with sites.site() as made, made.serve():
        made.server = made.nsd(ZONES)
        load(made, RULES)
        yield made


@pytest.fixture
def small_disk(site):
    folder = site.directory / "state"
    folder.mkdir()
    site.router.run("mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(folder))  # It ends with the router.


def load(site, rules):
    site.router.run("nft", "-f", "-", stdin=rules)


def policy(*numbers, **spec):
    allow = [{"matchName": f"n{number}.open.test", "set": "ip#mine#allowed"} for number in numbers]
    selector = {"matchLabels": {"app": "test"}}
    return document("EgressPolicy", "test", endpointSelector=selector, allow=allow, **spec)


def look_up(site, number):
    return ask(site.client, f"n{number}.open.test", PROXY)


def in_set(site):
    listed = site.router.run("nft", "list set ip mine allowed").stdout
    return set(map(int, re.findall(r"198\.51\.100\.(\d+)", listed)))


def await_set(site, numbers):
    wait_for(lambda: in_set(site) == numbers, f"the addresses {numbers}", BEFORE_ROUTINE_REPAIR)


def status(site):
    return site.admin("GET", "/v1/status")


@contextmanager
def paused(site):
    site.proxy.send_signal(signal.SIGSTOP)
    try:
        wait_for(lambda: "(stopped)" in Path(f"/proc/{site.proxy.pid}/status").read_text())
        yield
    finally:
        site.proxy.send_signal(signal.SIGCONT)


def netlink_overflows(site):
    addresses = ",".join(f"10.9.{number // 250}.{number % 250}" for number in range(30_000))
    repairs = status(site)["sets"]["repairs"]
    with paused(site):
        load(site, f"table ip big {{ set s {{ type ipv4_addr; elements = {{ {addresses} }}; }}; }}")
    wait_for(lambda: status(site)["sets"]["repairs"] > repairs, "a repair", BEFORE_ROUTINE_REPAIR)
    site.admin("POST", "/v1/sets/resync")


def rules_and_conntrack_are_gone(site):
    load(site, "flush ruleset")
    site.await_log("a set is not enforced")
    sites.ask_admin(site.directory / "admin.sock", "POST", "/v1/conntrack/pass")
    assert look_up(site, 2) == "SERVFAIL"
    load(site, RULES)


def server_is_down(site):
    site.server.terminate()
    site.server.wait(PATIENCE)
    wait_for(lambda: not site.world.run("ss", "-Hlun").stdout, "the end of the server")
    assert look_up(site, 2) == "SERVFAIL"
    site.nsd(ZONES)


def descriptors_run_out(site):
    with file_limit(site.proxy.pid, 3), sites.open_connection(site.client, PROXY, 53):
        load(site, RULES)
        site.router.run("ip", "address", "add", "10.1.0.2/24", "dev", "client")
        os.utime(site.policies / "policy.yaml")
        wait_for(lambda: "cannot accept connections" in site.log.read_text())


def disk_is_full(site):
    filler = str(site.directory / "state/filler")
    site.router.run("dd", "if=/dev/zero", f"of={filler}", "bs=4k", "count=300", check=False)
    look_up(site, 2)
    site.dnsproxy("allow", "more.test", "-e", "other", "--for", "1h", "--config", site.config)
    assert status(site)["store"]["problem"]
    site.router.run("rm", filler)


@pytest.mark.usefixtures("small_disk")
@pytest.mark.parametrize(
    "fault",
    [
        netlink_overflows,
        rules_and_conntrack_are_gone,
        server_is_down,
        descriptors_run_out,
        disk_is_full,
    ],
)
def test_each_kind_of_event_is_handled_after_a_fault(site, fault):
    site.write(policy(0, 1, 2), upstream={"timeout": 5.0})
    site.start()
    for number in (0, 1):
        look_up(site, number)
    fault(site)

    wait_for(lambda: look_up(site, 2) == "198.51.100.2", "an answer")
    await_set(site, {0, 1, 2})
    load(site, RULES)
    await_set(site, {0, 1, 2})
    (site.policies / "policy.yaml").write_text(policy(1, 2, 3))
    await_set(site, {1, 2})
    assert ask(site.client, "n3.open.test", PROXY, tcp=True) == "198.51.100.3"
    assert look_up(site, 0) == "NXDOMAIN"
    assert {number for number in range(5) if connects(site.client, f"198.51.100.{number}")} == {1, 2, 3}
    site.look()

    assert site.stop() == 0
    load(site, RULES)
    site.start()
    assert in_set(site) == {1, 2, 3}


@pytest.mark.parametrize("firewall", [{}, {"inside": ["client", "other"]}], ids=["sets only", "inside"])
def test_a_start_without_the_state_keeps_the_elements_of_allowed_names(site, firewall):
    site.write(policy(0, 1, mode="sets"), firewall=firewall)
    site.start()
    for number in (0, 1):
        look_up(site, number)
    site.stop()
    shutil.rmtree(site.directory / "state")
    (site.policies / "policy.yaml").write_text(policy(1, mode="sets"))
    site.start()
    site.collect()
    assert in_set(site) == {1}


def test_a_set_that_is_too_small_is_filled_again_after_a_load_of_the_rules(site):
    small = RULES.replace("ipv4_addr;", "ipv4_addr; size 20;")
    load(site, small)
    site.write(policy(*range(21)))
    site.start()
    assert [look_up(site, number) for number in range(21)].count("SERVFAIL") == 1
    load(site, small)
    site.admin("POST", "/v1/sets/resync")
    assert len(in_set(site)) == 20
    load(site, RULES)
    await_set(site, set(range(21)))


@pytest.mark.parametrize("firewall", [{}, {"inside": ["client", "other"]}], ids=["sets only", "inside"])
def test_a_boot_with_saved_rules_does_not_reopen_an_address_that_has_ended(site, firewall):
    site.write(policy(0, 1, mode="sets"), firewall=firewall)
    site.start()
    for number in (0, 1):
        look_up(site, number)
    saved = site.router.run("nft", "list table ip mine").stdout
    site.dnsproxy("cache", "clean", "-f", "-p", "n0.open.test", "--cut-connections", "--config", site.config)
    await_set(site, {1})
    site.stop()
    load(site, f"flush ruleset\n{saved}")
    site.start()
    site.collect()
    assert in_set(site) == {1}


def test_connections_and_limits_count_again_after_a_failed_scan(site):
    zombies = {"per_endpoint": 2, "grace": 0}
    cache = {"minimum_ttl": 1, "maximum_ttl": 1, "renew": False}
    site.write(policy(0, 1, 2, 3), cache=cache, zombies=zombies)
    load(site, RULES.replace("ct state established accept", ""))  # The kernel now tracks no connections.
    site.start()
    look_up(site, 0)
    site.wait_for_collected(site.zombies, "the end of the lease")
    assert sites.ask_admin(site.directory / "admin.sock", "POST", "/v1/conntrack/pass")[0] != 200

    def is_left_after_a_scan(count):
        site.look()
        return len(in_set(site)) == count

    load(site, RULES)
    await_set(site, {0})
    with ExitStack() as connections:
        for number in (1, 2, 3):
            connections.enter_context(sites.open_connection(site.client, look_up(site, number)))
        site.wait_for_collected(lambda: is_left_after_a_scan(2), "the limit")
        assert in_set(site) < {1, 2, 3}, "the idle address goes first"
        site.router.run("conntrack", "--flush")
        site.wait_for_collected(lambda: is_left_after_a_scan(0), "the end of the idle addresses")
