"""What a TLS name check costs, beside two proxies that read the name: `python bench/checks.py`, as root.

It needs nginx with its stream module, HAProxy and NSD. All ways take turns on one router, on which the daemon
always runs. The figures are medians of the rounds. Without a check, they show what the idle daemon takes.

The second table has what a flood of hellos does to another endpoint. The argument `floods` prints only that.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from typing import TYPE_CHECKING

from measure import process_time
from page import print_if_missed, print_table

from dnsproxy.demo.lab import require, wait_for

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from helpers.router import hello_flood
from helpers.router.sites import Site, site
from helpers.router.two_sites import BAD, GOOD, SERVER, answers, curl, hello, start_nginx

if TYPE_CHECKING:
    from collections.abc import Callable

ROUNDS, CONNECTIONS, DOWNLOAD = 3, 2000, 1_000_000_000
AFTERMATH = 6.5  # seconds until the daemon has looked up and forgotten the connections that have ended
FLOOD_SECONDS, FLOOD_RATE = 12, 20_000  # long enough for the limit in the kernel to end once
ROUTER = "10.1.0.1"
STREAM = f"""load_module /usr/lib/nginx/modules/ngx_stream_module.so;
daemon off; master_process off; pid stream.pid; events {{ }}
stream {{
    map $ssl_preread_server_name $target {{ {GOOD} {SERVER}:443; }}
    server {{ listen 1001; ssl_preread on; proxy_pass $target; }}
}}
"""
HAPROXY = f"""global
    nbthread 1
    maxconn 200
listen tls
    bind :1002
    option splice-response
    timeout client 60s
    timeout server 60s
    timeout connect 9s
    tcp-request inspect-delay 5s
    tcp-request content reject unless {{ req.ssl_sni -i {GOOD} }}
    server far {SERVER}:443
