"""The firewall with many endpoints, each with a policy: `python bench/firewall.py`, as root.

The first columns are CPU time of this process, with the kernel's work for it: until all are in force, for one
more and one less, and for reading everything back. The last ones are the time that a client of a running
daemon waits for its admin API: for an endpoint that is added, that is removed, and that is added while the
daemon still tidies up after the one before. Everything happens in a network namespace of its own.
"""

from __future__ import annotations

import asyncio
import ctypes
import statistics
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import yaml

from dnsproxy.cli.client import Admin
from dnsproxy.demo.lab import wait_for
from dnsproxy.firewall.ruleset import Settings, wanted
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.rules.loading import load
from dnsproxy.rules.snapshot import InForce

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

SETTINGS = Settings(inside=("br0",))
DAEMON = {
    "listen": ["0.0.0.0:5300"],
    "upstream": {"servers": ["192.0.2.53"]},
    "policy": {"directory": "policies"},
    "firewall": {"inside": ["br0"]},
    "state": {"directory": "state"},
    "admin": {"socket": "admin.sock"},
}
SIZES = (1, 100, 1000)
TIMES = 15
REST = 0.5  # seconds in which the daemon ends all work for a change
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
    """Return so many endpoints, and a policy for each of them and for one more."""
    endpoints = [ENDPOINT.format(n=n, **addresses(n)) for n in range(count)]
    return "".join(endpoints + [POLICY.format(n=n) for n in range(count + 1)])


def rules(count: int) -> tuple[InForce, InForce]:
    """Return the rules for so many endpoints, and for one more."""
    endpoints, policy = load([("bench.yaml", documents(count + 1))])
    some = EndpointTable(endpoints.endpoints[1:-1], endpoints.host)
    return InForce(policy, some), InForce(policy, endpoints)


async def took(step: Awaitable[object]) -> float:
    """Return the milliseconds of CPU that a step takes."""
    begin = time.process_time()
    await step
    return (time.process_time() - begin) * 1e3


async def in_process(count: int) -> list[float]:
    """Return the CPU time for the rules of the first columns."""
    sets = NftSets()
    kept = NftFirewall(sets, SETTINGS.table)
    await kept.claim()
    force, with_one_more = rules(count)
    begin = time.process_time()
    some = wanted(force, SETTINGS)
    made = (time.process_time() - begin) * 1e3
    more = wanted(with_one_more, SETTINGS, some)
    steps = kept.enforce(some), kept.enforce(more), kept.enforce(some), kept.check(some)
    row = [made, *[await took(step) for step in steps]]
    await kept.remove()
    await sets.close()
    return row


@contextmanager
def daemon(count: int) -> Iterator[Admin]:
    """Run a daemon with so many endpoints."""
    with TemporaryDirectory(prefix="dnsproxy-bench-") as name:
        folder = Path(name)
        (folder / "policies").mkdir()
        (folder / "policies" / "bench.yaml").write_text(documents(count))
        config, log = folder / "dnsproxy.yaml", folder / "log"
        config.write_text(yaml.safe_dump(DAEMON))
        command = [sys.executable, "-m", "dnsproxy", "run", "--config", str(config)]
        with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                wait_for(lambda: '"ready"' in log.read_text(), 60, "the daemon")
                yield Admin(folder / "admin.sock")
            finally:
                process.terminate()


def waited(request: Callable[[], object], rest: float) -> float:
    """Return the milliseconds until a request is answered; then rest."""
    begin = time.perf_counter()
    request()
    end = time.perf_counter()
    time.sleep(rest)
    return (end - begin) * 1e3


def over_the_api(count: int) -> list[float]:
    """Return the medians of the last columns."""
    place = ("/v1/endpoints", "default", "one-more")
    with daemon(count) as admin:
        time.sleep(2 * REST)
        add = partial(admin.put, *place, labels=f"app=app-{count}", **addresses(count))
        remove = partial(admin.delete, *place)
        rows = [
            (waited(add, REST), waited(remove, 0), waited(add, REST), waited(remove, REST))
            for _ in range(TIMES)
        ]
    added, removed, again, _ = map(statistics.median, zip(*rows, strict=True))
    return [added, removed, again]


def main() -> None:
    """Print a row for each number of endpoints."""
    if ctypes.CDLL(None).unshare(0x40000000):
        raise SystemExit("needs root, for a network namespace of its own")
    for words in ("link set lo up", "link add br0 type bridge", "link set br0 up"):
        subprocess.run(["ip", *words.split()], check=True)
    print(
        "| endpoints | computed | all in force | one more | one less | read back | added | removed | again |"
    )
    print("|---|---|---|---|---|---|---|---|---|")
    for count in map(int, sys.argv[1:]) if sys.argv[1:] else SIZES:
        row = asyncio.run(in_process(count)) + over_the_api(count)
        print(f"| {count:,} | {' | '.join(f'{each:,.1f}' for each in row)} |", flush=True)


if __name__ == "__main__":
    main()
