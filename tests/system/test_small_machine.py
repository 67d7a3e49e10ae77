"""Another program reloads 100,000 addresses beside the real daemon: `make test-release PARTS=small-machine`.

Run these tests alone. Such a transaction delays the writes in all namespaces, and any other listener on the
machine makes it take 1.6 GB.
"""

import os
import re
import shlex
import subprocess
import sys
from contextlib import closing

import pytest
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.blocklist import (
    NAMES,
    SAMPLE,
    blocklist,
    install_sample,
    is_allowed,
    load,
    look_up,
    waits_during,
)
from system.image import TREE

from dnsproxy.nftables.connection import Connection

pytestmark = pytest.mark.release

SIZE = 100_000
NAME, ADDRESS = next(iter(NAMES.items()))


@pytest.fixture
def site():
    with sites.site() as site:
        install_sample(site)
        yield site


@pytest.fixture
def connection(site):
    with closing(site.router.call(Connection)) as connection:
        yield connection


def chains(site):
    return sorted(re.findall(r"chain \S+", site.router.run("nft", "list", "chains").stdout))


def test_no_lookup_fails_during_reloads(site):
    rules, names = blocklist(SIZE), iter(NAMES)
    site.start()
    for _ in range(3):
        assert waits_during(site, lambda: load(site, rules), names)


def test_a_set_that_gets_intervals_in_a_reload_opens_no_other_address(site, connection):
    with_intervals = (SAMPLE / "sets.nft").read_text().replace("_addr;", "_addr; flags interval;")
    site.start()
    file = site.directory / "intervals.nft"
    file.write_text(f"flush ruleset\n{blocklist(SIZE)}{with_intervals}")
    loading, asked = site.router.popen("nft", "-f", str(file)), []
    for name, address in NAMES.items():
        site.router.run("dig", "@127.0.0.1", name)
        asked.append(address)
        if loading.poll() is not None:
            break
    assert loading.returncode == 0
    wait_for(lambda: all(is_allowed(connection, address) for address in asked), "the repair")
    listed = site.router.run("nft", "list set inet allowlist allowed4").stdout
    assert re.findall(r"93\.184\S+", listed) == list(map(str, asked))


@pytest.mark.parametrize("setup", ["rules", "audit", "firewall"])
def test_the_daemon_survives_two_reloads_and_repairs_what_they_flush(site, connection, setup):
    own_rules = (SAMPLE / ("rules.nft" if setup == "rules" else "sets.nft")).read_text()
    addresses = blocklist(SIZE)
    load(site, own_rules + addresses)
    if setup == "audit":
        (site.directory / "policies.d/dyndns.yaml").unlink()
        with (site.directory / "policies.d/names.yaml").open("a") as policy:
            policy.write("mode: audit\n")
    if setup == "firewall":
        inside = site.router.run("ip", "-brief", "address", "show", "to", "10.1.0.1").stdout.partition("@")[0]
        site.amend(listen=["127.0.0.1:53", "10.1.0.1:53"], firewall={"inside": [inside]})
    site.start()
    before = wait_for(lambda: chains(site), "the chains")
    look_up(site, connection, NAME)

    load(site, addresses)
    # The events of these deletions would come last, when the daemon has left the group.
    flushes = ["flush set inet allowlist allowed4"]
    if setup == "audit":
        flushes.append("delete table inet dnsproxy-watch")
    if setup == "firewall" and "owner" not in site.router.run("nft", "list table inet dnsproxy").stdout:
        flushes.append("delete table inet dnsproxy")
    load(site, addresses + "\n".join(flushes) + "\n")

    # The routine repair comes only once a minute.
    wait_for(lambda: is_allowed(connection, ADDRESS) and chains(site) == before, "the repair", seconds=10)
    assert site.stop() == 0


@pytest.mark.parametrize("kernel", ["5.10", "6.1"])
def test_nothing_is_killed_on_a_machine_with_one_gigabyte_and_one_core(kernel):
    tests = shlex.join([sys.executable, "-m", "pytest", "-q", "--assert=plain", "-k", "survives", __file__])
    command = f"DNSPROXY_KERNEL_TESTS=required {tests} && grep -x 'oom_kill 0' /proc/vmstat"
    limits = {"MEMORY": "1G", "LIMIT": "1700"}
    guest = subprocess.run(
        ["tools/old-kernel", kernel, command], cwd=TREE, env=os.environ | limits, check=False
    )
    assert guest.returncode == 0
