"""A running proxy as far as the admin API sees it: the real core, sets that only pretend."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

from dnsproxy.admin.state import Row, State
from dnsproxy.config import Config
from dnsproxy.daemon.build import UpstreamSource
from dnsproxy.daemon.follower import Follower
from dnsproxy.daemon.hosts import HostsNames
from dnsproxy.daemon.user_rules import UserRuleReports
from dnsproxy.dyndns import documents, plan
from dnsproxy.dyndns.documents import Documents
from dnsproxy.dyndns.service import Domains
from dnsproxy.dyndns.status import Event, RecordView, status
from dnsproxy.errors import RightsError
from dnsproxy.explain.learn.rows import RecordRow
from dnsproxy.namemanager.manager import NameManager
from dnsproxy.namemanager.tracker import Tracker
from dnsproxy.observe.losses import Arrivals
from dnsproxy.observe.querylog import Fan, Ring
from dnsproxy.observe.refused import RefusedConnections
from dnsproxy.observe.sampling import SampledExchange
from dnsproxy.proxy.upstream.servers import Server
from dnsproxy.sources.clients.machines import Machines
from dnsproxy.sources.files import Loaded
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.util.histogram import Histogram
from dnsproxy.wire import addresses, names
from helpers.engine.core import Core, Sent
from helpers.engine.fakes import FakeSets
from helpers.patience import soon

AHEAD = 1_000_000_000.0
POLICY = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, namespace: default, labels: {app: ci}}
spec: {addresses: [10.1.0.5, "fd00::5"]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: web, namespace: shop, labels: {app: web}}
spec: {addresses: [10.1.0.6], denyReply: refused}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci, namespace: default}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow:
  - "*.example.com:443"
  - {name: git.example.net, ports: [22, 443/TCP], set: git, cidrs: [10.0.0.0/8]}
  resolve: ["*.corp.example"]
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: web, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  allow: ["**.example.org"]
"""
CI, WEB, HOST = "default/ci", "shop/web", "default/host"


@dataclass
class Reading:
    """A look through a table of connections that is empty."""

    live: dict[str, set[bytes]] = field(default_factory=dict)
    entries: int = 17
    whole: bool = True
    untracked: frozenset[int] = frozenset()


DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: www}
spec: {fqdn: www.example.de, ipAddress: 93.184.216.34, password: {env: SECRET}}
"""


class Records:
    """DynDNS as the API sees it: one record, with one event."""

    def __init__(self):
        (self.domain,) = documents.load([("domain.yaml", DOMAIN)]).domains
        self.events = [Event(0.0, "Warning", "DynDnsUpdateHalted", self.domain.title, "www.example.de", "no")]
        self.updates, self.checks = Counter({("www.example.de", "good"): 2}), Counter()
        self.seconds = Histogram((1.0,))
        self.refusal = None

    def views(self):
        target = plan.Target("", "www.example.de", "me", ("8.8.8.8",))
        state = plan.RecordState(accepted=target, accepted_at=5.0, attempt_at=4.0)
        view = RecordView(self.domain, state)
        return [(view, status(view, plan.Clock(0.0, 0.0, "")))]

    def problems(self):
        return ["Domain default/www: halted"]

    def force(self, name):
        return self.refusal

    resume = force


class Files:
    """The settings and the policies, without any file behind them. A reload only counts itself."""

    def __init__(self, config, loaded):
        self.config, self.loaded = config, loaded
        self.faults, self.problems, self.needs_restart = {}, [], []
        self.succeeded, self.ended_at = True, 999.0
        self.has_socket_unit = False
        self.new_sets = set()
        self.reloads = 0

    async def now(self, **_):
        self.reloads += 1
        return sorted(self.faults.values())


class MachinesWithoutNeighbours(Machines):
    def follow(self):
        """Leave the kernel's table alone, which belongs to the machine that runs the tests."""


