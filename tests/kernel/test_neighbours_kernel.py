"""The neighbour table of a real link: two namespaces and a cable."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import time
from contextlib import closing, contextmanager

import pytest
import uvloop
from helpers import needs
from helpers.counting import calls_of
from helpers.netns import entered, network_namespace
from helpers.patience import soon, until

from dnsproxy.demo.lab import wait_until_local
from dnsproxy.linux.neighbours import SEARCHES_IN_STEP, WAIT, Neighbours
from dnsproxy.wire.addresses import NOBODY
from dnsproxy.wire.addresses import from_text as address

pytestmark = pytest.mark.kernel

MAC = "02:00:00:00:00:05"
NEAR = [address("192.0.2.5"), address("2001:db8::5")]
NO_DAD = {False: [], True: ["nodad"]}


def ip(*words):
    subprocess.run(["ip", *words], check=True)


@contextmanager
def cable():
    """Be in a namespace with a cable to a machine that has `MAC` and the addresses `NEAR`."""
    with network_namespace():
        command = ["unshare", "--net", "sh", "-c", "echo ready; exec cat"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as peer:
            peer.stdout.readline()
            ip("link", "set", "lo", "up")
            ip(
                "link",
                "add",
                "near",
                "type",
                "veth",
                "peer",
                "name",
                "far",
                "address",
                MAC,
                "netns",
                str(peer.pid),
            )
            ip("link", "set", "near", "up")
            inside = ["nsenter", "--net", "--target", str(peer.pid), "ip"]
            subprocess.run([*inside, "link", "set", "far", "up"], check=True)
            for where in ("192.0.2.5/24", "2001:db8::5/64"):  # only now, else IPv6 is deaf for a second
                subprocess.run(
                    [*inside, "address", "add", where, "dev", "far", *NO_DAD[":" in where]], check=True
                )
                ip("address", "add", where.replace("5/", "1/"), "dev", "near", *NO_DAD[":" in where])
            wait_until_local("2001:db8::1")
            with entered(f"/proc/{peer.pid}/ns/net"):
                wait_until_local("2001:db8::5")
            ip("link", "add", "tunnel", "type", "veth", "peer", "name", "end")
            ip("address", "add", "203.0.113.1/24", "dev", "tunnel")
            ip("link", "set", "tunnel", "arp", "off", "up")  # as in a tunnel, machines have no MAC address
            ip("route", "add", "default", "via", "192.0.2.5")
            yield


async def asked(table, where):
    done = asyncio.Event()
    assert table.ask(where, lambda now: done.set())
    await done.wait()
    return table.macs[where]


@pytest.mark.parametrize("where", NEAR)
def test_the_mac_address_of_a_machine_that_the_kernel_does_not_know_yet(where):
    async def main():
        changed = []
        table = Neighbours({}, changed.append)
        table.start()
        assert where not in table.macs
        while await asked(table, where) == NOBODY:  # a new cable may lose the first question
            pass
        assert table.macs[where] == bytes.fromhex(MAC.replace(":", ""))
        assert where in changed
        table.close()

    with cable():
        asyncio.run(main())


@pytest.mark.parametrize(
    ("where", "expected"),
    [
        ("192.0.2.77", NOBODY),
        ("198.51.100.1", b""),
        ("2001:db8:1::1", b""),
        ("192.0.2.1", b""),
        ("203.0.113.9", b""),
    ],
)
def test_an_address_without_a_machine_on_this_link_is_answered_as_well(where, expected):
    async def main():
        table = Neighbours({}, lambda address: None)
        table.start()
        assert await asked(table, address(where)) == expected
        table.close()

    with cable():
        asyncio.run(main())


def test_a_sender_behind_a_router_is_not_taken_for_forged_after_a_stall():
    table, far = None, address("198.51.100.1")

    class Server(asyncio.DatagramProtocol):
        answered = asyncio.Event()

        def datagram_received(self, _data, _sender):
            table.ask(far, lambda now: self.answered.set())
            time.sleep(WAIT + 0.01)  # After this stall, uvloop runs the timer before it reads any socket.

    async def main():
        nonlocal table
        table = Neighbours({}, lambda address: None)
        table.start()
        transport, server = await asyncio.get_running_loop().create_datagram_endpoint(
            Server, ("127.0.0.1", 0)
        )
        with closing(table), closing(transport):
            transport.sendto(b"query", transport.get_extra_info("sockname"))
            await server.answered.wait()
        assert table.macs[far] == b""

    with cable():
        uvloop.run(main())


def test_an_address_that_moves_to_another_machine_is_reported():
    async def main():
        changed = asyncio.Queue()
        table = Neighbours({}, changed.put_nowait)
        ip("neigh", "replace", "192.0.2.5", "lladdr", MAC, "dev", "near")
        table.start()
        assert (await changed.get(), table.macs[NEAR[0]]) == (NEAR[0], bytes.fromhex(MAC.replace(":", "")))
        ip("neigh", "replace", "192.0.2.5", "lladdr", "02:00:00:00:00:06", "dev", "near")
        assert (await changed.get(), table.macs[NEAR[0]][-1]) == (NEAR[0], 6)
        ip("neigh", "del", "192.0.2.5", "dev", "near")
        assert (await changed.get(), table.macs.get(NEAR[0])) == (NEAR[0], None)
        table.close()

    with cable():
        asyncio.run(main())


def test_a_forwarding_entry_that_names_an_address_is_not_its_neighbour_entry():
    needs.command("create a vxlan link", "unshare", "--net", "ip", "link", "add", "type", "vxlan", "id", "1")
    forward = ["bridge", "fdb", "add", "02:00:00:00:00:09", "dev", "vx0", "dst", "192.0.2.5"]

    async def main():
        ip("neigh", "replace", "192.0.2.5", "lladdr", MAC, "dev", "near")
        table = Neighbours({}, lambda address: None)
        table.start()
        ip("link", "add", "vx0", "type", "vxlan", "id", "1", "dstport", "4789")
        await asyncio.to_thread(subprocess.run, forward, check=True)
        await asked(table, address("192.0.2.1"))  # the answer comes after the events
        table.close()
        assert table.macs[NEAR[0]].hex(":") == MAC

    with cable():
        asyncio.run(main())


def test_a_link_whose_name_is_not_utf8_has_neighbours():
    async def main():
        table = Neighbours({}, lambda address: None)
        table.start()
        assert (await asked(table, NEAR[0])).hex(":") == MAC
        table.close()

    with cable():
        ip("link", "set", "near", "down")
        ip("link", "set", "near", "name", b"caf\xe9", "up")
        asyncio.run(main())


def test_a_failure_with_one_entry_does_not_lose_the_others():
    def changed(where):
        if where == NEAR[0]:
            raise ValueError("a fault in the user of the table")

    async def main():
        table = Neighbours({}, changed)
        table.start()
        table.close()
        assert table.macs[NEAR[1]].hex(":") == MAC

    with cable():
        for where in ("192.0.2.5", "2001:db8::5"):
            ip("neigh", "replace", where, "lladdr", MAC, "dev", "near")
        asyncio.run(main())


def test_a_machine_that_has_moved_to_another_link_outlasts_its_former_entry():
    async def main():
        ip("link", "add", "former", "up", "type", "veth")
        ip("neigh", "replace", "192.0.2.5", "lladdr", MAC, "dev", "former", "nud", "stale")
        table = Neighbours({}, lambda address: None)
        table.start()
        ip("neigh", "replace", "192.0.2.5", "lladdr", MAC, "dev", "near", "nud", "reachable")
        ip("neigh", "del", "192.0.2.5", "dev", "former")
        table.catch_up()
        assert (table.macs.get(NEAR[0]) or await asked(table, NEAR[0])).hex(":") == MAC
        table.close()

    with cable():
        asyncio.run(main())


def entry_of(where):
    listing = subprocess.run(["ip", "neigh", "show", where], check=True, capture_output=True, text=True)
    return listing.stdout.split()


@pytest.mark.parametrize("where", ["192.0.2.5", "2001:db8::5"])
@pytest.mark.parametrize("kind", ["nud permanent", "nud noarp", "nud stale extern_learn"])
@pytest.mark.parametrize("is_set_later", [False, True], ids=["before the start", "later"])
def test_an_entry_that_the_kernel_has_not_learned_stays_as_it_is(where, kind, is_set_later):
    def pin():
        ip("neigh", "replace", where, "lladdr", MAC, "dev", "near", *kind.split())
        return entry_of(where)

    async def main():
        pinned = None if is_set_later else pin()
        if is_set_later:
            ip("neigh", "replace", where, "lladdr", MAC, "dev", "near", "nud", "stale")
        table = Neighbours({}, lambda address: None)
        table.start()
        table.search(address(where))
        pinned = pinned or pin()  # The table has not read this event when it acts next.
        table.verify(address(where))
        assert (await asked(table, address(where))).hex(":") == MAC
        table.verify(address(where))
        table.ask_anew([(address(where), socket.if_nametoindex("near"))], lambda: None)
        table.catch_up()
        table.close()
        assert entry_of(where) == pinned

    with cable():
        asyncio.run(main())


@pytest.mark.parametrize("where", ["192.0.2.5", "2001:db8::5"])
def test_an_entry_that_the_kernel_keeps_fresh_for_another_program_stays_so(where):
    add = "ip link add v type veth && ip neigh add 192.0.2.5 dev v managed"
    add += " && ip neigh show nud all | grep managed"  # Before Linux 5.16, the flag is ignored in silence.
    needs.command("add a managed neighbour", "unshare", "--net", "sh", "-c", add)

    async def main():
        table = Neighbours({}, lambda address: None)
        table.start()
        await asked(table, address(where))
        table.verify(address(where))
        table.ask_anew([(address(where), socket.if_nametoindex("near"))], lambda: None)
        table.close()
        assert "managed" in entry_of(where)

    with cable():
        ip("neigh", "replace", where, "dev", "near", "managed")
        asyncio.run(main())


def test_a_router_is_still_one_while_it_is_verified():
    async def main():
        table = Neighbours({}, lambda address: None)
        table.start()
        table.verify(address("2001:db8::77"))
        table.close()
        assert entry_of("2001:db8::77")[-2:] == ["router", "PROBE"]

    with cable():
        ip("neigh", "replace", "2001:db8::77", "lladdr", MAC, "dev", "near", "nud", "stale", "router")
        asyncio.run(main())


def test_a_router_is_still_one_while_it_is_asked_for_anew():
    async def main():
        with closing(Neighbours({}, lambda address: None)) as table:
            table.start()
            table.ask_anew([(address("2001:db8::77"), socket.if_nametoindex("near"))], lambda: None)
            table.catch_up()
            assert address("2001:db8::77") not in table.arrivals
        assert "router" in entry_of("2001:db8::77")

    with cable():
        ip("neigh", "replace", "2001:db8::77", "lladdr", MAC, "dev", "near", "nud", "stale", "router")
        asyncio.run(main())


@pytest.mark.parametrize("where", ["192.0.2.5", "2001:db8::5"])
def test_an_answer_is_told_from_what_a_machine_has_said_by_itself(where):
    async def main():
        found = asyncio.Event()
        with closing(Neighbours({}, lambda _: None, lambda _address, _mac: found.set())) as table:
            table.start()
            assert [each.is_unasked for each in table.arrivals[address(where)]] == [True]
            table.ask_anew([(address(where), socket.if_nametoindex("near"))], lambda: None)
            await soon(found.wait())
            assert [each.is_unasked for each in table.arrivals[address(where)]] == [False]

    with cable():
        ip("neigh", "replace", where, "lladdr", MAC, "dev", "near", "nud", "stale")
        asyncio.run(main())


@pytest.mark.parametrize("where", ["192.0.2.5", "2001:db8::5"])
def test_a_machine_is_found_after_its_entry_has_failed(where):
    async def main():
        found = asyncio.Event()
        table = Neighbours({}, lambda _: None, lambda _address, _mac: found.set())
        table.start()
        table.search(address(where))
        await soon(found.wait())
        table.close()

    with cable():
        ip("neigh", "replace", where, "dev", "near", "nud", "failed")
        asyncio.run(main())


def test_a_search_for_many_addresses_takes_short_steps_and_leaves_none_out(monkeypatch):
    absent = [address(f"192.0.2.{host}") for host in range(10, 10 + 3 * SEARCHES_IN_STEP)]
    asked_for = calls_of(monkeypatch, Neighbours, "_ask_for_route")

    async def main():
        with closing(Neighbours({}, lambda address: None)) as table:
            table.start()
            table.search(*absent, NEAR[0])
            assert len(asked_for) == SEARCHES_IN_STEP
            await until(lambda: NEAR[0] in table.macs)
            assert [where for _, where in asked_for] == [*absent, NEAR[0]]

    with cable():
        uvloop.run(main())
