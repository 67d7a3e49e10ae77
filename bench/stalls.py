"""How long a client waits for the work of another: `python bench/stalls.py`, as root, with dnsmasq and curl.

The figures are the longest wait for an answer during the work, the median of three runs: by the clock, and in
CPU time of the daemon, which depends less on what else the machine does.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import count, repeat
from statistics import median
from typing import TYPE_CHECKING

import structlog
from intercept import ONE, ROUTER, TWO, documents, network, start_daemon
from latency import query
from measure import process_time
from node import client

from dnsproxy.demo.lab import Lab
from dnsproxy.proxy.transport.tcp import framed
from dnsproxy.sources.grants import TimedGrants
from dnsproxy.state.journal import Batch
from dnsproxy.state.store import Store

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from dnsproxy.demo.lab import Namespace

ADDRESSES = 4_000


def report(
    title: str, work: Callable[[], object], probe: Callable[[], object], cpu: Callable[[], float]
) -> None:
    """Print the longest time that `probe` takes during `work`."""
    longest = []
    with ThreadPoolExecutor(1) as thread:
        for _ in range(3):
            wall = spent = 0.0
            began, before = time.monotonic(), cpu()
            working = thread.submit(work)
            while not (wall and working.done()):
                probe()
                wall, spent = max(wall, time.monotonic() - began), max(spent, cpu() - before)
                began, before = time.monotonic(), cpu()
            working.result()
            longest.append((wall, spent))
    wall, spent = map(median, zip(*longest, strict=True))
    print(f"| {title} | {wall * 1e3:.0f} | {spent * 1e3:.0f} |", flush=True)


def ask(sock: socket.socket, names: Iterator[str]) -> None:
    """Wait for the answer for the next name."""
    time.sleep(0.001)
    sock.send(query(1, next(names)))
    sock.recv(512)


def ask_for_large_answers(clients: Namespace) -> None:
    """Send 16 queries on each of 16 connections, and read until the proxy closes them."""

    def read(sock: socket.socket) -> None:
        while sock.recv(1 << 20):
            pass

    with ExitStack() as stack, ThreadPoolExecutor(16) as threads:
        connect = partial(client, ONE, ROUTER, socket.SOCK_STREAM)
        streams = [stack.enter_context(clients.call(connect)) for _ in range(16)]
        for sock in streams:
            sock.settimeout(60)
            sock.sendall(b"".join(framed(query(number, "large.test")) for number in range(16)))
            sock.shutdown(socket.SHUT_WR)
        list(threads.map(read, streams))


async def store_grants(directory: Path, number: int) -> None:
    """Write a state with grants. Each has another end."""
    memo: dict[str, bytes | None] = {}

    async def remember(key: str, value: bytes) -> None:
        memo[key] = value

    grants = TimedGrants(partial(asyncio.sleep, 0), remember, endpoints=lambda: 1, boot="")
    for at in range(number):
        await grants.add("default/one", f"g{at}.example", 443, 3_600 + at, "bench")
    with closing(Store(directory)) as store:
        store.write(Batch(whole=True, memo=memo))


def grant(admin: Path, numbers: Iterator[int]) -> None:
    """Add one grant."""
    number = next(numbers)
    url = (
        f"http://localhost/v1/grants?endpoint=default/one&name=*.more{number}.example&seconds={600 + number}"
    )
    subprocess.run(["curl", "-fsSo/dev/null", "-XPOST", "--unix-socket", admin, url], check=True, timeout=120)


def beside_grants(number: int) -> None:
    """Measure a daemon with so many grants; without any, its large answers."""
    with Lab() as lab:
        hosts = "".join(f"20.0.{at // 250}.{at % 250} n{at}.test large.test\n" for at in range(ADDRESSES))
        clients, router = network(lab, (ONE, TWO), hosts=hosts)
        asyncio.run(store_grants(lab.directory / "state", number))
        daemon = start_daemon(lab, router, documents("one", ONE) + documents("two", TWO), state="state")
        cpu = partial(process_time, daemon.root)
        with clients.call(partial(client, TWO, ROUTER)) as sock:
            ask(sock, repeat("known.test"))
            if number:
                work = partial(grant, lab.directory / "admin.sock", count())
                new_names = (f"n{at}.test" for at in range(ADDRESSES))
                report(
                    f"a new name, for a grant beside {number} others",
                    work,
                    partial(ask, sock, new_names),
                    cpu,
                )
            else:
                probe = partial(ask, sock, repeat("known.test"))
                report(
                    "a cached name, for 256 answers with 4,000 addresses",
                    partial(ask_for_large_answers, clients),
                    probe,
                    cpu,
                )


def storing() -> None:
    """Measure how long the thread that writes the state keeps other threads from running."""
    names = dict.fromkeys(b"\6%06d\7example\0" % number for number in range(160_000))

    def write(directory: Path) -> None:
        batch, key = Batch(whole=True), ("default/one", bytes(4))
        batch.tables["zombies"].rows[key] = [(*key, 0.0, 0.0, tuple(names))]
        with closing(Store(directory)) as store:
            store.write(batch)

    with Lab() as lab:
        work = partial(write, lab.directory)
        report(
            "other threads, for storing 160,000 names on one address",
            work,
            partial(time.sleep, 0.001),
            time.process_time,
        )


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    print("| what waits, and for which work | by the clock, ms | the daemon's CPU meanwhile, ms |")
    print("|---|---|---|")
    storing()
    for grants_before in (0, 150, 990):
        beside_grants(grants_before)
