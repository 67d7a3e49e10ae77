"""The programs that are measured: settings and command of each, and the proof that it does its work.

Each runs with its cache or without it. NSD's counter has to agree: it sees one of several equal queries, or
all. Programs that fill sets have to have the addresses of their first answer in the kernel.
"""

from __future__ import annotations

import shutil
import sys
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

import yaml
from measure import Tree
from policies import documents
from versions import CHECKOUT, RELEASE
from world import DOMAIN, HERE, PORT, UPSTREAM, World

from dnsproxy.demo.lab import wait_for
from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Callable
    from pathlib import Path

    from versions import Version
    from world import Workshop

_PROBES = 3  # queries for one name that all have to reach the upstream
_TABLE = "bench"
_SET = "learned"
_ANSWERS = 200_000  # that a cache may keep: more than there are names


@dataclass(frozen=True)
class Forwarder:
    """A program; `command` writes its settings into the folder of a run and returns the command line."""

    name: str
    title: str
    command: Callable[[Run], list[str]]
    program: str = ""  # that has to be installed
    caches: bool = True
    sets: str = ""  # if it fills sets: what has to be done before the answer leaves

    def installed(self) -> bool:
        """Tell whether it can run here."""
        return not self.program or shutil.which(self.program) is not None


@dataclass
class Run:
    """A program at work in a world of its own, which `start` makes and `stop` removes.

    Its upstream is NSD, or, with a `delay` in milliseconds, upstream.c.
    """

    forwarder: Forwarder
    workshop: Workshop
    cached: bool = False
    delay: int | None = None
    patterns: int = 1

    world: World = field(init=False)
    process: subprocess.Popen[str] = field(init=False)

    @property
    def label(self) -> str:
        """The program's name in the results."""
        return f"{self.forwarder.name}, cached" if self.cached else self.forwarder.name

    @property
    def directory(self) -> Path:
        """Where its files are."""
        return self.world.directory

    def start(self) -> None:
        """Start it, wait until it answers, and have it prove what it does; or leave nothing behind."""
        self.world = World(self.workshop, self.delay)
        try:
            self._start()
        except BaseException:
            self.stop()
            raise

    def _start(self) -> None:
        if self.forwarder.sets:
            sets = f"set {_SET} {{ type ipv4_addr; }}; set {_SET}6 {{ type ipv6_addr; }};"
            self.world.namespace.run("nft", f"table inet {_TABLE} {{ {sets} }}")
        self.launch()
        wait_for(self._answers, 120, f"{self.forwarder.title} to answer; its log is {self._log}")
        self._prove()

    def launch(self) -> None:
        """Start the program."""
        self.process = self.world.namespace.popen(*self.forwarder.command(self), log=self._log)

    def tree(self) -> Tree:
        """Return its processes."""
        return Tree(self.process.pid)

    def stop(self) -> None:
        """End it and its world."""
        self.world.close()

    @property
    def _log(self) -> Path:
        return self.directory / "log"

    def _answers(self) -> bool:
        if self.process.poll() is not None:
            said = self._log.read_text()[-800:]
            raise DnsproxyError(f"{self.forwarder.title} ended with {self.process.returncode}: {said}")
        return bool(self.world.answers(PORT, f"n0.{DOMAIN}"))

    def _prove(self) -> None:
        before = self.world.queries_at_nsd() if self.world.counts else 0
        answers = [self.world.answers(PORT, f"n1.{DOMAIN}") for _ in range(_PROBES)]
        if self.world.counts and (seen := self.world.queries_at_nsd() - before) != (
            1 if self.cached else _PROBES
        ):
            state = "with" if self.cached else "without"
            raise DnsproxyError(
                f"{self.forwarder.title} {state} its cache asks NSD {seen} times in {_PROBES}"
            )
        if not self.forwarder.sets:
            return
        listed = self.world.namespace.run("nft", "list", "table", "inet", _TABLE).stdout
        if not all(address in listed for address in answers[0]):
            raise DnsproxyError(f"{self.forwarder.title} has put no address into its set")


def _floor(run: Run) -> list[str]:
    return [run.workshop.program("floor"), str(PORT), str(UPSTREAM)]


def _python_floor(_: Run) -> list[str]:
    return [sys.executable, str(HERE / "floor.py"), str(PORT), str(UPSTREAM)]


def _dnsproxy(version: Version, run: Run) -> list[str]:
    (run.directory / "policies").mkdir(exist_ok=True)
    sets = f"4#inet#{_TABLE}#{_SET}", f"6#inet#{_TABLE}#{_SET}6"
    (run.directory / "policies" / "bench.yaml").write_text(documents(run.patterns, sets))
    settings = version.settings(
        "sets",
        listen=[f"127.0.0.1:{PORT}"],
        upstream={"servers": [f"127.0.0.1:{UPSTREAM}"]},
        policy={"directory": "policies"},
        cache={"answers": _ANSWERS if run.cached else 0},
        state={"directory": "state"},
        admin={"socket": "admin.sock"},
        sets={},
    )
    return [*version.python, "-m", "dnsproxy", "run", "--config", _written(run, yaml.safe_dump(settings))]


