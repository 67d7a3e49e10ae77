"""A router under a real systemd whose daemon crashes, or whose disk takes no more writes."""

import sys

import pytest
from system.box import Box
from system.systemd import DNSPROXY, Machine

SETTINGS = "/etc/dnsproxy/dnsproxy.yaml"
SERVER, ROUTER, LATE, ANSWER = "93.184.215.53", "192.168.1.1", "192.168.1.2", "93.184.216.1"
TV = "ip", "netns", "exec", "tv"
POLICY = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: tv}, spec: {addresses: [192.168.1.20]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: tv}
spec: {endpointSelector: {}, allow: ["*.example.com:80"]}
"""
# Sends 50 queries at a steady rate, repeats none, and prints how many were answered.
CLIENT = """
import asyncio, sys
import dns.asyncquery, dns.message
async def ask(number, servers=sys.argv[1:]):
    await asyncio.sleep(number / 10)
    send = dns.asyncquery.tcp if number % 5 == 0 else dns.asyncquery.udp
    query = dns.message.make_query(f"name{number}.example.com", "A")
    return bool((await send(query, servers[number % len(servers)], timeout=30)).answer)
async def main():
    print((await asyncio.gather(*map(ask, range(50)), return_exceptions=True)).count(True))
asyncio.run(main())
"""
# Gives the daemon a bug: it dies when it judges a certain name.
FATAL_NAME = """
import os
from dnsproxy.rules.policy import View
verdict = View.verdict
View.verdict = lambda view, name: os._exit(70) if b"fatal" in name else verdict(view, name)
"""


@pytest.fixture(scope="module")
def box(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("faults") / "box") as box:
        box.sh("ip netns add tv")
        box.start("dns", "dnsmasq", "-kRh", "--pid-file", "--conf-file=/dev/null", f"--address=/#/{ANSWER}")
        yield box


@pytest.fixture(scope="module")
def router(box):
    def plug_in():
        box.sh(f"""
            ip link set wan up; ip address add {SERVER}/24 dev wan
            ip link set lan netns tv; ip -n tv link set lan up
            ip -n tv address add 192.168.1.20/24 dev lan; ip -n tv route add default via {ROUTER}
        """)

    machine = Machine(box, ("wan", "lan"), plug_in)
    machine.network("wan", "Address=93.184.215.2/24", f"Gateway={SERVER}")
    machine.network("lan", f"Address={ROUTER}/24", "IPMasquerade=ipv4")
    machine.write(
        SETTINGS,
        f"listen: [{ROUTER}, {LATE}]\nupstream: {{servers: [{SERVER}]}}\nfirewall: {{inside: [lan]}}\n",
    )
    machine.write("/etc/dnsproxy/policies.d/tv.yaml", POLICY)
    machine.write("/opt/bug/sitecustomize.py", FATAL_NAME)
    machine.write(
        "/etc/systemd/system/dnsproxy.service.d/bug.conf", "[Service]\nEnvironment=PYTHONPATH=/opt/bug"
    )
    machine.offline("ln", "-s", DNSPROXY, "/usr/local/bin")
    machine.boot()
    machine.sh(f"systemctl start dnsproxy; ip address add {LATE}/24 dev lan")
    machine.wait_until_all_is_well()
    return machine


def look_up(box, name, *options):
    return box.run(*TV, "dig", "+short", f"@{ROUTER}", name, *options, check=False).stdout.strip()


def count_answers(box):
    """Ask an address from the start, one that came later, and a server whose queries are redirected."""
    return int(box.run(*TV, sys.executable, "-c", CLIENT, ROUTER, LATE, SERVER).stdout)


def kill(router):
    router.sh("systemctl start dnsproxy; systemctl kill --signal=KILL dnsproxy")


def test_a_crash_loses_no_lookup(box, router):
    kill(router)
    assert count_answers(box) == 50


def test_a_fatal_query_ends_only_one_daemon(box, router):
    restarts = int(router.show("NRestarts"))
    look_up(box, "fatal.example.com", "+tries=1", "+timeout=1")
    assert count_answers(box) == 50
    assert int(router.show("NRestarts")) == restarts + 1


@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_stop_frees_the_ports(router, has_crashed):
    if has_crashed:
        kill(router)
    sockets = router.sh("systemctl stop dnsproxy; ss -Hlntup").splitlines()
    assert [line for line in sockets if "systemd-resolve" not in line] == []


def test_a_crash_beside_the_socket_unit(box, router):
    router.follow("operations.md", "Hold the ports during a stop", ADDRESSES=f"{ROUTER}:53 {LATE}:53")
    kill(router)
    assert count_answers(box) == 50
    # A restart of both is a race for any service: systemd starts no socket unit beside a running service.
    router.sh("systemctl stop dnsproxy.socket dnsproxy; systemctl start dnsproxy.socket dnsproxy")
    assert look_up(box, "www.example.com") == ANSWER


@pytest.mark.parametrize(
    ("mount", "reason"),
    [("--bind -o ro /var/lib/dnsproxy-boot", "Read-only"), ("-t tmpfs -o nr_inodes=1 none", "No space")],
)
def test_switching_off_needs_no_disk(box, router, mount, reason):
    router.sh(f"systemctl start dnsproxy; mount {mount} /var/lib/dnsproxy-boot")
    daemon = router.show("MainPID")
    said = router.sh("dnsproxy firewall off --all")
    assert ("only until the next boot" in said, reason in said) == (True, True)
    assert (look_up(box, "denied.example.org"), router.show("MainPID")) == (ANSWER, daemon)
    router.sh("dnsproxy firewall on; umount /var/lib/dnsproxy-boot")
    assert look_up(box, "denied.example.org") == ""
