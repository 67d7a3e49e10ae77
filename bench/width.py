"""What each command and each route costs on wide sites: `python bench/width.py [OPTIONS] [SIZE...]`, as root.

The sites are those of width_model.py. Each row is measured once, while a client asks for new names. Its CPU
time is that of the command and the daemon together, until the daemon is idle again, and includes those 20
queries a second. All rows go to standard error, and `reload` and the slow ones to standard output.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from aged import ROUTER, Site, add_release_option, daemon_command, request
from aged_model import TXT, A, name_of, query
from measure import Tree
from page import print_table, table
from width_model import PRIVATE, ShortFileModel, WideModel, mac_of

from dnsproxy.admin.api import OPERATIONS
from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import Iterator

SHAPES = {
    "teams": lambda size, **rest: WideModel(10 * size, **rest),
    # One team, with thousands of devices under policies of thousands of patterns.
    "crowd": lambda size, **rest: WideModel(
        20 * size, devices=20 * size, aliases=10, patterns=5 * size, **rest
    ),
    "files": lambda size, **rest: ShortFileModel(10 * size, **rest),
}
NOT_MEASURED = {"demo", "exec", "init", "uninstall", "controller"}  # These do not work on a running site.
# In both lists, AUDITED stands for the audited device. The order matters where one row undoes another.
COMMANDS = (
    "diff new",
    "reload",
    "allow more.test --save -e e0",
    "allow soon.test -e e0",
    "audit e2",
    "allow mine.test -e 10.0.1.5",
    "allow own.test --save -e 10.0.1.6",
    "audit 10.0.1.8",
    "why other.test -e 10.0.1.5",
    "cache list -e 10.0.1.5",
    "grants list",
    "grants revoke 1",
    "learn AUDITED",
    "check",
    "doctor",
    "endpoints list",
    "endpoints show e0",
    "endpoints show e0 --unused 30d",
    "endpoints add added 10.0.200.1",
    "endpoints remove added",
    "status",
    "monitor",
    "ui",
    "why n2.p1.t0.test -e e0",
    "why other.test -e e0",
    "why n2.p1.t0.test -e e0 --files",
    "health",
    "firewall show",
    "sets list",
    "sets verify",
    "sets resync",
    "cache list",
    "cache list -e e0",
    "cache clean -p *.p2.t0.test --force",
    "names",
    "domains list",
    "domains show t0.home.test",
    "completion bash",
    "version",
)
ENDPOINT, DOMAIN = "/v1/endpoints/default/e0", "/v1/domains/t0.home.test"
# The routes that need parameters. VERSION and the like come from the reply before. All others are found.
ROUTES = (
    f"GET {ENDPOINT}",
    f"GET {ENDPOINT}/unused?seconds=60",
    f"POST {ENDPOINT}/gate",
    "PUT /v1/endpoints/default/added?addresses=10.0.200.1",
    "DELETE /v1/endpoints/default/added",
    "GET /v1/askers?text=p1.t0",
    "GET /v1/clients/draft?address=10.0.200.2",
    "POST /v1/clients/draft?address=10.0.200.2&name=guest",
    "DELETE /v1/lookups?matchpattern=*.p3.t0.test",
    "GET /v1/why?target=other.test&endpoint=e0",
    "GET /v1/why/172.16.0.3",
    "POST /v1/policy/diff",
    "GET /v1/policy/draft?target=drafted.test&endpoint=e4",
    "POST /v1/policy/draft?target=drafted.test&endpoint=e4",
    "GET /v1/endpoints/default/AUDITED/review",
    "POST /v1/endpoints/default/AUDITED/review?review=REVIEW&ticked=0&confirmed=true",
    "GET /v1/endpoints/default/AUDITED/entries",
    "DELETE /v1/endpoints/default/AUDITED/entries?version=VERSION&policy=POLICY&path=PATH",
    "GET /v1/endpoints/default/AUDITED/entries?lists=summary",
    "POST /v1/endpoints/default/AUDITED/audit-mode?version=VERSION",
    "GET /v1/endpoints/default/guest/entries",
    "DELETE /v1/endpoints/default/guest/files?version=VERSION",
    "POST /v1/grants?name=later.test&endpoint=e0&seconds=600",
    "POST /v1/audits?endpoint=e3&seconds=600",
    "POST /v1/grants?name=mine.test&endpoint=10.0.1.9&seconds=600",
    "GET /v1/seen?endpoint=10.0.1.9",
    "DELETE /v1/grants/2",
    f"GET {DOMAIN}",
    f"POST {DOMAIN}/force",
    f"POST {DOMAIN}/resume",
)
ALONE = "dyndns --once"  # It refuses to run beside the daemon.
# Programs that use the Python API. `serve` takes the daemon's place, with its settings and its state.
PROGRAMS = {
    "verdict": "assert dnsproxy.Policies.from_files('policy').verdict('a.p1.t0.test', 443, endpoint='e0')",
    "serve, set_endpoints, reload": """
async def main():
    async with dnsproxy.serve("config.yaml") as proxy:
        await proxy.set_endpoints([dnsproxy.Endpoint("job", addresses=["10.0.200.9"])])
        await proxy.reload()
