"""Treats the names in /etc/hosts like answers, for the host, its units and its users.

Each allowed name gets an ordinary lease, which is extended while the file has its line. So ports, name checks
and the rule for private addresses apply as they do after a query.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import hosts_file
from dnsproxy.linux.hosts_file import HOSTS, HostsTable
from dnsproxy.proxy.records.seen_entries import NAMES
from dnsproxy.util import files
from dnsproxy.util.watching import FileWatcher

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.namemanager.manager import NameManager
    from dnsproxy.namemanager.plan import Place, Plan
    from dnsproxy.rules.endpoints import Endpoint

LEASE: Final = 7_200  # seconds
CHECK_PERIOD: Final = 60.0  # seconds between two looks for leases that are half over, or were evicted


class HostsNames:
    """Follows the file while our firewall judges programs of this host, or their policies fill sets."""

    def __init__(self, plan: Plan, manager: NameManager) -> None:
        self._plan = plan
        self._manager = manager
        self._table = HostsTable()
        self._signature = files.signature([HOSTS])
        self._is_needed = asyncio.Event()
        self._places: dict[str, Place] = {}  # of the endpoints that read the file, by key
        self._leased: dict[str, set[tuple[bytes, bytes]]] = {}  # their pairs of name and address

    def table_of(self, key: str) -> HostsTable:
        """Return the names that an endpoint finds in the file. Those on other machines find none."""
        return self._table if key in self._places else HostsTable()

    def name_at(self, key: str, address: bytes, server_name: bytes | None) -> bytes | None:
        """Return the one name for which a connection is recorded. Any alias would open the address."""
        aliases = self._table.opening_names(address, NAMES)
        if key not in self._places or not aliases:
            return None
        view = self._places[key].view
        if server_name and server_name.lower() in aliases:
            return server_name.lower()
        return next((name for name in aliases if view.verdict(name).grants.grants), aliases[0])

    def follow_rules(self) -> None:
        """Call this after each change of the rules, before anything awaits. The manager then writes both."""
        plan, former = self._plan, self._places
        endpoints = plan.force.endpoints.host, *plan.force.endpoints.local
        readers = filter(self._is_reader, endpoints)
        self._places = {each.key: plan.places[each.key] for each in readers}
        if self._places and not self._is_needed.is_set():
            self._table = hosts_file.read_table()
            self._is_needed.set()
        for key in former.keys() - self._places.keys():
            del self._leased[key]
        for key, place in self._places.items():
            if place is not former.get(key):
                self._lease_all(place)

    def _is_reader(self, endpoint: Endpoint) -> bool:
        if self._plan.governs(endpoint):
            return True
        # A sidecar shares the file with the container that it restricts, whose root could write any address.
        return bool(self._plan.policy.selection(endpoint).sets) and not os.environ.get("DNSPROXY_IMAGE")

    async def run(self) -> None:
        """Follow the file and keep the leases, until cancelled."""
        await self._is_needed.wait()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_leases())
            async for _ in FileWatcher(lambda: [HOSTS]).changes(self._signature):
                self._table = await asyncio.to_thread(hosts_file.read_table)
                for place in self._places.values():
                    self._end_unlisted(place)
                    self._lease_all(place)
                await self._write()

    async def _keep_leases(self) -> None:
        while True:
            await asyncio.sleep(CHECK_PERIOD)
            soon = time.monotonic() + LEASE / 2
            for key, place in self._places.items():
                due = set()
                for name, address in self._leased[key]:
                    lookup = place.cache.lookup(name, address)
                    if lookup is None or lookup.expiry < soon:
                        due.add(name)
                self._lease(place, due)
            await self._write()

    def _lease_all(self, place: Place) -> None:
        self._leased[place.key] = set()
        self._lease(place, self._table.within_limit)

    def _lease(self, place: Place, names: Iterable[bytes]) -> None:
        plan, now = self._plan, time.monotonic()
        for name in names:
            verdict = place.view.verdict(name)
            if not (verdict.allowed and verdict.grants.grants):
                continue
            # The user's sets may admit the addresses of a followed name, so only DNS may say what they are.
            if verdict.grants.is_followed and not plan.governs(place.view.endpoint):
                continue
            for address in self._table.addresses[name]:
                if not plan.permits(verdict.grants, address):
                    continue
                self._leased[place.key].add((name, address))
                if plan.observe(place.view, verdict.grants, name, (address,), LEASE, now):
                    plan.worklist.endpoints.add(place.key)

    def _end_unlisted(self, place: Place) -> None:
        """Let the addresses that have left the file close as soon as no connection uses them."""
        for name, address in self._leased[place.key]:
            if address not in self._table.addresses.get(name, ()) and place.cache.release(name, address):
                place.zombies.add(name, address, time.monotonic(), forced=True)
                self._plan.packets.of(place.key).clear()  # A ready reply may have relied on that lease.

    async def _write(self) -> None:
        if self._plan.worklist.endpoints:
            with suppress(DnsproxyError, OSError):  # The manager reports it, and tries again.
                await self._manager.in_force()
