"""Questions about one machine of a network, with the real daemon and real packets."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest
from helpers.patience import wait_for
from helpers.policies.machine_walk import NAMES, Machine
from helpers.router.two_links import TARGETS, two_links

pytestmark = pytest.mark.kernel

A, B, C = NAMES
TV, PC = Machine("tv", 1, 5, "02:00:00:00:00:05"), Machine("pc", 1, 20, "02:00:00:00:00:06")
LAN = {"lan.yaml": json.dumps({"clients": ["10.1.0.0/24", "fd00:1::/64"], "allow": [A, B]})}


@pytest.fixture
def router():
    with two_links() as made:
        made.place(TV)
        made.place(PC)
        made.edit(LAN)
        yield made


def shown(router, *words):
    output = router.run(*words)
    return [each for each in (A, B, "tv4.test", "tv6.test", "pc.test", TARGETS[C][4]) if each in output]


def test_why_and_the_cache_show_one_machine_through_a_restart_a_new_endpoint_and_a_new_holder(router):
    assert router.answers(TV, 4, A)
    assert router.answers(PC, 4, B)
    for machine, version, name in (TV, 4, "tv4.test"), (TV, 6, "tv6.test"), (PC, 4, "pc.test"):
        assert not router.answers(machine, version, name)
    assert not router.connects(PC, 4, C)
    wait_for(lambda: TARGETS[C][4] in router.refusals(PC.address()), "the kernel's report")
    router.restart()

    assert shown(router, "why", TV.address()) == ["tv4.test", "tv6.test"]
    assert shown(router, "why", PC.address()) == ["pc.test", TARGETS[C][4]]
    assert "nothing was refused to 10.1.0.99" in router.run("why", "10.1.0.99")
    of_network = router.run("why", "lan")
    assert "tv4.test from 10.1.0.5," in of_network
    assert "pc.test from 10.1.0.20," in of_network
    assert shown(router, "cache", "list", "-e", TV.address()) == [A]
    rows = json.loads(router.run("cache", "list", "-o", "json"))
    assert {row["fqdn"]: row["clients"] for row in rows if row["clients"]} == {
        f"{A}.": [TV.address()],
        f"{B}.": [PC.address()],
    }

    router.edit(LAN | {"tv.yaml": json.dumps({"clients": [TV.mac], "deny": []})})
    assert shown(router, "why", "tv") == ["tv4.test", "tv6.test"]

    router.place(replace(PC, number=21))
    newcomer = Machine("new", 1, PC.number, "02:00:00:00:00:08")
    router.place(newcomer)
    assert router.answers(newcomer, 4, A)
    assert shown(router, "why", newcomer.address()) == []
    assert shown(router, "cache", "list", "-e", newcomer.address()) == [A]


@pytest.mark.parametrize(("typed", "senders"), [(TV.address(), [TV]), ("lan", [PC, TV])])
def test_monitor_shows_one_machine_or_names_each(router, typed, senders):
    command = sys.executable, "-m", "dnsproxy", "monitor", "-e", typed, "--config", str(router.config)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as monitor:
        try:
            wait_for(lambda: router.admin("GET", "/v1/status")["events"]["subscribers"], "the monitor")
            for machine in PC, TV:
                assert not router.answers(machine, 4, f"{machine.name}.test")
            for machine in senders:
                assert f"default/lan [{machine.address()}] {machine.name}.test" in monitor.stdout.readline()
        finally:
            monitor.terminate()


def test_monitor_follows_a_machine_to_which_a_grant_gives_an_endpoint(router):
    command = sys.executable, "-m", "dnsproxy", "monitor", "-e", TV.address(), "--config", str(router.config)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as monitor:
        try:
            wait_for(lambda: router.admin("GET", "/v1/status")["events"]["subscribers"], "the monitor")
            assert router.grant(TV.address(), C)
            for machine in PC, TV:
                assert not router.answers(machine, 4, f"{machine.name}.test")
            assert "tv.test" in next(line for line in monitor.stdout if "denied" in line)
        finally:
            monitor.terminate()


def test_a_machine_is_still_one_in_both_versions_after_it_gets_another_ipv4_address(router):
    assert router.answers(TV, 4, A)
    # The kernel would ask for a new entry by itself, but never for an old one.
    router.router.batch([f"neighbour change {TV.address()} dev x1 lladdr {TV.mac} nud stale"])
    moved = replace(TV, number=6)
    router.place(moved)
    for version, name in (4, "tv4.test"), (6, "tv6.test"):
        assert not router.answers(moved, version, name)
    wait_for(lambda: shown(router, "why", moved.address()) == ["tv4.test", "tv6.test"], "both versions")
    assert router.grant(TV.mac, C)
    assert router.resolves(moved, 4, C)


def test_the_next_holder_of_an_address_is_not_offered_what_an_audit_has_recorded(router):
    assert router.answers(TV, 4, A)
    assert router.audit(TV.address())
    for version, name in (4, "tv4.test"), (6, "tv6.test"):
        assert router.resolves(TV, version, name)
    assert shown(router, "learn", TV.address()) == ["tv4.test", "tv6.test"]

    router.place(replace(TV, number=6))
    newcomer = replace(PC, number=TV.number)
    router.place(newcomer)
    assert router.resolves(newcomer, 4, "pc.test")
    for typed in newcomer.address(), newcomer.mac:
        assert shown(router, "learn", typed) == ["pc.test"]
    review = router.admin("GET", "/v1/endpoints/default/machine-10-1-0-5/review")
    assert [entry["subject"] for entry in review["entries"]] == ["pc.test"]
