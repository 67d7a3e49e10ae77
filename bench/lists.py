"""What a long list adds to our cost, and to that of dnsmasq: `python bench/lists.py`, as root, with dnsmasq.

Each figure is the difference between a list of NAMES domains and a list of one. Both programs get the same
file of `nftset=` lines. dnsmasq has to be restarted to read it again, so its start is the yardstick for all
CPU times.
"""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from statistics import median
from string import ascii_lowercase
from typing import TYPE_CHECKING, cast

from aged import ROUTER, UPSTREAM, Site, daemon_command
from aged_model import A, name_of, query
from page import print_table

from dnsproxy.demo.lab import require
from dnsproxy.explain.use_watcher import TICK

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aged_model import Model

NAMES = 120_000
ROUNDS = 3  # of which the median counts
EXIT_UNKNOWN = 8  # the exit code of `diff` if an endpoint has no history
FIGURES = {  # -> the figure of dnsmasq that it is compared with
    "memory, MB": "memory, MB",
    "peak memory, MB": "memory, MB",
    "restart, CPU s": "restart, CPU s",
    "reload of one line, CPU s": "restart, CPU s",
    "`check`, CPU s": "restart, CPU s",
    "`diff`, CPU s of command and daemon": "restart, CPU s",
    "`diff` to a list of one domain, CPU s": "restart, CPU s",
}
WAIT = "longest wait of a client during a reload, s"
_unused_numbers = count(10**7, 2)


class Devices:
    """Endpoints that each have a policy of their own, and all name the same list."""

    is_node = False

    def __init__(self, endpoints: int) -> None:
        self.endpoints = endpoints

    def address(self, number: int) -> str:
        """Return the address of a device, in the network of the router."""
        return f"{ROUTER[0].rsplit('.', 2)[0]}.1.{number + 1}"

    def documents(self) -> Iterator[dict[str, object]]:
        """Yield the endpoints and their policies."""
        for number in range(self.endpoints):
            labels = {"device": f"d{number}"}
            head = {"apiVersion": "dnsproxy/v1", "metadata": {"name": f"d{number}", "labels": labels}}
            yield head | {"kind": "Endpoint", "spec": {"addresses": [self.address(number)]}}
            allow = ["*.sites.aged.test:443", {"file": "names.conf", "ports": [443]}]
            spec = {"endpointSelector": {"matchLabels": labels}, "allow": allow}
            yield head | {"kind": "EgressPolicy", "spec": spec}

    def store(self, directory: Path) -> None:
        """Leave the state empty."""


def list_of(names: int, version: int = 0) -> str:
    """Return a list of random domains. Two versions differ in their first line."""
    rolls = random.Random(1)
    domains = [f"version{version}.test"]
    domains += (
        "".join(rolls.choices(ascii_lowercase, k=rolls.randint(6, 16))) + ".test" for _ in range(names - 1)
    )
    return "".join(f"nftset=/{domain}/4#inet#fw4#vpn\n" for domain in domains)


