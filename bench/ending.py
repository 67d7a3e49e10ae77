"""Ending connections under the user's rules: `PYTHONPATH=tests python bench/ending.py`, as root."""

from __future__ import annotations

import socket
import time
from datetime import datetime
from ipaddress import ip_address

import dns.message
from helpers.router import connections, sites
from helpers.router.open_flows import PLAIN_ROUTER
from helpers.router.shipped_rules import Restricted
from measure import process_time
from page import print_if_missed

SIZES = (10, 100), (1_000, 50_000), (10_000, 50_000)  # the connections that end, and all of them
NAMES = 250  # that are withdrawn, each with one address
CLIENT, WITHDRAWN, ELSEWHERE = ip_address("10.1.0.5"), ip_address("198.51.101.0"), ip_address("203.0.0.0")
PACE = 0.005  # seconds between two lookups


def track(ending: int, total: int) -> None:
    """Fill the conntrack table of this namespace."""
    targets = [WITHDRAWN + number % NAMES for number in range(ending)]
    targets += [ELSEWHERE + number for number in range(total - ending)]
    numbered = enumerate(targets, 1_024)
    connections.create(connections.entry(CLIENT.packed, each.packed, port=port) for port, each in numbered)


def measure(ending: int, total: int) -> tuple[float, float, float]:
    """Return the seconds from an edit to the last deletion, their CPU time, and the longest lookup."""
    with sites.site() as site, site.serve() as listener:
        client = Restricted(site, PLAIN_ROUTER, listener)
        sites.stop_server(site, client.server)
        site.nsd({"example.com": sites.numbered(NAMES, 256) + "\nkept A 198.51.100.1"})
        client.allow_only("*.example.com")
        site.client.run("dig", "@10.1.0.1", *(f"n{256 + number}.example.com" for number in range(NAMES)))
        site.router.call(lambda: track(ending, total))
        query, pid = dns.message.make_query("kept.example.com", "A").to_wire(), site.proxy.pid

        with site.client.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as asking:
            asking.connect(("10.1.0.1", 53))
            asking.settimeout(5)
            client.write_policy("kept.example.com")
            began, cpu_before, longest = time.time(), process_time(pid), 0.0
            site.admin("POST", "/v1/reload")
            while not (reviews := [each for each in site.events_of_log() if each.get("ended")]):
                asked = time.perf_counter()
                asking.send(query)
                asking.recv(512)
                longest = max(longest, time.perf_counter() - asked)
                time.sleep(PACE)
        if reviews[0]["ended"] != ending:
            raise SystemExit(f"{ending} connections should have ended: {reviews}")
        ended_at = datetime.fromisoformat(reviews[0]["timestamp"]).timestamp()
        return ended_at - began, process_time(pid) - cpu_before, longest


def main() -> None:
    """Print the table."""
    print("| connections that end | seconds | CPU s | longest lookup meanwhile, ms |\n|---|---|---|---|")
    for ending, total in SIZES:
        seconds, cpu, longest = measure(ending, total)
        print(f"| {ending:,} of {total:,} | {seconds:.2f} | {cpu:.2f} | {longest * 1000:.0f} |", flush=True)
        if ending == 1_000:
            print_if_missed("the time to end 1,000 connections", seconds, 2)


if __name__ == "__main__":
    main()
