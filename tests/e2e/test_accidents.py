"""What a full disk, a take-over, nft's `auto-merge` and logrotate must not undo."""

import json
import os
import signal
from contextlib import closing
from pathlib import Path

import pytest
from helpers import needs
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites
from helpers.router.home import ask, connects, document, native

from dnsproxy.daemon import handover

pytestmark = pytest.mark.kernel

PROXY = "10.1.0.1"
EVERYBODY = document("Endpoint", "everybody", addresses=["0.0.0.0/0"])
TV = document("Endpoint", "tv", addresses=["10.1.0.5"])
OWN_RULES = """
flush ruleset
table inet own {
  set four { type ipv4_addr; flags interval; auto-merge; }
  chain forward {
    type filter hook forward priority 0
    ct state established accept
    ip daddr @four accept
    reject with tcp reset
  }
}
"""


@pytest.fixture
def site():
    with sites.site() as made, made.serve():
        made.nsd({"open.test": sites.numbered(5)})
        made.write(native("tv", "n0.open.test"), firewall={"inside": ["client", "other"]})
        (made.policies / "endpoints.yaml").write_text(TV + EVERYBODY)
        yield made


def command(site, line):
    return site.dnsproxy(*line.split(), "--config", site.config, check=False)


def address(number):
    return f"198.51.100.{number}"


def look_up(site, number):
    return ask(site.client, f"n{number}.open.test", PROXY)


def open_numbers(machine):
    return {number for number in range(5) if connects(machine, address(number))}