def _megabytes(site: Site, field: str) -> float:
    status = Path(f"/proc/{site.process.pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) / 1024


def _stop(site: Site) -> None:
    site.process.terminate()
    site.process.wait()


def _settle(site: Site) -> None:
    """Let the daemon do the work that follows a start or a reload on its timers."""
    for _ in range(2):
        site.skip(TICK)


def _run(site: Site, *arguments: str, asks: bool = False) -> tuple[float, float]:
    """Run a command. Return its CPU time, and the longest wait of a client that `asks` meanwhile."""
    command = [sys.executable, "-m", "dnsproxy", *arguments, "--config", "config.yaml"]
    before, longest = sum(os.times()[2:4]), 0.0
    with subprocess.Popen(command, cwd=site.directory, stdout=subprocess.DEVNULL) as process:
        while asks and process.poll() is None:
            began = time.monotonic()
            site.ask([(0, query(name_of(next(_unused_numbers)), A))])
            longest = max(longest, time.monotonic() - began)
            time.sleep(0.01)
    lacks_history = arguments[0] == "diff" and process.returncode == EXIT_UNKNOWN
    if process.returncode and not lacks_history:
        raise SystemExit(f"`dnsproxy {arguments[0]}` has failed with the exit code {process.returncode}")
    return sum(os.times()[2:4]) - before, longest


def _replace(path: Path, text: str) -> None:
    path.with_name(".new").write_text(text)
    path.with_name(".new").replace(path)


def of_dnsproxy(endpoints: int, names: int) -> Iterator[tuple[str, float]]:
    """Yield the figures of several rounds."""
    with ExitStack() as stack:
        site = Site(stack, cast("Model", Devices(endpoints)))
        command, path = daemon_command(site), site.directory / "policy/names.conf"
        _replace(path, list_of(names))
        site.start(command)
        _settle(site)
        for version in range(1, 2 * ROUNDS, 2):
            _stop(site)
            site.start(command)
            _settle(site)
            yield "restart, CPU s", site.cpu()

            before = site.cpu()
            _replace(path, list_of(names, version))
            _run(site, "reload")
            _settle(site)
            yield "reload of one line, CPU s", site.cpu() - before
            _replace(path, list_of(names, version + 1))
            yield WAIT, _run(site, "reload", asks=True)[1]
            _settle(site)
            yield "memory, MB", _megabytes(site, "VmRSS")
            yield "peak memory, MB", _megabytes(site, "VmHWM")

            yield "`check`, CPU s", _run(site, "check")[0]
            new = shutil.copytree(path.parent, site.directory / "new", dirs_exist_ok=True)
            (new / path.name).write_text(list_of(names, version + 1) + "one-more.test\n")
            before = site.cpu()
            yield "`diff`, CPU s of command and daemon", _run(site, "diff", "new")[0] + site.cpu() - before
            (new / path.name).write_text(list_of(1, version + 1))
            before = site.cpu()
            yield "`diff` to a list of one domain, CPU s", _run(site, "diff", "new")[0] + site.cpu() - before
        _stop(site)


def of_dnsmasq(names: int) -> Iterator[tuple[str, float]]:
    """Yield the figures of several starts."""
    with ExitStack() as stack:
        site = Site(stack, cast("Model", Devices(1)))
        (site.directory / "names.conf").write_text(list_of(names))
        command = [
            "dnsmasq",
            "--keep-in-foreground",
            "--user=root",
            "--pid-file=",
            "--no-resolv",
            "--no-hosts",
        ]
        command += f"--listen-address={ROUTER[0]}", f"--port={ROUTER[1]}", "--bind-interfaces"
        command += f"--server={UPSTREAM[0]}#{UPSTREAM[1]}", f"--conf-file={site.directory}/names.conf"
        for _ in range(ROUNDS):
            yield "restart, CPU s", site.start(command)
            yield "memory, MB", _megabytes(site, "VmRSS")
            _stop(site)


def _medians(figures: Iterator[tuple[str, float]]) -> dict[str, float]:
    rounds: dict[str, list[float]] = {}
    for label, value in figures:
        rounds.setdefault(label, []).append(value)
    return {label: median(values) for label, values in rounds.items()}


def _added(short: dict[str, float], long: dict[str, float]) -> dict[str, float]:
    return {label: value if label == WAIT else value - short[label] for label, value in long.items()}


def _text(label: str, value: float) -> str:
    return f"{value:.0f}" if label.endswith("MB") else f"{value:.2f}"


def _with_ratio(ours: str, theirs: str) -> str:
    """Return our cell with its ratio to theirs. It divides the rounded figures, as a reader would."""
    return f"{ours} ({float(ours) / float(theirs):.1f}×)"  # noqa: RUF001


def main() -> None:
    """Print the table."""
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    require("dnsmasq", "nft", "ip")
    theirs = _added(_medians(of_dnsmasq(1)), _medians(of_dnsmasq(NAMES)))
    ours = [_added(_medians(of_dnsproxy(size, 1)), _medians(of_dnsproxy(size, NAMES))) for size in (1, 30)]
    rows = []
    for label, yardstick in FIGURES.items():
        their_cell = _text(label, theirs[yardstick])
        our_cells = [_with_ratio(_text(label, each[label]), their_cell) for each in ours]
        rows.append([label, their_cell, *our_cells])
    rows.append([WAIT, "", *(_text(WAIT, each[WAIT]) for each in ours)])
    print_table([f"added by {NAMES:,} domains", "dnsmasq", "1 endpoint", "30 endpoints"], rows)


if __name__ == "__main__":
    main()
