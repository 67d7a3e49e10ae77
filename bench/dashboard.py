"""What the dashboard costs: `python bench/dashboard.py [--last-release]`, as root.

The sites are the homes of aged.py. In the enforced one, each device has been refused 1,000 names.
"""

from __future__ import annotations

import argparse
import json
import socket
import time
from contextlib import ExitStack
from statistics import median

from aged import SITES, Site, add_release_option, daemon_command, request_cost
from aged_model import TXT, A, Model, name_of, query
from page import print_if_missed, print_table

from dnsproxy.wire.names import from_text

ROUNDS = 5
REVIEWED = 2_000
REFUSED = 1_000
# These are the requests of dnsproxy/admin/dashboard/stream.js.
ROUTINE = "status", "endpoints", "clients", "domains", "grants", "totals"
LISTS_OF_LAST_RELEASE = {
    "the list of refusals": ("seen/latest",),
    "a search in that list": ("seen/latest?text=n7.",),
}
LISTS = LISTS_OF_LAST_RELEASE | {"the latest lookups": ("lookups/latest",)}


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description="Measure what the dashboard costs.")
    add_release_option(parser)
    last_release = parser.parse_args().last_release
    requests = {"a routine refresh": ROUTINE, **(LISTS_OF_LAST_RELEASE if last_release else LISTS)}
    audited = costs("audit", requests, last_release=last_release)
    enforced = costs("home", requests, last_release=last_release)
    rows = [
        [label, *(f"{each:,.0f}" for each in (audited[label][0], *enforced[label]))] for label in requests
    ]
    print_table(["the dashboard", "audited home, CPU ms", "enforced home, CPU ms", "longest wait, ms"], rows)
    print_if_missed("the CPU time of the first load, in ms,", sum(cpu for cpu, _ in audited.values()), 135)
    seconds, wait = review(last_release=last_release)
    row = [f"{REVIEWED:,} names", f"{seconds:.1f}", f"{wait:.3f}"]
    print_table(["the first review", "answered after, s", "longest wait for a new name, s"], [row])
    print_if_missed("the time for a review", seconds, 3)
    print_if_missed("the longest wait during a review", wait, 0.1)


def costs(
    home: str, requests: dict[str, tuple[str, ...]], *, last_release: bool
) -> dict[str, tuple[float, float]]:
    """Return the milliseconds of CPU for each group of requests, and those of the slowest query meanwhile."""
    found = {}
    with ExitStack() as stack:
        site = Site(stack, SITES[home])
        site.start(daemon_command(site, last_release=last_release))
        if site.model.is_audited:
            site.ask_for_all(TXT)
        else:
            ask_for_refused_names(site)
        site.skip(60)
        for label, paths in requests.items():
            cpu = median(sum(request_cost(site, f"/v1/{path}") for path in paths) for _ in range(ROUNDS))
            found[label] = 1000 * cpu, 1000 * max(longest_wait(site, f"/v1/{path}") for path in paths)
        site.process.kill()
    return found


def ask_for_refused_names(site: Site) -> None:
    """Have each device ask for names that the policy does not allow."""
    for device in range(site.model.endpoints):
        with site.lan.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sock:
            sock.bind((site.model.address(device), 0))
            sock.settimeout(10)
            for number in range(REFUSED):
                sock.sendto(query(from_text(f"n{number}.device{device}.refused.test"), A), site.dns_server)
                sock.recv(512)


def longest_wait(site: Site, path: str) -> float:
    """Write the answer to a request into `answer.json`. Return the seconds of the slowest query meanwhile."""
    socket_option = "--unix-socket", str(site.directory / "admin.sock")
    answer = site.directory / "answer.json"
    answer.unlink(missing_ok=True)
    curl = site.router.popen("curl", "-sS", *socket_option, f"http://localhost{path}", log=answer)
    longest = 0.0
    while curl.poll() is None:
        asked = time.monotonic()
        site.ask([(1, query(name_of(10**7 + 2 * site.answered), A))])  # Each name is new.
        longest = max(longest, time.monotonic() - asked)
        time.sleep(0.02)
    return longest


def review(*, last_release: bool) -> tuple[float, float]:
    """Return the seconds until a review is answered, and those of the slowest query of another device."""
    with ExitStack() as stack:
        site = Site(stack, Model(2, is_audited=True))
        site.start(daemon_command(site, last_release=last_release))
        for number in range(REVIEWED - 1):  # The start has asked for one name.
            site.ask([(0, query(from_text(f"n{2 * number}.site{number}.test"), A))])
        request_cost(site, "/v1/status")  # An open page has loaded the HTTP server.
        site.skip(60)
        began = time.monotonic()
        wait = longest_wait(site, "/v1/endpoints/default/e0/review")
        seconds = time.monotonic() - began
        site.process.kill()
        assert len(json.loads((site.directory / "answer.json").read_text())["entries"]) == REVIEWED
    return seconds, wait


if __name__ == "__main__":
    main()
