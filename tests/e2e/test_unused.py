"""`endpoints show --unused` with a real daemon and the kernel's notes of connections."""

import os
import struct
from pathlib import Path

import pytest
from helpers.patience import wait_for
from helpers.router.home import BY_UPSTREAM, PROXY, ask, connects, native
from helpers.router.home import home as make_home
from helpers.router.sites import POLICY, numbered, open_connection, site
from helpers.router.unit_site import look_up

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(120)]

MOVED_CLOCK = Path(__file__).parents[2] / "bench/moved_clock.py"
APP = native("app", "www.good.test:443", "*.asked.test:443", "*.planted.test:443", "192.0.2.0/24:22")


def listed(home):
    return [row["text"] for row in home.admin("GET", "/v1/endpoints/default/app/unused?seconds=1")["unused"]]


def show(home, *options):
    return home.dnsproxy("endpoints", "show", "app", "--config", str(home.config), *options)


def test_lookups_and_connections_count_but_not_the_warm_up():
    with make_home() as home:
        home.apply(APP, warm_up={"interval": 5})
        wait_for(lambda: home.admin("GET", "/v1/lookups?endpoint=app"), "the warm-up")
        wait_for(lambda: len(listed(home)) == 3, "a second of watching")
        wait_for(lambda: connects(home.app, BY_UPSTREAM), "the address of the warm-up")
        assert listed(home) == ["*.asked.test", "*.planted.test"]

        assert ask(home.app, "www.asked.test", PROXY) == BY_UPSTREAM
        home.stop()
        home.start()
        table = show(home).stdout
        assert [table.count(word) for word in (" never ", " unknown ", ", starting on 20")] == [1, 1, 3]
        done = show(home, "--unused", "1s")
        _, row = done.stdout.splitlines()
        file, line = row.split()[0].split(":")
        assert "*.planted.test" in Path(file).read_text().splitlines()[int(line) - 1]
        assert "the use of 192.0.2.0/24 is unknown" in done.stderr
        assert show(home, "--unused", "30d").stdout == "no entry to delete\n"


def test_a_name_that_only_gets_ready_replies_stays_in_use():
    patch = "from dnsproxy.explain import use_watcher as watcher; watcher.RESOLUTION = watcher.TICK = 0.5"
    with make_home() as home:
        home.configure(APP)
        home.start(patch=patch)
        dates = set()

        def has_advanced():
            assert ask(home.app, "www.good.test", PROXY) == BY_UPSTREAM
            dates.add(home.admin("GET", "/v1/endpoints/default/app")["uses"][0]["last-used"])
            return len(dates) > 3

        wait_for(has_advanced, "later dates of use")
        assert home.admin("GET", "/v1/status")["queries"]["hits"]


def test_an_idle_address_is_used_by_a_connection_but_not_by_its_renewal(tmp_path):
    clock = tmp_path / "clock"
    clock.write_bytes(struct.pack("d", 0))
    # Each jump of the daemon's clock counts as watched time here.
    patch = f"""
import runpy, sys
run_module, runpy.run_module = runpy.run_module, lambda *_, **__: None
sys.argv.insert(1, {str(clock)!r})
runpy.run_path({str(MOVED_CLOCK)!r}, run_name="__main__")
runpy.run_module = run_module
from dnsproxy.explain import use_watcher
use_watcher.LONGEST_TICK = float("inf")
"""
    with site() as place, place.serve(), clock.open("r+b") as file:
        entries = "n1.test:443, n2.test:443, 192.0.2.1:22"
        place.write(
            POLICY.replace('"*.open.test:443/TCP"', entries),
            firewall={"inside": ["client", "other"]},
        )
        place.nsd({"test": numbered(3)})
        place.start(patch=patch)
        address, _ = look_up(place.client, "n1.test"), look_up(place.client, "n2.test")

        def unused():
            rows = place.admin("GET", "/v1/endpoints/default/other/unused?seconds=10800")["unused"]
            return [row["text"] for row in rows]

        assert unused() == []
        for hour in range(1, 6):  # past the lease and the grace
            os.pwrite(file.fileno(), struct.pack("d", hour * 3600), 0)
            place.look(2)
            place.collect()

        def both_are_renewed():
            place.look()
            stages = [row["stage"] for row in place.admin("GET", "/v1/lookups")]
            return stages == ["renewed"] * 2 and place.admin("GET", "/v1/status")["queries"]["answers"] >= 4

        place.wait_for_collected(both_are_renewed, "the renewals")
        assert unused() == ["n1.test", "n2.test"]
        open_connection(place.client, address).close()
        assert unused() == ["n2.test"]