def _dnsmasq(run: Run) -> list[str]:
    settings = f"""
port={PORT}
listen-address=127.0.0.1
bind-interfaces
user=root
pid-file=
no-resolv
no-hosts
cache-size={_ANSWERS if run.cached else 0}
dns-forward-max=10000
server=127.0.0.1#{UPSTREAM}
"""
    if run.forwarder.sets:
        settings += f"nftset=/{DOMAIN}/4#inet#{_TABLE}#{_SET}\n"
    return ["dnsmasq", "--keep-in-foreground", f"--conf-file={_written(run, settings)}"]


def _smartdns(run: Run) -> list[str]:
    settings = f"""
bind 127.0.0.1:{PORT}
bind-tcp 127.0.0.1:{PORT}
server 127.0.0.1:{UPSTREAM}
cache-size {_ANSWERS if run.cached else 0}
cache-persist no
speed-check-mode none
prefetch-domain no
serve-expired no
dualstack-ip-selection no
log-level fatal
log-file {run.directory}/smartdns.log
"""
    if run.forwarder.sets:
        settings += f"nftset /{DOMAIN}/#4:inet#{_TABLE}#{_SET}\n"
    return ["smartdns", "-f", "-c", _written(run, settings), "-p", str(run.directory / "pid")]


def _dnsdist(run: Run) -> list[str]:
    settings = f"""
setLocal("127.0.0.1:{PORT}")
setSecurityPollSuffix("")
setMaxUDPOutstanding(65535)
newServer({{address="127.0.0.1:{UPSTREAM}", checkName="n0.{DOMAIN}."}}):setUp()
"""
    if run.cached:
        settings += f'getPool(""):setCache(newPacketCache({_ANSWERS}))\n'
    return ["dnsdist", "--supervised", "--disable-syslog", "-C", _written(run, settings)]


def _unbound(run: Run) -> list[str]:
    settings = f"""
server:
  interface: 127.0.0.1@{PORT}
  access-control: 127.0.0.0/8 allow
  do-daemonize: no
  use-syslog: no
  username: ""
  chroot: ""
  directory: "{run.directory}"
  pidfile: "{run.directory}/pid"
  module-config: "iterator"
  do-not-query-localhost: no
  num-threads: 1
  outgoing-range: 8192
  num-queries-per-thread: 8192
  msg-cache-size: 64m
  rrset-cache-size: 128m
  so-rcvbuf: 4m
  so-sndbuf: 4m
  incoming-num-tcp: 200
forward-zone:
  name: "."
  forward-addr: 127.0.0.1@{UPSTREAM}
  forward-no-cache: {"no" if run.cached else "yes"}
remote-control:
  control-enable: no
"""
    return ["unbound", "-d", "-c", _written(run, settings)]


def _written(run: Run, settings: str) -> str:
    path = run.directory / f"{run.forwarder.name}.conf"
    path.write_text(settings)
    return str(path)


# Seen with strace, and by asking for another name when the table was gone: the answer leaves all the same.
_CALLED = "the write; its outcome is not read"
_HELD = "the kernel has acknowledged the write"

OURS = Forwarder("dnsproxy", CHECKOUT.title, partial(_dnsproxy, CHECKOUT), sets=_HELD)
# It is the yardstick for a step back, and has no row in the tables.
LAST_RELEASE = Forwarder("last-release", RELEASE.title, partial(_dnsproxy, RELEASE), sets=_HELD)
DNSDIST = Forwarder("dnsdist", "dnsdist", _dnsdist, "dnsdist")
FLOOR = Forwarder("floor", "the C floor", _floor, caches=False)
PYTHON_FLOOR = Forwarder("python-floor", "the Python floor", _python_floor, caches=False)
FORWARDERS = (
    OURS,
    DNSDIST,
    Forwarder("smartdns", "SmartDNS", _smartdns, "smartdns"),
    Forwarder("dnsmasq", "dnsmasq", _dnsmasq, "dnsmasq"),
    Forwarder("unbound", "Unbound", _unbound, "unbound"),
    FLOOR,
    PYTHON_FLOOR,
)
FILLERS = (
    OURS,
    Forwarder("smartdns-nft", "SmartDNS with nftset", _smartdns, "smartdns", sets=_CALLED),
    Forwarder("dnsmasq-nft", "dnsmasq with nftset", _dnsmasq, "dnsmasq", sets=_CALLED),
)
