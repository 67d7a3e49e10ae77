"""A daemon without a kernel that watches the use of its entries, for hours of virtual time."""

import json

import pytest

from dnsproxy.admin.uses import unused
from dnsproxy.config import read
from dnsproxy.explain import use_watcher
from dnsproxy.explain.status.enforcement import Enforcement, Mode
from dnsproxy.namemanager.tracker import Tracker
from dnsproxy.proxy.own_lookups import lookup
from dnsproxy.wire import addresses, names
from helpers.commands.admin_world import Reading, World

HOUR, ADDRESS = 3600, "93.184.216.34"
ENDPOINTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [10.1.0.5]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: other, labels: {app: other}}
spec: {addresses: [10.1.0.6]}
---
"""


def policy(*allow, name="shared"):
    head = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": name}}
    return ENDPOINTS + json.dumps(head | {"spec": {"endpointSelector": {}, "allow": allow}})


BOTH = policy("a.test:443", "b.test:443", "192.0.2.1:22")


@pytest.fixture(autouse=True)
def firewall_in_place(monkeypatch):
    """These worlds have no kernel, so the test says whether the firewall is in place."""
    monkeypatch.setattr(use_watcher, "enforcement", lambda state, **_: Enforcement(state.mode))


class Router(World):
    def __init__(self, documents=BOTH):
        super().__init__(documents)
        self.notes, self.live, state = {}, {}, self.state
        state.mode, state.settings = Mode.ENFORCING, read("firewall: {inside: [br0]}", "dnsproxy.yaml")
        state.tracker = Tracker(
            self.read, self.caches, state.endpoints, clock=self.clock, last_uses=self.last_uses
        )
        state.tracker.on_use = state.uses.note_connections

    async def read(self, owner):
        return Reading(self.live)

    async def last_uses(self, key, asked):
        return {address: age for address, age in self.notes.items() if address in asked}

    def ask(self, name, source="10.1.0.5"):
        self.exchange.used_entries.forget_recent()
        wire = lookup.query(1, names.from_text(name), 1)
        self.exchange.query(wire, addresses.from_text(source), self.out, "peer", self.now, stream=False)

    async def watch(self, hours):
        await self.state.uses.update()
        for _ in range(hours * 60):
            self.now += 60
            await self.state.uses.update()

    async def listed(self, hours, kind="unused"):
        found = await unused(self.state, self.endpoint(), hours * HOUR)
        return [row.text for row in getattr(found, kind)]

    def changes(self, *, everything=True):
        return dict(self.state.uses.record.take_changes(everything=everything))
