"""The cost of loading policy files: one with 100,000 rules, and 1,000 with one client each."""

from __future__ import annotations

import gc
import resource
import time
from ipaddress import IPv4Address
from statistics import median
from string import Template
from tempfile import TemporaryDirectory

from policies import documents

from dnsproxy import config
from dnsproxy.sources.files import load_documents

CLIENT = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: c$number, labels: {app: c$number}}
spec: {addresses: [$address]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: c$number}
spec:
  endpointSelector: {matchLabels: {app: c$number}}
  allow: [a.c$number.test:443, b.c$number.test:443, "*.c$number.test:443", all.test:443, v$version.test:443]
"""


def one_long_file(settings: config.Config) -> None:
    """Print CPU time and peak memory of the start, and of a reload in which each rule has moved."""
    loaded = None
    for step, front in ("start", ""), ("reload", "\n"):
        (settings.policy.directory / "rules.yaml").write_text(front + documents(100_000))
        started = time.process_time()
        loaded = load_documents(settings, loaded)
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        print(f"- 100,000 rules, {step}: {time.process_time() - started:.1f} s, {peak:.0f} MB")


def many_files(settings: config.Config) -> None:
    """Print the median CPU time of the start and of reloads."""

    def write(number: int, version: int) -> None:
        text = Template(CLIENT).substitute(
            number=number, version=version, address=IPv4Address("10.0.0.1") + number
        )
        (settings.policy.directory / f"{number}.yaml").write_text(text)

    for number in range(1_000):
        write(number, 0)
    loaded = None
    for step in "start", "no change", "one changed line":
        seconds = []
        for version in range(1, 10):
            if step == "one changed line":
                write(0, version)
            started = time.process_time()
            loaded = load_documents(settings, None if step == "start" else loaded)
            seconds.append(time.process_time() - started)
        print(f"- 1,000 files, {step}: {median(seconds) * 1e3:.0f} ms")


def main() -> None:
    """Run each measurement in a folder of its own."""
    gc.set_threshold(2_000, 5, 1_000_000)  # as in the daemon
    for measure in one_long_file, many_files:
        with TemporaryDirectory() as folder:
            measure(config.read("policy: {directory: .}", f"{folder}/settings"))


if __name__ == "__main__":
    main()