asyncio.run(main())
""",
    "serve, set_policies, enforcing 100 times": """
import json
from pathlib import Path

async def main():
    settings = json.loads(Path("config.yaml").read_text())
    settings["policy"] = {"private": settings["policy"]["private"]}
    async with dnsproxy.serve(settings, policies=dnsproxy.Policies.from_files("policy")) as proxy:
        await proxy.set_policies(dnsproxy.Policies.from_files("policy"))
        assert len({proxy.enforcing for _ in range(100)}) == 1
asyncio.run(main())
""",
}
# What the neighbour table says when machines come and go. The short files list the first MAC address.
NEIGHBOURS = {
    "a listed machine comes": f"replace 10.0.201.1 lladdr {mac_of(5)} nud permanent",
    "it takes another device's address": f"replace 10.0.1.7 lladdr {mac_of(5)} nud permanent",
    "it goes": "delete 10.0.1.7",
    "an unlisted machine comes": "replace 10.0.201.2 lladdr 02:00:00:02:00:01 nud permanent",
}
# Only during these do the client's answers have new addresses, whose work would hide the row's own.
EDITS = "reload", "allow"
AUDITS = "audit", "POST /v1/audits"
STREAM_SECONDS = 1.0  # for which `monitor` and its route run
LOOKUP_PAUSE, SLOW = 0.05, 1.0  # seconds


class Cost(NamedTuple):
    """CPU seconds, peak megabytes of both processes, a client's longest wait, and the exit or status code."""

    cpu: float
    memory: float
    wait: float
    code: str


class Meter:
    """Runs one site, and measures what commands cost there."""

    def __init__(self, stack: ExitStack, model: WideModel, *, last_release: bool) -> None:
        self.site = site = Site(stack, model)
        self._audited, self._new_sites = model.devices - 1, count(10**7, 2)
        self._output = site.directory / "output"
        site.router.resolver(ROUTER[0])
        policy = {"directory": str(site.directory / "policy"), "private": PRIVATE}
        policy["saved"] = str(site.directory / "saved")
        (site.directory / "saved").mkdir()
        firewall = model.own_settings if model.has_own_sets else {}
        daemon = daemon_command(site, last_release=last_release, policy=policy, **firewall)
        settings = f"DNSPROXY_CONFIG={site.directory}/config.yaml"
        self._python = ["env", f"--chdir={site.directory}", settings, *daemon[1:4]]
        self._daemon = daemon
        model.write(site.directory / "policy")
        if model.has_own_sets:
            site.router.run("nft", "-f", "-", stdin=model.own_rules)

    def rows(self, only: str) -> Iterator[tuple[str, Cost]]:
        """Yield the cost of the start, and of each row whose label matches a regular expression."""
        yield "run", self._start()
        policy, new = self.site.directory / "policy", self.site.directory / "new"
        shutil.copytree(policy, new)
        # One team's edit revokes a pattern whose names its devices have learned.
        (new / "t0.yaml").write_text(re.sub(r'"\*.p0.t0.test[^"]*", ', "", (new / "t0.yaml").read_text()))
        files, lists = ({path.name: path.read_text() for path in new.glob(of)} for of in ("*.yaml", "*.txt"))
        (self.site.directory / "body").write_text(json.dumps({"files": files, "lists": lists}))
        labels = *COMMANDS, *all_routes(), *NEIGHBOURS, *PROGRAMS, ALONE
        for label in filter(re.compile(only).search, labels):
            if label.startswith(AUDITS) and not self.site.model.allows_timed_audits:
                continue
            if label == "reload":
                shutil.copy(new / "t0.yaml", policy)
            elif label == ALONE or label.startswith("serve"):
                self.site.process.terminate()
                self.site.process.wait()
            yield label, self._measure(label)

    def _start(self) -> Cost:
        site = self.site
        site.start(self._daemon)
        while json.loads(request(site, "/v1/status"))["state"] in ("starting", "not enforcing"):
            site.serve_for(1)
        site.skip(0)
        cost = Cost(site.cpu(), Tree(site.process.pid).peak(), 0, "0")
        site.ask([(self._audited, query(name_of(number), A)) for number in range(20)])
        return cost

    def _command(self, label: str) -> list[str]:
        text = label.replace("AUDITED", f"e{self._audited}")
        if label in PROGRAMS:
            return [*self._python, "-c", f"import asyncio, dnsproxy\n{PROGRAMS[label]}"]
        if label in NEIGHBOURS:
            return ["ip", "neighbour", *NEIGHBOURS[label].split(), "dev", "lan"]
        if "/" not in text:
            return [*self._python, "-m", "dnsproxy", *shlex.split(text)]
        for word in re.findall(r"=([A-Z]+)", text):
            found = re.search(rf'"{word.lower()}": ?"([^"]+)"', self._output.read_text())
            text = text.replace(word, found[1].replace(" ", "+") if found else "none")
        method, path = text.split()
        curl = ["curl", "-gsX", method, "--unix-socket", str(self.site.directory / "admin.sock")]
        if path == "/v1/policy/diff":
            curl += ["--json", f"@{self.site.directory}/body"]
        return [*curl, "-w", "\n%{http_code}", f"http://localhost{path}"]

    def _measure(self, label: str) -> Cost:
        site, command = self.site, self._command(label)
        has_daemon, daemon = site.process.poll() is None, Tree(site.process.pid)
        if has_daemon:
            Path(f"/proc/{daemon.root}/clear_refs").write_text("5")  # This resets its peak memory.
        cpu, memory, waits = -daemon.cpu() - sum(os.times()[2:4]), 0.0, []
        began, process = time.monotonic(), site.router.popen(*command, log=self._output)
        while process.poll() is None:
            memory = max(memory, Tree(process.pid).peak())
            if label in ("monitor", "GET /v1/events") and time.monotonic() > began + STREAM_SECONDS:
                process.terminate()
            if has_daemon:
                waits.append(self._look_up(A if label.startswith(EDITS) else TXT))
            else:
                time.sleep(LOOKUP_PAUSE)
        if has_daemon:
            site.skip(0)
            memory += daemon.peak()
        cpu += daemon.cpu() + sum(os.times()[2:4])
        code = (
            self._output.read_text()[-3:] if "/" in label and not process.returncode else process.returncode
        )
        return Cost(cpu, memory, max(waits, default=0), str(code))

    def _look_up(self, query_type: int) -> float:
        began = time.monotonic()
        self.site.ask([(self.site.model.endpoints - 2, query(name_of(next(self._new_sites)), query_type))])
        waited = time.monotonic() - began
        self.site.serve_for(LOOKUP_PAUSE)
        return waited


