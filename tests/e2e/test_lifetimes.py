"""How long an address stays: real connections, the kernel's own table of them, restarts and crashes.

The firewall of these tests knows no established connections: every single packet to the world needs its
address in the set. So traffic that passes proves the element, and not the kernel's memory of how it began.
"""

from __future__ import annotations

import signal
import socket
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import Thread, Timer

import dns.message
import dns.query
import dns.rcode
import dns.rrset
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import ENDPOINTS, LEARNED, POLICY, open_connection, site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

PROXY = "10.1.0.1"
STRICT = f"""
table inet strict
delete table inet strict
table inet strict {{
    chain tracked {{
        type filter hook prerouting priority 0
        ct state established,related,new accept
    }}
}}
add chain inet dnsproxy strict {{ type filter hook forward priority 10 ; policy accept ; }}
add rule inet dnsproxy strict ip saddr 10.1.0.5 ip daddr . meta l4proto . th dport @{LEARNED} accept
add rule inet dnsproxy strict ip saddr 10.1.0.5 reject
"""
WINDOW = 200  # queries
POOL = [f"198.51.100.{number}" for number in range(1, 9)]


@pytest.fixture
def place():
    with site() as made:
        pool = "\n".join(f"pool{number} 1 A {address}" for number, address in enumerate(POOL))
        rotating = "\n".join(f"rotate 1 A {address}" for address in POOL)
        made.nsd({"open.test": f"one 1 A 198.51.100.200\n{pool}\n{rotating}"})
        # By default, an idle address stays for hours, as test_renewal.py shows.
        made.write(cache={"minimum_ttl": 1, "renew": False}, zombies={"grace": 0})
        made.start()
        made.router.run("nft", "-f", "-", stdin=STRICT)
        with made.serve() as made.listener:
            yield made


def lasting(place):
    """Start anew with leases that outlast the test."""
    place.stop()
    place.amend(cache={"minimum_ttl": 3600})
    place.start()


def ask(place, name):
    query = dns.message.make_query(name, "A")
    answer = place.client.call(lambda: dns.query.udp(query, PROXY, timeout=PATIENCE))
    assert answer.rcode() == dns.rcode.NOERROR
    return {record.address for record in answer.answer[0]}


def connected(place, address, stack):
    """A connection of the client to the world, both of its ends."""
    ours = stack.enter_context(open_connection(place.client, address))
    theirs = stack.enter_context(wait_for(lambda: _accepted(place.listener), "the connection"))
    return ours, theirs


def _accepted(listener):
    try:
        sock, _ = listener.accept()
    except BlockingIOError:
        return None
    sock.settimeout(PATIENCE)
    return sock


def passes(ours, theirs):
    """Traffic both ways."""
    ours.sendall(b"ping")
    assert theirs.recv(4) == b"ping"
    theirs.sendall(b"pong")
    assert ours.recv(4) == b"pong"


def refused(place, address):
    with pytest.raises(OSError):
        open_connection(place.client, address, timeout=2).close()


def is_zombie(place, address):
    return place.wait_for_collected(lambda: place.zombies().get(address), f"{address} to become a zombie")


def departs(place, address, among=LEARNED):
    """Two looks that find nobody, and the next collection, take an address out of the set."""
    place.look(2)
    place.wait_for_collected(lambda: address not in place.addresses(among), f"{address} to leave its set")


def test_a_connection_outlives_the_ttl_and_its_address_goes_with_it(place):
    with ExitStack() as stack:
        (address,) = ask(place, "one.open.test")
        ours, theirs = connected(place, address, stack)
        is_zombie(place, address)
        place.look(3)
        passes(ours, theirs)
        assert place.zombies()[address]["state"] == "live"
        assert address in place.addresses()
        connected(place, address, stack)  # and so does a second one
    departs(place, address)
    refused(place, address)
    why = place.admin("GET", f"/v1/why?target={address}&endpoint=default/client")
    assert why["answer"].startswith(
        f"{address}, an old address of one.open.test, left the sets of default/client"
    )


