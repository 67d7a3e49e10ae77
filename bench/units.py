"""What a cached query of a unit costs beside one of the host: `python bench/units.py`, as root.

One daemon has a policy for each, and the two take turns. The figures are medians of the daemon's CPU time for
one query, which includes the way of the reply through the kernel.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import ExitStack, suppress
from statistics import median
from typing import TYPE_CHECKING

import page
import yaml
from intercept import SERVER, SETTINGS, network
from measure import Tree

from dnsproxy.demo.lab import Lab, wait_for
from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import cgroups
from dnsproxy.rules.units import slice_path

if TYPE_CHECKING:
    from pathlib import Path

NAMES, QUERIES, ROUNDS = 100, 100_000, 7
UNIT = f"bench-{os.getpid()}"  # Control groups belong to the whole machine.
DOCUMENTS = f"""
{{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {{name: host, labels: {{app: any}}}}}}
---
{{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {{name: {UNIT}, labels: {{app: any}}}},
  spec: {{units: [{UNIT}.service]}}}}
---
{{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {{name: all}},
  spec: {{endpointSelector: {{matchLabels: {{app: any}}}}, allow: ["*.test:443"]}}}}
"""


def joining(stack: ExitStack, group: Path) -> tuple[str, ...]:
    """Make a control group until the stack ends. Return the words that run a command in it."""

    def remove(made: Path) -> None:
        with suppress(OSError):  # Somebody else uses this parent now.
            made.rmdir()

    for missing in reversed([each for each in (group, *group.parents) if not each.exists()]):
        missing.mkdir()
        stack.callback(remove, missing)
    return "sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "sh"


def main() -> None:
    """Print the ratio of the two medians."""
    root = cgroups.root()
    if root is None or cgroups.unsupported():
        raise DnsproxyError(cgroups.unsupported())
    with ExitStack() as stack:
        as_daemon = joining(stack, root / f"{UNIT}-daemon")
        as_unit = joining(stack, root / slice_path(f"default/{UNIT}") / f"{UNIT}.service")
        lab = stack.enter_context(Lab())
        _, host = network(lab, ("10.1.0.5",))
        (lab.directory / "policies").mkdir()
        (lab.directory / "policies/all.yaml").write_text(DOCUMENTS)
        config, log = lab.directory / "dnsproxy.yaml", lab.directory / "dnsproxy.log"
        own = {"listen": ["127.0.0.1:337"], "firewall": {"host": True}, "state": {"directory": None}}
        config.write_text(yaml.safe_dump(SETTINGS | own))
        command = *as_daemon, sys.executable, "-m", "dnsproxy", "run", "--config", str(config)
        daemon = Tree(host.popen(*command, log=log).pid)
        wait_for(lambda: '"ready"' in log.read_text(), 60, "the daemon")

        questions = lab.directory / "questions"
        questions.write_text("".join(f"n{number}.test A\n" for number in range(NAMES)))
        load = ("dnsperf", "-d", str(questions), "-n", str(QUERIES // NAMES), "-q", "256", "-b", "2048")
        senders = {"the host": (), "a unit": as_unit}
        costs: dict[str, list[float]] = {sender: [] for sender in senders}
        for _ in range(ROUNDS):
            for sender, prefix in senders.items():
                before = daemon.cpu()
                said = host.run(*prefix, *load, "-s", SERVER, timeout=120).stdout
                answered = re.search(r"NOERROR (\d+)", said)
                assert answered, said
                costs[sender].append((daemon.cpu() - before) / int(answered[1]) * 1e6)

    ratio = median(costs["a unit"]) / median(costs["the host"])
    print(f"A cached query of a service costs {ratio:.2f} times as much as one of the host.")
    page.print_if_missed("a unit's CPU time as a multiple of the host's", ratio, 1.2)


if __name__ == "__main__":
    main()
