"""The rules in force: made of documents, settings, added endpoints, grants, and this host's addresses.

Each change of one of them makes a new `InForce` value, which the exchange and the writer take over whole.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.api import AddedEndpoints
from dnsproxy.sources.grants import TimedGrants
from dnsproxy.util import times

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from dnsproxy.config import PolicySection
    from dnsproxy.linux.neighbours import Neighbours
    from dnsproxy.namemanager.manager import NameManager
    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.sources.files import Loaded
    from dnsproxy.state.keeper import Keeper

log = structlog.get_logger("dnsproxy")


class Rulebook:
    """The value in force, and everything that can change it. `local` are this host's packed addresses."""

    def __init__(self, section: PolicySection, loaded: Loaded, local: Collection[bytes]) -> None:
        self._neighbours: Neighbours | None = None  # while an endpoint is a machine
        self._macs: dict[bytes, bytes] = {}  # the table of the neighbours
        self.added = AddedEndpoints(self._apply_added, self._remember)
        self.grants = TimedGrants(
            self._apply_grants,
            self._remember,
            endpoints=lambda: len(self.force.endpoints.endpoints),
            boot=times.boot(),
        )
        self._section = section
        self._loaded = loaded
        self._local = local
        self._exchange: Exchange | None = None
        self._manager: NameManager | None = None
        self._keeper: Keeper | None = None
        self.force = self._made()  # may already learn of neighbours

    def serve(self, exchange: Exchange, manager: NameManager, keeper: Keeper | None) -> None:
        """Name the users of the rules, which have `force` already, and the state on disk."""
        self._exchange, self._manager, self._keeper = exchange, manager, keeper

    def restore(self, memo: Mapping[str, bytes]) -> None:
        """Add the endpoints and the grants that the last process has stored."""
        self.added.restore(memo)
        self.grants.restore(memo)
        self._hand_over()

    async def _remember(self, key: str, value: bytes | None) -> None:
        if self._keeper is not None:
            await self._keeper.remember(key, value)

    def ask_machine(self, address: bytes, then: Callable[[float], None]) -> bool:
        """Find the MAC address of a client and call back with the time; False if that cannot be."""
        return self._neighbours is not None and self._neighbours.ask(address, then)

    def _made(self) -> InForce:
        section, endpoints = self._section, self.added.beside(self._loaded.endpoints)
        if self._neighbours is None and any(each.macs for each in endpoints.endpoints):
            self._follow_neighbours()
        self._loaded.policy.grant(self.grants.for_policy())
        return InForce(
            self._loaded.policy,
            endpoints.on_host(self._local, self._macs),
            section.deny,
            section.deny_ttl,
            section.strip_private,
            tuple(section.private),
        )

    def _follow_neighbours(self) -> None:
        from dnsproxy.linux.neighbours import Neighbours  # noqa: PLC0415 - 8 MB that most do without

        self._neighbours = Neighbours(self._macs, self._moved)
        self._neighbours.start()

    def close(self) -> None:
        """Let go of the kernel's neighbour table."""
        if self._neighbours is not None:
            self._neighbours.close()

    def change(self, section: PolicySection, loaded: Loaded) -> None:
        """Put other documents and settings in force."""
        before = self.force
        self._section, self._loaded = section, loaded
        self._hand_over()
        before.policy.retire()
        log.info("policy in force", **self.summary())
        self.note()

    def on_host(self, local: Collection[bytes]) -> None:
        """Take over other addresses of this host."""
        if local != self._local:
            self._local = local
            self._hand_over()

    def _moved(self, address: bytes) -> None:
        """Have the next query from an address find its endpoint anew."""
        if self._exchange is not None:
            self._exchange.clients.forget(address)

    async def add(self, document: Mapping[str, object], seconds: float) -> Endpoint:
        """Add the endpoint of a document for a time; DocumentError if it cannot be."""
        return await self.added.add(document, seconds, self._loaded.endpoints)

    async def _apply_added(self) -> None:
        """Put a change of the added endpoints in force; return when the kernel has it."""
        former = set(self.force.endpoints.endpoints)
        self._hand_over()
        for endpoint in former.difference(self.force.endpoints.endpoints):
            self.force.policy.forget(endpoint)
        if self._manager is not None:
            await self._manager.in_force()

    async def _apply_grants(self) -> None:
        """Put a change of the grants in force; return when the kernel has it, also for known addresses."""
        self._hand_over()
        if self._manager is not None:
            await self._manager.resync()

    def _hand_over(self) -> None:
        self.force = self._made()
        if self._manager is not None and self._exchange is not None:
            self._manager.enforce(self.force)
            self._exchange.enforce(self.force)

    def owner(self, address: bytes) -> str | None:
        """Return the key of the endpoint that has a packed address; None for a stranger."""
        endpoint = self.force.endpoints.find(address)
        return None if endpoint is None else endpoint.key

    def summary(self) -> dict[str, int]:
        """Return how many endpoints and selectors there are."""
        force = self.force
        return {"endpoints": len(force.endpoints.endpoints), "selectors": len(force.policy.selectors)}

    def note(self) -> None:
        """Log the parts of the documents that are not enforced."""
        for note in self._loaded.notes:
            log.info("note", note=str(note))
