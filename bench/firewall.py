"""The firewall with many endpoints, each with a policy: `python bench/firewall.py`, as root.

The columns are CPU time of this process, with the kernel's work for it: until all are in force, and for
reading everything back. Everything happens in a network namespace of its own. changes.py measures changes.
"""

from __future__ import annotations

import asyncio
import ctypes
import subprocess
import sys
import time
from typing import TYPE_CHECKING

from dnsproxy.firewall.assembly import wanted
from dnsproxy.firewall.settings import Settings
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load

if TYPE_CHECKING:
    from collections.abc import Awaitable

SETTINGS = Settings(inside=("br0",))
SIZES = (1, 100, 1000)
ENDPOINT = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: client-{n:05}, labels: {{app: app-{n}}}}}
spec: {{addresses: [{addresses}], macs: ["{macs}"]}}
---"""
POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: policy-{n}}}
spec: {{endpointSelector: {{matchLabels: {{app: app-{n}}}}}, allow: ["*.site-{n}.example:443/TCP"]}}
---"""


def addresses(n: int) -> dict[str, str]:
    """Return the addresses of a client: one of each family, and a MAC address."""
    high, low = divmod(n, 256)
    return {"addresses": f"10.0.{high}.{low},fd00::{n:x}", "macs": f"02:00:00:00:{high:02x}:{low:02x}"}


def documents(count: int) -> str:
    """Return so many endpoints, and a policy for each of them."""
    endpoints = [ENDPOINT.format(n=n, **addresses(n)) for n in range(count)]
    return "".join(endpoints + [POLICY.format(n=n) for n in range(count)])


def rules(count: int) -> InForce:
    """Return the rules for so many endpoints."""
    endpoints, policy = load([("bench.yaml", documents(count))])
    return InForce(policy, endpoints)


async def took(step: Awaitable[object]) -> float:
    """Return the milliseconds of CPU that a step takes."""
    begin = time.process_time()
    await step
    return (time.process_time() - begin) * 1e3


async def in_process(count: int) -> list[float]:
    """Return the CPU time of each column."""
    sets = NftSets()
    kept = NftFirewall(sets, SETTINGS.table)
    await kept.claim()
    force = rules(count)
    begin = time.process_time()
    some = wanted(force, SETTINGS)
    made = (time.process_time() - begin) * 1e3
    steps = kept.enforce(some), kept.check(some)
    row = [made, *[await took(step) for step in steps]]
    await kept.remove()
    await sets.close()
    return row


def main() -> None:
    """Print a row for each number of endpoints."""
    if ctypes.CDLL(None).unshare(0x40000000):
        raise SystemExit("needs root, for a network namespace of its own")
    for words in ("link set lo up", "link add br0 type bridge", "link set br0 up"):
        subprocess.run(["ip", *words.split()], check=True)
    print("| endpoints | computed, ms | all applied, ms | read back, ms |")
    print("|---|---|---|---|")
    for count in map(int, sys.argv[1:]) if sys.argv[1:] else SIZES:
        row = asyncio.run(in_process(count))
        print(f"| {count:,} | {' | '.join(f'{each:,.1f}' for each in row)} |", flush=True)


if __name__ == "__main__":
    main()
