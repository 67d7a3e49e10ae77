"""What running the user's rules costs: `PYTHONPATH=tests python bench/own_rules.py`, as root."""

from __future__ import annotations

import time
from ipaddress import ip_address
from statistics import median

from helpers.router import sites
from helpers.router.home import document
from helpers.router.own_rulesets import ALLOWLIST, TEMPLATE
from measure import process_time
from page import print_if_missed

RULES = 10_000
ROUNDS = 9
IDLE_SECONDS = 5
CHAINS = {
    "no other rules": "",
    "10,000 for incoming packets": "INPUT",
    "10,000 for outgoing packets": "OUTPUT",
}


def blocklist(chain: str) -> str:
    """Return the input of iptables-restore."""
    addresses = (ip_address("172.16.0.0") + number for number in range(RULES if chain else 0))
    return "\n".join(
        ("*filter", *(f"-A {chain} -d {address} -j DROP" for address in addresses), "COMMIT", "")
    )


def status_seconds(site: sites.Site) -> float:
    """Return how long the daemon takes to tell its state."""
    start = time.perf_counter()
    status = site.admin("GET", "/v1/status")
    seconds = time.perf_counter() - start
    if status["headline"]["meaning"] != "your firewall rules restrict default/host":
        raise SystemExit(f"the rules were not judged: {status['findings']}")
    return seconds


def main() -> None:
    """Print the table."""
    with sites.site() as site:
        site.router.route("default", "192.0.2.53")
        site.router.route("default", "2001:db8:53::53")
        site.nsd(sites.ROOT_ZONE)
        site.router.run("sh", "-ec", TEMPLATE)
        host = {"matchLabels": {"reserved:host": ""}}
        site.write(
            document("EgressPolicy", "names", endpointSelector=host, set=list(ALLOWLIST), allow=["a.test"])
        )
        site.amend(sets={"with_ports": list(ALLOWLIST)})  # The rules of `init sets` read these twins.
        site.start()
        pid = site.admin("GET", "/v1/status")["pid"]
        print("| other rules | `status`, ms | its CPU time, ms | idle, CPU ms a second |\n|---|---|---|---|")
        times = []
        for words, chain in CHAINS.items():
            site.router.run("iptables-restore", stdin=blocklist(chain))
            start = process_time(pid)
            times.append(median(status_seconds(site) for _ in range(ROUNDS)))
            before = process_time(pid)
            busy = (before - start) / ROUNDS
            time.sleep(IDLE_SECONDS)
            idle = (process_time(pid) - before) / IDLE_SECONDS
            print(f"| {words} | {times[-1] * 1000:.0f} | {busy * 1000:.0f} | {idle * 1000:.1f} |")
        print_if_missed("the time that the other rules add to status", max(times) - times[0], 0.5)


if __name__ == "__main__":
    main()
