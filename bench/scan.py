"""What DNS costs while a client scans: `python bench/scan.py`, as root, with dnsperf.

One client asks for denied names, which need no server, 2,000 times a second. Another one sends 10,000
datagrams a second that the firewall refuses, or none. The two take turns; the figures are medians of the
daemon's CPU time for one query.
"""

from __future__ import annotations

import re
import statistics
import sys
from typing import TYPE_CHECKING

import yaml
from measure import Tree

from dnsproxy.demo.lab import Lab, wait_for

if TYPE_CHECKING:
    from dnsproxy.demo.lab import Namespace

SECONDS, ROUNDS, QUERIES = 5, 5, 2_000
SETTINGS = {
    "listen": ["10.1.0.1:53", "10.2.0.1:53"],
    "upstream": {"servers": ["192.0.2.53"]},
    "policy": {"directory": "policies", "enforcement": "always"},
    "firewall": {"inside": ["asks", "scans"]},
    "events": {"file": "events.jsonl", "rate": 10_000},
    "state": {"directory": None},
    "admin": {"socket": "admin.sock"},
}
ENDPOINT = "apiVersion: dnsproxy/v1\nkind: Endpoint\nmetadata: {{name: {}}}\nspec: {{addresses: [{}]}}\n---\n"
SCAN = """
import socket, time
from contextlib import suppress
out, begin = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), time.monotonic()
for number in range({count}):
    with suppress(OSError):
        out.sendto(b"", ("198.51.100.1", 1 + number % 65535))
    if number % 100 == 0:
        time.sleep(max(0, begin + number / 10_000 - time.monotonic()))
"""


def start(lab: Lab) -> tuple[Namespace, Namespace, Tree]:
    """Return both clients, and the daemon on the router between them."""
    asks, scans, router = map(lab.namespace, ("asks", "scans", "router"))
    router.forward()
    for number, client in enumerate((asks, scans), 1):
        lab.link(client, router, [f"10.{number}.0.5/24"], [f"10.{number}.0.1/24"])
        client.route("default", f"10.{number}.0.1")
    router.route("198.51.100.0/24", "10.1.0.5")
    policies = lab.directory / "policies"
    policies.mkdir()
    documents = ENDPOINT.format("asks", "10.1.0.5") + ENDPOINT.format("scans", "10.2.0.5")
    (policies / "endpoints.yaml").write_text(documents)
    config, log = lab.directory / "dnsproxy.yaml", lab.directory / "dnsproxy.log"
    config.write_text(yaml.safe_dump(SETTINGS))
    daemon = router.popen(sys.executable, "-m", "dnsproxy", "run", "--config", str(config), log=log)
    wait_for(lambda: "ready" in log.read_text(), 60, "the daemon")
    return asks, scans, Tree(daemon.pid)


def cost(asks: Namespace, daemon: Tree, questions: str) -> float:
    """Return the microseconds of CPU that a query takes."""
    before = daemon.cpu()
    command = ("dnsperf", "-s", "10.1.0.1", "-d", questions, "-l", str(SECONDS), "-Q", str(QUERIES))
    said = asks.run(*command, timeout=SECONDS + 30).stdout
    answered = re.search(r"Queries completed:\s+(\d+)", said)
    assert answered, said
    return (daemon.cpu() - before) / int(answered[1]) * 1e6


def main() -> None:
    """Print the ratio of the two medians, and the number of events."""
    with Lab() as lab:
        asks, scans, daemon = start(lab)
        questions = lab.directory / "questions"
        questions.write_text("".join(f"n{number}.example.com A\n" for number in range(1000)))
        found: dict[bool, list[float]] = {False: [], True: []}
        for turn in range(2 * ROUNDS):
            scanning = turn % 2 == 1
            if scanning:
                scan = scans.popen(sys.executable, "-c", SCAN.format(count=10_000 * (SECONDS + 1)))
            found[scanning].append(cost(asks, daemon, str(questions)))
            if scanning:
                scan.wait()
        events = (lab.directory / "events.jsonl").read_text().count('"type":"connection"')
        quiet, busy = (statistics.median(found[scanning]) for scanning in (False, True))
        print(
            f"During a scan, a query costs {busy / quiet:.2f} times as much. The scans made {events} events."
        )


if __name__ == "__main__":
    main()