def test_a_connection_outlives_the_limit_of_addresses_per_name(place):
    place.stop()
    place.amend(cache={"minimum_ttl": 3600, "addresses_per_name": 4})
    place.start()
    with ExitStack() as stack:
        assert ask(place, "rotate.open.test") == set(POOL)
        address = POOL[0]  # of equal leases the lowest addresses make room
        ours, theirs = connected(place, address, stack)
        place.wait_for_collected(lambda: len(place.zombies()) == len(POOL) - 4, "the limit to make zombies")
        assert set(place.zombies()) == set(POOL[:4])
        place.look(3)
        passes(ours, theirs)
        assert place.zombies()[address]["state"] == "live"
        assert place.addresses() == set(POOL), "siblings of a live one stay, too"
    place.look(2)
    place.wait_for_collected(lambda: place.addresses() == set(POOL[4:]), "what is idle to leave the set")
    refused(place, address)


@pytest.mark.parametrize("how", ["killed", "stopped", "without its state"])
def test_a_connection_outlives_a_restart(place, how):
    with ExitStack() as stack:
        (address,) = ask(place, "one.open.test")
        ours, theirs = connected(place, address, stack)
        is_zombie(place, address)
        if how == "stopped":
            assert place.stop() == 0
        else:
            place.kill()
        if how == "without its state":
            for part in (place.directory / "state").glob("state.db*"):
                part.unlink()
        passes(ours, theirs)
        place.start()
        passes(ours, theirs)
        is_zombie(place, address)
        place.look(3)
        passes(ours, theirs)
        assert address in place.addresses()
    departs(place, address)
    refused(place, address)


def test_what_was_learned_just_before_a_crash_is_open_after_it(place):
    """The state on disk may be seconds old; what is in the sets tells the rest."""
    lasting(place)
    addresses = {next(iter(ask(place, f"pool{number}.open.test"))) for number in range(len(POOL))}
    place.kill()
    place.start()
    assert place.addresses() == addresses
    for address in sorted(addresses):
        open_connection(place.client, address).close()


def test_what_no_policy_grants_any_more_closes_at_once_whatever_uses_it(place):
    with ExitStack() as stack:
        (address,) = ask(place, "one.open.test")
        connected(place, address, stack)
        is_zombie(place, address)
        (place.policies / "policy.yaml").write_text(POLICY.replace("*.open.test", "pool0.open.test"))
        place.admin("POST", "/v1/reload")
        wait_for(lambda: address not in place.addresses(), "the address to leave the set")
        refused(place, address)


def test_an_endpoint_that_is_gone_takes_what_only_it_contributed(place):
    query = dns.message.make_query("one.open.test", "A")
    for client, server in ((place.client, PROXY), (place.other, "10.2.0.1")):
        client.call(partial(dns.query.udp, query, server, timeout=PATIENCE))
    (address,) = place.addresses()
    assert place.addresses("ep.default.other.port4") == {address}
    gone = ENDPOINTS.partition("---")[2]  # the other one's document alone
    (place.policies / "endpoints.yaml").write_text(gone)
    place.admin("POST", "/v1/reload")
    wait_for(lambda: not place.addresses(), "the set of the endpoint that is gone to be empty")
    assert place.addresses("ep.default.other.port4") == {address}
    rows = place.admin("GET", "/v1/lookups?source=global")
    assert [row["fqdn"] for row in rows] == ["one.open.test."]


def test_forced_expiry_spares_what_is_in_use_and_says_what_goes(place):
    lasting(place)
    (address,) = ask(place, "one.open.test")
    rows = place.admin("DELETE", "/v1/lookups?matchpattern=one.open.test&dry-run=true")
    assert [row["fqdn"] for row in rows] == ["one.open.test."]
    assert address in place.addresses()
    with ExitStack() as stack:
        ours, theirs = connected(place, address, stack)
        place.admin("DELETE", "/v1/lookups?matchpattern=one.open.test")
        is_zombie(place, address)
        place.look(2)
        passes(ours, theirs)
        assert address in place.addresses()
    departs(place, address)


def test_no_query_is_lost_while_another_instance_takes_over(place):
    lasting(place)
    with ExitStack() as stack:
        (address,) = ask(place, "one.open.test")
        ours, theirs = connected(place, address, stack)
        former = place.proxy
        place.client.call(lambda: _ask_throughout(place.successor, lambda: former.poll() is not None))
        assert former.wait(PATIENCE) == 0
        passes(ours, theirs)
        assert address in place.addresses()
        place.await_log("took over")
        assert place.admin("GET", "/v1/status")["pid"] != former.pid