class World(Core):
    """The state, the parts behind it, and a clock that stands still."""

    def __init__(self, documents: str = POLICY, now: float = 1000.0) -> None:
        bounds = {"minimum_ttl": 60, "names_per_endpoint": 1_000_000, "zombies_per_endpoint": 1000}
        super().__init__(documents, now=now, **bounds)
        self.unreadable = ""
        self.unreachable = ""
        self.links: dict[str, str] = {}
        self.tried: list[tuple[str, int]] = []
        self.out = Sent()

        self.files = Files(Config(), Loaded(self.endpoints, self.policy, Documents(), notes=()))
        self.configure(directory=Path("/proc/nowhere"))  # Not even root can make it.
        self.rulebook = Rulebook(
            self.files.config.policy, self.files.loaded, (), machines=MachinesWithoutNeighbours()
        )
        self.rulebook.force = self.force
        self.rulebook.connect(self)
        self.grants = self.rulebook.grants
        self.grants._clock, self.grants._wall = self.clock, self.wall

        self.sets = FakeSets()
        self.manager = NameManager(self.plan, self.sets, self.collector, clock=self.clock)
        self.server = Server("192.0.2.53")
        self.following = [self.manager]  # the plan follows it
        self.exchange = self.make_exchange([self.server], self.manager, kind=SampledExchange)
        self.tracker = Tracker(self.read, self.caches, lambda: self.endpoints, clock=self.clock)
        self.upstream = UpstreamSource(frozenset())
        self.upstream.current = self.routes
        self.parts = self._make_parts()

        self.state = state = State(self.parts)
        state.clock, state.wall, state.started_at = self.clock, self.wall, now
        # Nothing may depend on the kernel and the network of the machine that runs the tests.
        state.surroundings.has_kernel = False
        state.reach, state.neighbours = self.reach, dict
        state.link = lambda address: self.links.get(addresses.to_text(address), "")

    def _make_parts(self):
        domains = Domains(Records)
        domains.sync = Records()
        refused = RefusedConnections(self.plan, self.exchange.seen)
        return SimpleNamespace(
            plan=self.plan,
            manager=self.manager,
            exchange=self.exchange,
            collector=self.collector,
            tracker=self.tracker,
            events=Fan(self.exchange.set_events),
            refused=refused,
            arrivals=Arrivals(),
            rules=self.rulebook,
            keeper=SimpleNamespace(status=lambda: {"age": 2.5, "batches": 3, "problem": None}, lost=False),
            domains=domains,
            served=["127.0.0.1:53"],
            reloader=self.files,
            ender=None,
            user_rules=UserRuleReports(
                self.files.config, self.plan, self.sets, refused, None, has_firewall=False
            ),
            upstream=self.upstream,
            follower=Follower(self.exchange, self.plan, self.manager, self.tracker),
            query_log=None,
            hosts_of=HostsNames(self.plan, self.manager).table_of,
            broken=dict,
        )

    def wall(self) -> float:
        return self.now + AHEAD

    def configure(self, **policy_settings) -> None:
        """Change settings of the section `policy`, as a reload does."""
        section = self.files.config.policy.model_copy(update=policy_settings)
        self.files.config = self.files.config.model_copy(update={"policy": section})

    def enforce(self, force) -> None:
        """Put rules in force as if the files had them. No source has to be able to make them."""
        self.files.loaded = self.files.loaded._replace(endpoints=force.endpoints, policy=force.policy)
        self.rulebook._apply(force)

    def apply(self, force) -> None:
        """Follow the rulebook."""
        super().enforce(force)

    async def applied(self) -> None:
        """Wait for nothing, because the manager runs only within `writing`."""

    async def reach(self, address: str, port: int) -> str:
        self.tried.append((address, port))
        return self.unreachable

    async def read(self, owner) -> Reading:
        if self.unreadable:
            raise RightsError(self.unreadable)
        return Reading()

    def learn(self, key: str, name: str, *found: str, ttl: int = 300) -> None:
        """Let an endpoint have an answer."""
        self.observe(name, *map(addresses.from_text, found), who=key, ttl=ttl)

    def ask(self, name: str, source: str = "10.1.0.5", peer=None) -> None:
        """Let a client ask for the addresses (A) of a name."""
        wire = (
            b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00" + names.from_text(name) + b"\x00\x01\x00\x01"
        )
        self.exchange.query(wire, addresses.from_text(source), self.out, peer, self.now, stream=False)

    @asynccontextmanager
    async def writing(self):
        """Run the manager: what was learned gets into the sets."""
        task = asyncio.ensure_future(self.manager.run())
        try:
            await soon(self.manager.ready.wait())
            yield self
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


def plain(row: Row) -> dict:
    """Return a row as its reader gets it."""
    return json.loads(json.dumps(row, default=Row.as_json))


def observations(steps) -> list:
    """Return a listing of `/v1/seen` as `learn` reads it."""
    return [RecordRow.from_json(row).observation for row in rows(steps)]


def rows(steps) -> list[dict]:
    """Return all rows of a listing as their reader gets them."""
    return [plain(row) for step in steps for row in step]


__all__ = ["AHEAD", "CI", "HOST", "POLICY", "WEB", "Ring", "World", "plain", "rows"]
