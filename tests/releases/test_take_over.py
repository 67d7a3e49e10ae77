"""This version replaces the running code of the last release, under allowed and forbidden traffic."""

import itertools
import re
import socket
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial

import dns.message
import dns.query
import pytest
from helpers.commands.answers import problems
from helpers.patience import PATIENCE, wait_for
from helpers.router.checked_site import await_queues, connect, dig, goes_on, secure
from helpers.router.checked_site import fresh as fresh  # noqa: PLC0414 - a fixture
from helpers.router.home import (
    BLUE,
    BLUE6,
    BY_BLUE,
    BY_RED,
    BY_UPSTREAM,
    PROXY,
    RED,
    RED6,
    UPSTREAM,
    ask,
    cilium,
    dns_rule,
    home,
    outcome,
)
from helpers.router.two_sites import BAD, GOOD, LARGE, curl, request
from releases.scenario import LAST_RELEASE, extract

from dnsproxy import __version__

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

POLICY = cilium("app", dns_rule(PROXY, RED, RED6))
# The proxy, a server that the policy names, and another one, each with the answer that comes from asking it.
ANSWERS = {PROXY: BY_UPSTREAM, RED: BY_RED, RED6: BY_RED, BLUE: BY_UPSTREAM, BLUE6: BY_UPSTREAM}
FORBIDDEN = (BY_BLUE, 443), (BY_UPSTREAM, 80), (BLUE6, 443)
# Whatever comes from the client, but for allowed connections. Its queries come from the proxy.
WATCH = f"""
table inet watch {{
    chain arriving {{
        type filter hook prerouting priority 0
        ip daddr {BY_UPSTREAM} tcp dport 443 accept
        ip saddr 10.10.0.11 counter
        ip6 saddr fd10::11 counter
    }}
}}
"""
ROUNDS = 20  # of each client, before and after the take-over
NUMBERS = itertools.count()


def socket_for(address, kind):
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)


def ask_over_tcp(query, server):
    try:
        return dns.query.tcp(query, server, PATIENCE)
    except (EOFError, ConnectionResetError):  # the old instance closes idle connections (RFC 7766 6.2.4)
        return dns.query.tcp(query, server, PATIENCE)


def queries(server, transport):
    """Ask for new names, one allowed and one denied in each round."""
    with socket_for(server, socket.SOCK_DGRAM) as lasting:
        lasting.setblocking(False)
        send = {
            "udp": partial(dns.query.udp, where=server, timeout=PATIENCE),
            # This flow keeps the translation that the rules of the release have given it.
            "one udp flow": partial(dns.query.udp, where=server, timeout=PATIENCE, sock=lasting),
            "tcp": partial(ask_over_tcp, server=server),
        }[transport]
        while True:
            for zone, expected in (("good.test", ANSWERS[server]), ("denied.test", "NXDOMAIN")):
                query = dns.message.make_query(f"n{next(NUMBERS)}.{zone}", "A")
                assert outcome(send(query)) == expected, (server, transport)
            yield


def forbidden_packets():
    while True:
        for target, kind in itertools.product(FORBIDDEN, (socket.SOCK_DGRAM, socket.SOCK_STREAM)):
            with socket_for(target[0], kind) as sock, suppress(OSError):
                sock.setblocking(False)
                sock.connect(target)
                sock.send(b"forbidden")
        yield


def allowed_connections(listener):
    """Make a connection in each round, and send through one that lasts."""
    listener.settimeout(PATIENCE)
    connect = partial(socket.create_connection, (BY_UPSTREAM, 443), PATIENCE)
    with connect() as lasting, listener.accept()[0] as other_end:
        other_end.settimeout(PATIENCE)
        while True:
            with connect(), listener.accept()[0]:
                lasting.sendall(b"x")
                assert other_end.recv(1) == b"x"
            yield


@contextmanager
def repeating(machine, clients):
    """Run generators in a machine, each with its pause. Yield a function that waits for more rounds."""
    stop, rounds = threading.Event(), Counter()

    def repeat(client, pause):
        with closing(client):
            for _ in client:
                rounds[client] += 1
                if stop.wait(pause):
                    return

    def go_on():
        goal = {client: rounds[client] + ROUNDS for client in clients}

        def is_reached():
            for future in futures:
                if future.done():
                    future.result()  # raises what went wrong
            return all(rounds[client] >= goal[client] for client in clients)

        wait_for(is_reached, "the clients")

    with ThreadPoolExecutor(len(clients)) as pool:
        futures = [pool.submit(machine.call, partial(repeat, *client)) for client in clients.items()]
        try:
            yield go_on
        finally:
            stop.set()
    for future in futures:
        future.result()


def start_release(network, *options):
    checkout = network.directory / "release"
    checkout.mkdir(exist_ok=True)
    extract(LAST_RELEASE.source, checkout)
    command = ("env", "-C", str(checkout), sys.executable, "-m", "dnsproxy", "run", "-c", str(network.config))
    network.proxy = network.router.popen(*command, *options, log=network.log)
    network.await_log("ready")
    return network.proxy


def test_no_forbidden_packet_passes_and_nothing_allowed_fails():
    with home() as network:
        network.configure(POLICY)
        network.world.run("nft", "-f", "-", stdin=WATCH)
        release = start_release(network)
        assert network.admin("GET", "/v1/status")["version"] == LAST_RELEASE.version
        assert ask(network.app, "first.good.test", PROXY) == BY_UPSTREAM
        clients = {forbidden_packets(): 0.001, allowed_connections(network.listener): 0.005}
        for server, transport in itertools.product(ANSWERS, ("udp", "one udp flow", "tcp")):
            clients[queries(server, transport)] = 0.02

        with repeating(network.app, clients) as go_on:
            go_on()
            network.successor()
            network.await_log("took over")
            assert release.wait(PATIENCE) == 0
            go_on()

        status = network.admin("GET", "/v1/status")
        assert (status["version"], status["state"], problems(status)) == (__version__, "enforcing", [])
        seen = network.world.run("nft", "list", "table", "inet", "watch").stdout
        assert re.findall(r"packets (\d+)", seen) == ["0", "0"]
        assert "query[" not in network.asked(BLUE)
        for server in (UPSTREAM, RED):
            assert "good.test" in network.asked(server)
            assert "denied" not in network.asked(server)


def test_checked_connections_survive_an_upgrade_and_a_rollback(fresh):
    def roll_back():
        fresh.log = fresh.directory / "rollback.log"
        start_release(fresh, "--take-over")

    start_release(fresh)
    await_queues(fresh)
    dig(fresh.client, GOOD)
    with secure(fresh) as secured, connect(fresh, port=80) as plain, plain.makefile("rb") as download:
        assert goes_on(secured, GOOD, request(GOOD))
        plain.sendall(request(GOOD, path="/large"))
        assert download.read(1000)
        for replace in fresh.successor, roll_back:
            former = fresh.proxy
            replace()
            assert former.wait(PATIENCE) == 0
            await_queues(fresh)
            assert goes_on(secured, GOOD, request(GOOD))
            assert len(download.read(LARGE // 3)) == LARGE // 3
            assert [curl(fresh.client, name) for name in (GOOD, BAD)] == [True, False]
            assert fresh.admin("GET", "/v1/status")["state"] == "enforcing"