def all_routes() -> list[str]:
    """Return a request for each route of the admin API."""
    further = []
    for operation in OPERATIONS:
        route = f"{operation.method} {operation.path}"
        pattern = re.sub(r"\{\w+\}", "[^/?]+", route) + r"(\?.*)?"
        if not any(re.fullmatch(pattern, listed) for listed in ROUTES):
            if "{" in route:
                raise DnsproxyError(f"add {route} to ROUTES")
            further.append(route)
    return [*further, *ROUTES]


def check_commands() -> None:
    """Raise an error if `--help` has a command that is neither measured nor left out on purpose."""
    text = subprocess.check_output([sys.executable, "-m", "dnsproxy", "--help"], text=True)
    known = {label.split()[0] for label in (*COMMANDS, ALONE, "run", *NOT_MEASURED)}
    if missing := set(re.findall(r"^  ([a-z]+)  ", text, re.MULTILINE)) - known:
        raise DnsproxyError(f"add {', '.join(sorted(missing))} to COMMANDS")


def cells(label: str, costs: list[Cost]) -> list[str]:
    """Return a row: the CPU seconds of each size, their growth in the last step, and the largest site."""
    last, before = costs[-1], costs[max(len(costs) - 2, 0)]
    growth = last.cpu / max(before.cpu, 0.05)  # Shorter times are mostly noise.
    seconds = [f"{cost.cpu:.1f}" for cost in costs]
    return [
        f"`{label}`",
        *seconds,
        f"{growth:.0f}",
        f"{last.memory:.0f}",
        f"{1000 * last.wait:.0f}",
        last.code,
    ]


def main() -> None:
    """Print a table for our firewall, and one for the user's rules."""
    parser = argparse.ArgumentParser(description="Measure each command and each route on wide sites.")
    parser.add_argument("sizes", nargs="*", type=int, default=[1, 10, 100], metavar="SIZE", help="(1 10 100)")
    parser.add_argument("--shape", choices=SHAPES, default="teams")
    parser.add_argument("--rules", choices=["ours", "own"], help="our firewall, or the user's rules (both)")
    parser.add_argument("--only", default="", metavar="REGEX", help="the rows to measure (all)")
    add_release_option(parser)
    options = parser.parse_args()
    check_commands()
    for rules in [options.rules] if options.rules else ["ours", "own"]:
        costs: dict[str, list[Cost]] = {}
        for size in options.sizes:
            with ExitStack() as stack:
                model = SHAPES[options.shape](size, has_own_sets=rules == "own")
                meter = Meter(stack, model, last_release=options.last_release)
                for label, cost in meter.rows(options.only):
                    costs.setdefault(label, []).append(cost)
                    print(
                        f"measured: {size} | {' | '.join(cells(label, [cost]))}", file=sys.stderr, flush=True
                    )
                meter.site.process.kill()
        title = "our firewall" if rules == "ours" else "your own rules"
        header = [
            f"{title}, CPU s",
            *map(str, options.sizes),
            "growth",
            "peak MB",
            "longest wait, ms",
            "exit code or HTTP status",
        ]
        rows = {label: cells(label, of_sizes) for label, of_sizes in costs.items()}
        print(*table(header, list(rows.values())), sep="\n", file=sys.stderr)
        shown = (label for label in rows if label == "reload" or costs[label][-1].cpu >= SLOW)
        print_table(header[:-1], [rows[label][:-1] for label in shown])


if __name__ == "__main__":
    main()