def test_what_is_answered_while_instances_change_places_stays_open(place):
    """Their answers take a second: some are asked of the former instance, and answered at its very end."""
    place.stop()
    place.write(
        policy=POLICY.replace("*.open.test", "**.open.test"),
        cache={"minimum_ttl": 3600},
        upstream={"routes": {"slow.open.test": ["192.0.2.53:5300"]}, "timeout": 40.0, "attempt": 30.0},
    )
    place.start()
    former, count = place.proxy, 120
    with slow_server(place, 1.0):
        answered = place.client.call(lambda: _asked_slowly(count, 30.0, place.successor))
        assert answered == set(range(count))
        assert former.wait(PATIENCE) == 0
        place.await_log("took over")
        place.admin("POST", "/v1/sets/resync")
        place.look(2)  # what nobody knows the lease of would be proven idle now, and be collected
        place.wait_for_collected(lambda: not place.zombies(), "the last zombie to go")
        kept = place.addresses()
        assert {f"198.51.101.{number}" for number in range(count)} <= kept


@contextmanager
def slow_server(place, delay):
    """A name server of the world that answers `n7.slow.open.test` with 198.51.101.7, after a while."""
    sock = place.world.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    sock.bind(("192.0.2.53", 5300))
    timers = []

    def serve():
        while (received := sock.recvfrom(4096))[0]:
            query, peer = dns.message.from_wire(received[0]), received[1]
            answer = dns.message.make_response(query)
            name = query.question[0].name
            address = f"198.51.101.{name.labels[0].decode().lower().removeprefix('n')}"
            answer.answer = [dns.rrset.from_text(name, 300, "IN", "A", address)]
            timers.append(Timer(delay, sock.sendto, (answer.to_wire(), peer)))
            timers[-1].start()

    thread = Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        for timer in timers:
            timer.join()
        with place.world.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as last:
            last.sendto(b"", ("192.0.2.53", 5300))
        thread.join()
        sock.close()


def _asked_slowly(count, rate, then):
    """Ask each name once, and have the instances change places after a tenth of them; those answered."""
    answered = set()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((PROXY, 53))
        sock.settimeout(PATIENCE)
        for number in range(count):
            sock.send(dns.message.make_query(f"n{number}.slow.open.test", "A", id=number).to_wire())
            if number == count // 10:
                then()
            time.sleep(1 / rate)
        while len(answered) < count:
            answer = dns.message.from_wire(sock.recv(4096))
            assert answer.rcode() == dns.rcode.NOERROR, answer
            answered.add(answer.id)
    return answered


def test_no_query_is_lost_over_a_restart_while_somebody_holds_the_sockets(place):
    """What systemd's socket unit does: the sockets stay, and what comes meanwhile waits in them."""
    place.stop()
    place.amend(cache={"minimum_ttl": 3600})
    kinds = (socket.SOCK_DGRAM, socket.SOCK_STREAM)
    with ExitStack() as stack:
        held = [stack.enter_context(place.router.call(partial(_bound, kind))) for kind in kinds]
        place.start_with(held)

        def restart():
            place.proxy.send_signal(signal.SIGTERM)
            stack.callback(place.proxy.wait, PATIENCE)
            place.start_with(held, wait=False)

        place.client.call(lambda: _ask_throughout(restart, lambda: "ready" in place.log.read_text()))


def _bound(kind):
    sock = socket.socket(socket.AF_INET, kind)
    sock.bind((PROXY, 53))
    if kind == socket.SOCK_STREAM:
        sock.listen()
    return sock


def _ask_throughout(change, over):
    """Have the instances change places, and ask until it is over; every query must be answered.

    At most WINDOW queries are unanswered. So many fit into a socket, however long nobody reads it.
    """
    wires = [dns.message.make_query(f"pool{n % len(POOL)}.open.test", "A").to_wire() for n in range(WINDOW)]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((PROXY, 53))
        sock.settimeout(PATIENCE)

        def ask_all():
            for wire in wires:
                sock.send(wire)
            answered = {sock.recv(4096)[:2] for _ in wires}
            assert answered == {wire[:2] for wire in wires}

        ask_all()
        change()
        while not over():
            ask_all()
            time.sleep(0.01)  # leaves the processor to them
        ask_all()