"""


def measure(pid: int, work: Callable[[], object], aftermath: float = 0.0) -> tuple[float, float]:
    """Return the CPU time of a process and the wall time of some work, in seconds."""
    cpu, start = process_time(pid), time.monotonic()
    work()
    seconds = time.monotonic() - start
    time.sleep(aftermath)
    return process_time(pid) - cpu, seconds


def handshakes() -> None:
    """Send hellos as large as those with a post-quantum key, and wait for each certificate."""
    first = hello(GOOD, 1600)
    for _ in range(CONNECTIONS):
        with socket.create_connection((SERVER, 443), 30) as sock:
            sock.sendall(first)
            assert answers(sock, GOOD)


def policy(protocol: str) -> str:
    """Return the policy that opens the site, and the proxies on the router."""
    spec = {"endpointSelector": {"matchLabels": {"app": "test"}}, "allow": [f"{GOOD}:443/{protocol}", ROUTER]}
    return json.dumps(
        {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "test"}, "spec": spec}
    )


def choose_way(place: Site, protocol: str, proxy_port: int) -> None:
    """Put an entry in force, and lead its connections to a proxy if there is a port."""
    (place.policies / "policy.yaml").write_text(policy(protocol))
    place.admin("POST", "/v1/reload")
    place.client.run("dig", f"@{ROUTER}", GOOD)
    rule = f"add rule ip bench proxy tcp dport 443 dnat to {ROUTER}:{proxy_port}" if proxy_port else ""
    place.router.run("nft", "-f", "-", stdin=f"flush chain ip bench proxy\n{rule}\n")
    assert curl(place.client, GOOD)
    assert curl(place.client, BAD) == (protocol == "TCP" and not proxy_port)
    time.sleep(2)  # for the work that follows a reload


def print_costs() -> None:
    """Print the table of CPU times."""
    require("nginx", "haproxy", "nsd", "curl")
    with site() as place:
        place.nsd({"open.test": f"good A {SERVER}"})
        start_nginx(place.world, place.directory / "nginx")
        with (place.directory / "nginx/large").open("wb") as large:
            large.truncate(DOWNLOAD)
        place.write(policy("TCP"), firewall={"inside": ["client"]}, events={"file": None})
        place.start()
        place.router.run("nft", "table ip bench { chain proxy { type nat hook prerouting priority -100; }; }")
        (place.directory / "stream.conf").write_text(STREAM)
        (place.directory / "haproxy.conf").write_text(HAPROXY)
        nginx = place.router.popen("nginx", "-p", str(place.directory), "-c", "stream.conf", "-e", "stderr")
        haproxy = place.router.popen("haproxy", "-db", "-f", str(place.directory / "haproxy.conf"))
        wait_for(lambda: all(port in place.router.run("ss", "-ltn").stdout for port in (":1001", ":1002")))
        ways = {
            "no check": ("TCP", 0, place.proxy.pid),
            "dnsproxy": ("TLS", 0, place.proxy.pid),
            "nginx ssl_preread": ("TCP", 1001, nginx.pid),
            "HAProxy, splice": ("TCP", 1002, haproxy.pid),
        }
        options = "-sSfk", "--noproxy", "*", "--http1.1", "-o", "/dev/null", "--connect-to", f"::{SERVER}:"
        download = partial(place.client.run, "curl", *options, f"https://{GOOD}/large", timeout=300)
        figures = defaultdict(list)
        for _ in range(ROUNDS):
            for title, (protocol, port, pid) in ways.items():
                choose_way(place, protocol, port)
                per_download, seconds = measure(pid, download)
                per_connections, _ = measure(pid, partial(place.client.call, handshakes), AFTERMATH)
                gigabytes = DOWNLOAD / 1e9
                figures[title].append(
                    (
                        1e3 * per_connections / CONNECTIONS,
                        1e3 * per_download / gigabytes,
                        1e3 * gigabytes / seconds,
                    )
                )
    rows, per_connection = [], {}
    for title, rounds in figures.items():
        connection, gigabyte, speed = map(median, zip(*rounds, strict=True))
        per_connection[title] = connection
        rows.append([title, f"{connection:.3f}", f"{gigabyte:.1f}", f"{speed:.0f}"])
    print_table(["", "CPU for a connection, ms", "CPU for 1 GB, ms", "download, MB/s"], rows)
    ratio = per_connection["dnsproxy"] / per_connection["nginx ssl_preread"]
    print_if_missed("the CPU time for a connection as a multiple of nginx's", ratio, 1.5)


def bystander() -> tuple[list[float], list[float], int]:
    """Return the seconds of some queries and of some handshakes, and the number of retransmissions."""
    first, end = hello(GOOD, 1600), time.monotonic() + FLOOD_SECONDS
    queries, connections, repeated = [], [], 0
    while time.monotonic() < end:
        time.sleep(0.01)
        queries.append(hello_flood.ask_once())
        seconds, segments = hello_flood.connect_once(first)
        connections.append(seconds)
        repeated += segments
    return queries, connections, repeated


def print_floods() -> None:
    """Print the table of floods."""
    rows, percentiles = [], []
    for kind in "", *hello_flood.FLOODS:
        with hello_flood.flooded_site() as place:
            before = process_time(place.proxy.pid)
            with hello_flood.flood(place, kind, FLOOD_RATE) if kind else nullcontext():
                *waits, repeated = place.other.call(bystander)
            load = (process_time(place.proxy.pid) - before) / FLOOD_SECONDS
        times = []
        for seconds in waits:
            percentiles.append(1e3 * quantiles(seconds, n=100)[98])
            times.append(f"{1e3 * median(seconds):.1f} / {percentiles[-1]:.1f}")
        rows.append([kind or "none", *times, str(repeated), f"{load:.0%}"])
    print_table(["flood", "query, ms", "handshake, ms", "retransmissions", "daemon's CPU"], rows)
    print_if_missed("the highest 99th percentile in ms", max(percentiles), 20)


if __name__ == "__main__":
    if sys.argv[1:] != ["floods"]:
        print_costs()
        print()
    print_floods()
