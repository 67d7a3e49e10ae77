"""The CPU time, latency and memory of a query, ours beside other programs', in one run.

    sudo make bench                          everything, in about an hour
    sudo make bench BENCH="--parts exec"     one part, see parts.py
    .venv/bin/python bench/run.py --scenario a --only dnsproxy,last-release,dnsdist

Needs root, since it makes network namespaces and fills nftables sets; nothing outside of them is touched.
The exit code is 1 if a part could not be measured, or if a check of goals.py fails. A missed aim is only
printed.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import parts
import report
from forwarders import FILLERS, FORWARDERS, LAST_RELEASE
from scenarios import SCENARIOS, SHARED, Bench
from world import Workshop

from dnsproxy.demo.lab import require
from dnsproxy.errors import DnsproxyError

_ALL = "".join(SCENARIOS)
_PARTS = ["waits", "queries", *(name for name in parts.PARTS if name != "waits")]  # as README.md begins
_PROGRAMS = {one.name for one in (*FORWARDERS, *FILLERS, LAST_RELEASE)}


def main() -> int:
    """Measure, print, write."""
    options = _arguments()
    if os.geteuid():
        print("bench: needs root, to make network namespaces and nftables sets in them: sudo make bench")
        return 1
    os.environ["PATH"] += ":/usr/sbin:/sbin"  # where nft, nsd and most others are
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that everything is removed
    whole = options.scenario == _ALL and not (options.only or options.quick or options.parts)
    chosen = options.parts or (_PARTS if whole else ["queries"])
    document = options.write if whole else None  # it has the figures of one run
    code = 0
    failed: list[str] = []
    try:
        for name in chosen:
            if name == "queries":
                code = _measure_queries(options, document)
            else:
                failed += parts.measure([name], document)
    except DnsproxyError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    if failed:
        print(f"bench: these parts failed: {', '.join(failed)}; see the errors above", file=sys.stderr)
    return 1 if failed else code


def _measure_queries(options: argparse.Namespace, document: Path | None) -> int:
    rounds, seconds = (3, 0.5) if options.quick else (5, 1.5)
    require("nsd", "dnsperf", "dig", "nft", "ip")
    with TemporaryDirectory(prefix="dnsproxy-bench-") as directory, ExitStack() as stack:
        workshop = Workshop(Path(directory))
        bench = Bench(workshop, options.only, options.rounds or rounds, options.seconds or seconds, stack)
        for letter in options.scenario:
            if letter not in SHARED:
                bench.end_known()
            SCENARIOS[letter](bench)
    return report.publish(bench, options.json, document)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Measure the cost of a query, ours beside other programs'.")
    add = parser.add_argument
    add("--parts", nargs="+", choices=_PARTS, help="what to measure (all)")
    add("--scenario", type=_letters, default=_ALL, help="letters, see bench/scenarios.py (all)")
    add("--only", type=_programs, default=(), help=f"of {', '.join(sorted(_PROGRAMS))} (all)")
    add("--quick", action="store_true", help="only queries, in 3 rounds of 0.5 seconds")
    add("--rounds", type=int, help="measurements of each, of which the median counts (5)")
    add("--seconds", type=float, help="of each measurement (1.5)")
    add("--json", type=Path, default=Path("dist/bench.json"), help="file for all that was measured")
    add("--write", type=Path, help="document that gets the tables of a whole run, between its marker lines")
    return parser.parse_args()


def _letters(text: str) -> str:
    if unknown := set(text) - set(SCENARIOS):
        raise argparse.ArgumentTypeError(
            f"no scenario {', '.join(sorted(unknown))}; there are {''.join(SCENARIOS)}"
        )
    return text


def _programs(text: str) -> list[str]:
    wanted = text.split(",")
    if unknown := set(wanted) - _PROGRAMS:
        raise argparse.ArgumentTypeError(f"no program {', '.join(sorted(unknown))}")
    return wanted


if __name__ == "__main__":
    sys.exit(main())
