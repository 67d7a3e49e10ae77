"""The source for Docker and Podman.

    engine.py ──> watcher.py ──> Inventory (objects.py) ──> endpoints.py ──> Contribution

The inventory outlives a connection to the engine and, as the snapshot, the process.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog
from pydantic import TypeAdapter, ValidationError

from dnsproxy.errors import DnsproxyError, Problem
from dnsproxy.linux import routes, veths
from dnsproxy.rules.containers import SOURCE
from dnsproxy.sources.docker import networks
from dnsproxy.sources.docker.endpoints import Translator
from dnsproxy.sources.docker.engine import Engine, EngineError
from dnsproxy.sources.docker.objects import Inventory
from dnsproxy.sources.docker.unlisted import Unlisted
from dnsproxy.sources.docker.watcher import Watcher
from dnsproxy.sources.source import Contribution, DaemonServices, FormerFirewall, Publish, memo_key
from dnsproxy.util import times

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from dnsproxy.config import DockerSection

RECONNECT: Final = 0.5  # seconds; new containers wait meanwhile
FIRST_LISTING: Final = 5.0  # seconds that a start without stored state waits to hear of running containers

_SNAPSHOT: Final = TypeAdapter(Inventory)

log = structlog.get_logger("dnsproxy")


class DockerSource:
    """Publishes the containers of one engine, and the policies in their labels."""

    name = SOURCE

    def __init__(self, settings: DockerSection) -> None:
        self._settings = settings
        self._translator = Translator(settings)
        self._inventory = Inventory(boot=times.boot())
        self._complete = False  # the inventory was restored or listed
        self._former = FormerFirewall()
        self._read_former: Callable[[], Awaitable[FormerFirewall]] | None = None
        self._unlisted: Contribution | None = None  # in force until the inventory is complete
        self._is_overdue = False  # The first listing has taken longer than FIRST_LISTING.
        self._watcher: Watcher | None = None
        self._addresses: set[bytes] = set()  # of the containers that were published last
        self._outage = ""  # why the engine cannot be reached
        self._logged: tuple[Problem, ...] = ()
        self._changed = asyncio.Event()

    def restore(self, memo: Mapping[str, bytes]) -> Contribution | None:
        """Return the containers that the last process knew; after a reboot, only the bridges."""
        try:
            stored = _SNAPSHOT.validate_json(memo[memo_key(SOURCE)])
        except KeyError:
            return None
        except ValidationError as error:
            reason = error.errors()[0]["msg"]  # The whole error would quote labels, which may be secret.
            log.warning("discarding the stored containers: their snapshot is invalid", error=reason)
            return None
        boot = self._inventory.boot
        inventory = stored if stored.boot == boot else stored.after_reboot(boot)
        contribution = self._translator.contribution(inventory, networks.survey())
        self._inventory, self._complete = inventory, True  # only now, so that a failure leaves nothing behind
        return contribution

    def attach(self, services: DaemonServices) -> None:
        """Take the way to ask the kernel about the containers that the last process knew."""
        self._read_former = services.former_firewall

    async def run(self, publish: Publish) -> None:
        """Follow the engine and the links of this host until cancelled."""
        if not self._complete and self._read_former is not None:
            self._former = await self._read_former()
            self._read_former = None  # If `run` is called again, the kernel may already have our own rules.
        with veths.following(self._links_changed), routes.following(self._route_changed):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_engine())
                if not self._complete:
                    tasks.create_task(self._limit_first_listing())
                while True:
                    await self._changed.wait()
                    self._changed.clear()
                    await self._publish(publish)

    async def _limit_first_listing(self) -> None:
        self._changed.set()  # if no container runs, there is nothing to wait for
        await asyncio.sleep(FIRST_LISTING)
        self._is_overdue = True
        self._changed.set()

    def _links_changed(self) -> None:
        self._changed.set()
        if self._watcher is not None:
            self._watcher.links_changed()

    def _route_changed(self, gateway: bytes | None) -> None:
        """Publish again if a route through a container has changed. None means that events were lost."""
        if gateway is None or gateway in self._addresses:
            self._changed.set()

    async def _follow_engine(self) -> None:
        while True:
            try:
                async with Engine(self._settings.host) as engine:
                    self._watcher = Watcher(engine, self._inventory, self._changed.set)
                    await self._watcher.run()
            except* EngineError as errors:
                self._watcher = None
                if self._outage != str(errors.exceptions[0]):
                    self._outage = str(errors.exceptions[0])
                    self._changed.set()
            await asyncio.sleep(RECONNECT)

    async def _publish(self, publish: Publish) -> None:
        if self._watcher and self._watcher.listed:
            self._complete, self._outage = True, ""
        if not self._complete:
            await self._publish_unlisted(publish)
            return
        reasons = [self._outage, *(self._watcher.errors.values() if self._watcher else ())]
        errors = tuple(
            Problem(SOURCE, 0, 0, "", f"keeping the last known state: {reason}")
            for reason in reasons[:5]
            if reason
        )
        # The copy comes first: a link that is newer than the survey would count as gone.
        inventory = replace(self._inventory, containers=dict(self._inventory.containers))
        self._addresses = inventory.addresses()
        contribution = self._translator.contribution(inventory, await asyncio.to_thread(networks.survey))
        errors += contribution.errors
        self._log(errors)
        with suppress(DnsproxyError, OSError):  # the daemon reports a refusal, and tries again
            await publish(
                replace(contribution, errors=errors, snapshot=partial(_SNAPSHOT.dump_json, inventory))
            )

    async def _publish_unlisted(self, publish: Publish) -> None:
        """Publish provisional rules (unlisted.py) while the engine has never listed its containers."""
        reason = self._outage or ("the engine has not responded" if self._is_overdue else "")
        errors = (Problem(SOURCE, 0, 0, "", f"no container is known yet: {reason}"),) if reason else ()
        self._log(errors)
        if self._unlisted is None:
            here, links = await asyncio.to_thread(lambda: (networks.survey(), veths.scan()))
            containers = Unlisted(self._settings, here, links, self._former)
            # These rules would treat running containers as unknown, so the engine first gets some time.
            if containers.are_running and not reason:
                return
            self._unlisted = containers.contribution()
        with suppress(DnsproxyError, OSError):  # the daemon reports a refusal, and tries again
            await publish(replace(self._unlisted, errors=errors))

    def _log(self, errors: tuple[Problem, ...]) -> None:
        for error in errors:
            if error not in self._logged:
                log.error("containers", error=str(error))
        self._logged = errors
