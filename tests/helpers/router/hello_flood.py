"""A site on which `client` floods the name checks, while `other` makes ordinary connections.

As a script, this is the flooding client or its server. The flood ends by itself after a minute.
"""

import select
import socket
import struct
import sys
import time
from collections import deque
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import dns.message
import dns.query

from helpers.patience import PATIENCE, wait_for
from helpers.router.checked_site import CLIENT, await_queues, dig, documents
from helpers.router.sites import ENDPOINTS, site
from helpers.router.two_sites import BAD, GOOD, SERVER, answers, hello, raw_connection, start_nginx

SINK = 8080  # the port of the server for floods of connections
NETWORK = "10.3.0.0/16"  # further addresses of `client`
LONGEST = 60.0
AS_SCRIPT = "env", f"PYTHONPATH={Path(__file__).parents[2]}", sys.executable, "-m", __name__
_numbers = count()


@contextmanager
def flooded_site(patch=""):
    with site() as place:
        place.nsd({"open.test": f"* A {SERVER}"})
        start_nginx(place.world, place.directory / "nginx")
        policy = documents([f"{GOOD}:443/TLS", f"{GOOD}:{SINK}/TLS"], resolve=["*.open.test"])
        place.write(policy, firewall={"inside": ["client", "other"]}, events={"file": None})
        (place.policies / "endpoints.yaml").write_text(ENDPOINTS.replace(CLIENT, f"{CLIENT}, {NETWORK}"))
        place.client.run("ip", "route", "add", "local", NETWORK, "dev", "lo")
        place.router.route(NETWORK, CLIENT)
        place.world.popen(*AS_SCRIPT, "sink")
        place.start(patch=patch)
        await_queues(place)
        for machine in place.client, place.other:
            dig(machine, GOOD)
        wait_for(lambda: f":{SINK}" in place.world.run("ss", "-ltn").stdout, "the server for floods")
        yield place


@contextmanager
def flood(place, kind, rate):
    """Let `client` send so many hellos a second, in one of the ways in FLOODS."""
    process = place.client.popen(*AS_SCRIPT, kind, str(rate))
    try:
        yield
        assert process.poll() is None, "the flood has ended early"
    finally:
        process.kill()
        process.wait()


def ask_once():
    """Ask for a new name without a second try, and return the seconds."""
    query, began = dns.message.make_query(f"new{next(_numbers)}.open.test", "A"), time.monotonic()
    assert dns.query.udp(query, "10.2.0.1", PATIENCE).answer
    return time.monotonic() - began


def connect_once(first):
    """Send a hello, and wait for the certificate. Return the seconds, and the number of retransmissions."""
    began = time.monotonic()
    with socket.create_connection((SERVER, 443), PATIENCE) as sock:
        sock.sendall(first)
        assert answers(sock, GOOD)
        (repeated,) = struct.unpack_from("I", sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104), 100)
    return time.monotonic() - began, repeated


# --- The script ---


def paced(rate):
    """Yield numbers at a rate, or as fast as the caller takes them."""
    began = time.monotonic()
    for number in count():
        if (passed := time.monotonic() - began) > LONGEST:
            return
        if number > passed * rate:
            time.sleep(0.001)
        yield number


def repeat_a_hello(rate):
    unfinished = hello(GOOD, 1000)[:-1]
    with raw_connection(SimpleNamespace(call=lambda function: function()), CLIENT) as (send, _):
        for _ in paced(rate):
            send(0, unfinished, 64)


def open_connections(rate, source=lambda _: CLIENT):
    first, poller, opened = hello(BAD, 1000), select.epoll(), {}
    for number in paced(rate):
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.bind((source(number), 0))
        sock.connect_ex((SERVER, SINK))
        opened[sock.fileno()] = sock
        poller.register(sock, select.EPOLLOUT | select.EPOLLONESHOT)
        for descriptor, _ in poller.poll(0):
            with suppress(OSError):
                opened[descriptor].send(first)
        if len(opened) > 500:
            opened.pop(next(iter(opened))).close()


def sink():
    socket.setdefaulttimeout(10 * LONGEST)
    with socket.create_server(("", SINK), backlog=4096) as listener:
        opened = deque()
        while True:
            opened.append(listener.accept()[0])
            if len(opened) > 500:
                opened.popleft().close()


FLOODS = {
    "one connection": repeat_a_hello,
    "new connections": open_connections,
    "new addresses": lambda rate: open_connections(rate, lambda at: f"10.3.{at // 250 % 250}.{at % 250 + 1}"),
}

if __name__ == "__main__":
    if sys.argv[1] == "sink":
        sink()
    else:
        FLOODS[sys.argv[1]](int(sys.argv[2]))