def small_disk(site, name):
    """Mount a tmpfs, which ends with the router. Return the path by which the test sees it."""
    (site.directory / name).mkdir()
    site.router.run("mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(site.directory / name))
    return Path(f"/proc/{site.router.pid}/root{site.directory}/{name}")


def fill(file):
    with pytest.raises(OSError, match="No space"), file.open("ab", buffering=0) as filler:  # noqa: PT012
        for _ in range(300):
            filler.write(bytes(4096))


def give_orders_on_a_full_disk(site, disk):
    """Revoke a grant and add an endpoint. Return what the commands warn of."""
    assert command(site, "allow n1.open.test -e tv --for 1h").returncode == 0
    look_up(site, 1)
    assert (open_numbers(site.client), len(open_numbers(site.other))) == ({1}, 5)
    fill(disk / "filler")
    orders = "grants revoke 1", "endpoints add guest 10.2.0.5 --label app=tv"
    results = [command(site, order) for order in orders]
    assert [result.returncode for result in results] == [0, 0], results
    wait_for(lambda: site.admin("GET", "/v1/status")["store"]["problem"], "a failed write")
    return "".join(result.stderr for result in results)


def assert_orders_hold(site):
    assert look_up(site, 1) == "NXDOMAIN"
    assert (open_numbers(site.client), open_numbers(site.other)) == (set(), set())


def take_over(site):
    former = site.proxy
    site.successor()
    site.await_log("took over")
    former.wait(PATIENCE)


def restart(site):
    site.stop()
    site.start()


def crash(site):
    site.kill()
    site.start()


@pytest.mark.parametrize("change", [restart, take_over, pytest.param(crash, marks=pytest.mark.exhaustive)])
def test_orders_outlive_the_daemon_on_a_full_disk(site, change):
    disk = small_disk(site, "state")
    site.start()
    assert give_orders_on_a_full_disk(site, disk) == ""
    change(site)
    assert_orders_hold(site)

    (disk / "filler").unlink()
    assert command(site, "endpoints remove guest").returncode == 0
    restart(site)
    assert (look_up(site, 1), len(open_numbers(site.other))) == ("NXDOMAIN", 5)


def test_a_take_over_is_refused_while_orders_are_saved_nowhere(site):
    disk = small_disk(site, "state")
    (disk / "reserve").mkdir()
    site.start()
    assert "not stored" in give_orders_on_a_full_disk(site, disk)
    assert command(site, "run --take-over").returncode != 0
    site.await_log("serving again")
    assert_orders_hold(site)

    (disk / "filler").unlink()
    take_over(site)
    assert_orders_hold(site)


def test_cache_clean_fails_during_a_take_over(site):
    site.start()
    look_up(site, 0)
    clean = "cache clean -f --cut-connections"
    with closing(handover.Handover(site.directory / "state")) as successor:
        for passed in successor.prepare():
            passed.close()
        refused = command(site, clean)
        assert (refused.returncode, "during a take-over" in refused.stderr) == (1, True)
        assert open_numbers(site.client) == {0}
    wait_for(lambda: command(site, clean).returncode == 0, "the end of the take-over")
    assert open_numbers(site.client) == set()


def allow_in_own_set(site, *numbers):
    entries = ({"name": f"n{number}.open.test", "set": "4#inet#own#four"} for number in numbers)
    (site.policies / "policy.yaml").write_text(native("tv", *entries))


def own_rules(site):
    return site.router.run("nft", "list table inet own").stdout


def load(site, rules):
    site.router.run("nft", "-f", "-", stdin=rules)


@pytest.fixture
def merging(site):
    site.amend(firewall={"inside": []})
    load(site, OWN_RULES)
    allow_in_own_set(site, 0, 1, 2, 4)
    site.start()
    for number in 0, 1, 2:
        look_up(site, number)
    return site


@pytest.mark.parametrize("is_running", [True, False])
def test_a_range_of_our_own_addresses_closes(merging, is_running):
    site = merging
    saved = own_rules(site)
    site.proxy.send_signal(signal.SIGSTOP) if is_running else site.stop()
    load(site, f"flush ruleset\n{saved}")
    assert f"{address(0)}-{address(2)}" in own_rules(site)
    site.proxy.send_signal(signal.SIGCONT) if is_running else site.start()
    assert open_numbers(site.client) == {0, 1, 2}

    for remaining in (0, 2), (4,):
        allow_in_own_set(site, *remaining)
        assert command(site, "reload").returncode == 0
        wait_for(lambda numbers=remaining: open_numbers(site.client) == set(numbers) - {4})
    assert "merged" not in command(site, "status").stdout


@pytest.mark.parametrize(
    ("flags", "last"), [("auto-merge;", 3), ("", 2)], ids=["with another address", "without auto-merge"]
)
def test_a_range_that_may_be_the_users_stays(merging, flags, last):
    site = merging
    load(site, OWN_RULES.replace("auto-merge;", f"{flags} elements = {{ {address(0)}-{address(last)} }};"))
    site.admin("POST", "/v1/sets/resync")
    allow_in_own_set(site, 4)
    assert command(site, "reload").returncode == 0
    site.admin("POST", "/v1/sets/resync")
    assert open_numbers(site.client) == set(range(last + 1))
    assert "merged" in command(site, "status").stdout


def logged_names(file):
    lines = file.read_text().rpartition("\n")[0].splitlines() if file.exists() else []
    return [event["name"] for event in map(json.loads, lines) if event["type"] == "request"]


def test_the_query_log_follows_its_name_after_logrotate_with_create(site):
    needs.programs("logrotate")
    log, rules = site.directory / "events.jsonl", site.directory / "logrotate.conf"
    rules.write_text(f"{log} {{\n  rotate 5\n  create\n  su root root\n}}\n")
    site.start()
    for number in range(3):
        look_up(site, number)
        wait_for(lambda name=f"n{number}.open.test.": logged_names(log) == [name], "the query in the log")
        site.router.run("logrotate", "--force", "--state", str(site.directory / "rotated"), str(rules))


def test_deleting_a_query_log_that_has_filled_the_disk_frees_the_space(site):
    disk = small_disk(site, "log")
    site.amend(events={"file": "log/events.jsonl"})
    site.start()
    fill(disk / "events.jsonl")
    look_up(site, 0)
    site.await_log("events are being dropped")
    assert os.statvfs(disk).f_bavail == 0

    (disk / "events.jsonl").unlink()
    wait_for(lambda: os.statvfs(disk).f_bavail > 0, "free space")
    look_up(site, 1)
    wait_for(lambda: "n1.open.test." in logged_names(disk / "events.jsonl"), "the query in the log")
