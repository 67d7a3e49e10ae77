"""Keeps an inventory up to date, for the time of one connection to the engine.

An event only says which object to read again, so late and repeated ones do no harm. Each object is read by a
task of its own: the engine answers about a starting container only when it runs.
"""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import veths
from dnsproxy.sources.docker import objects
from dnsproxy.sources.docker.engine import EngineError, NotFoundError
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from dnsproxy.sources.docker.engine import Engine
    from dnsproxy.sources.docker.objects import Attachment, Container, Inventory

RELIST: Final = 30.0  # seconds between two listings, which find lost events and a silent engine
RETRY: Final = 1.0  # seconds until an object is read again after an error
STARTING: Final = 5.0  # seconds after its last event in which a new link may be a stopped container's
# Seconds after which the engine is asked again about a veth without a container. After the last time, the
# veth counts as another program's.
UNEXPLAINED: Final = (0.5, 1.0, 2.0, 3.5, 5.0)
LATE_ADDRESS: Final = (0.05, 0.05, 0.1, 0.1, 0.2, 0.5, 1.0, 2.0, 4.0)  # pauses between questions for one
STOPPED: Final = 100  # containers that are kept after their end, for `learn` and `why`

# A *key* names something to read: it is the ID of a container, or one of these words. They stand for all
# networks, the running steps of BuildKit, and the containers that were created last.
_NETWORKS, _BUILDS, _NEWEST = "networks", "builds", "newest"


class Watcher:
    """Calls `changed` after each change of `inventory`, of `errors`, or of `listed`."""

    def __init__(self, engine: Engine, inventory: Inventory, changed: Callable[[], None]) -> None:
        self.listed = False  # each running container was asked for
        self.errors: dict[str, str] = {}  # about single objects, which stay as they were
        self._engine = engine
        self._inventory = inventory
        self._changed = changed
        self._tasks = asyncio.TaskGroup()
        self._reading: dict[str, asyncio.Task[None]] = {}
        self._outdated: set[str] = set()  # the keys that have to be read, or read again
        self._failed: set[str] = set()  # the keys whose last reading has failed
        self._addressless: set[str] = set()  # the IDs of running containers whose address is being asked for
        self._starting: dict[str, float] = {}  # IDs, with the time of their last event
        self._links_changed = asyncio.Event()
        self._ports_changed = asyncio.Event()
        self._scanning = asyncio.Lock()
        self._scans = 0
        self._links: dict[bytes, veths.Veth] = {}

    async def run(self) -> None:
        """Follow the engine until it fails with an EngineError, which may come in a group."""
        self._inventory.podman, self._inventory.version = objects.read_version(await self._engine.version())
        subscribed = asyncio.Event()
        async with self._tasks:
            self._tasks.create_task(self._follow_events(subscribed))
            await subscribed.wait()  # before the listing, so that no change falls between the two
            await self._list()
            await asyncio.wait(self._reading.values())
            self.listed = True
            self._tasks.create_task(self._forget_removed())
            self._tasks.create_task(self._follow_links())
            self._tasks.create_task(self._follow_ports())
            self._tasks.create_task(self._retry())
            while True:
                self._changed()
                await asyncio.sleep(RELIST)
                await self._list()

    def links_changed(self) -> None:
        """Take note that an interface of this host has come, changed or gone."""
        self._links_changed.set()
        self._ports_changed.set()

    # -- what to read -----------------------------------------------------------------------------------

    async def _follow_events(self, subscribed: asyncio.Event) -> None:
        async for event in self._engine.events(subscribed):
            actor = event["Actor"]
            if event["Type"] == "container":
                self._starting[actor["ID"]] = asyncio.get_running_loop().time()
                self._refresh(actor["ID"])
            elif event["Action"] in ("connect", "disconnect"):  # Podman names the container as the actor
                self._refresh((actor.get("Attributes") or {}).get("container") or actor["ID"])
            else:
                self._refresh(_NETWORKS)

    async def _follow_links(self) -> None:
        """Look for the owner of a new link at once: a build step has no event, and Podman's come late."""
        while True:
            await self._links_changed.wait()
            self._links_changed.clear()
            since = asyncio.get_running_loop().time() - STARTING
            starting = [key for key, time in self._starting.items() if time >= since]
            for key in [*starting, _NEWEST] if self._inventory.podman else [_BUILDS]:
                self._refresh(key)
            await asyncio.sleep(0.02)  # one new link makes a dozen events

    async def _follow_ports(self) -> None:
        """Find out what each new veth of a bridge leads to, also if the engine sends no event about it."""
        seen: set[int] = set()
        while True:
            self._ports_changed.clear()
            present = {port.number for port in await asyncio.to_thread(veths.bridge_ports) if port.is_veth}
            self._inventory.other_veths &= present
            if new := present - seen:
                self._tasks.create_task(self._find_owners(new))
            seen = present
            await asyncio.sleep(0.2)  # one new link makes a dozen events
            await self._ports_changed.wait()

    async def _find_owners(self, links: set[int]) -> None:
        """List the containers until some veths are theirs. Those that remain belong to other programs."""
        for earlier, later in pairwise((0.0, *UNEXPLAINED)):
            await asyncio.sleep(later - earlier)
            if not (links := self._unexplained(links)):
                return
            await self._list()
        # A container that is just starting, or that cannot be read, may still have one of them.
        while True:
            if self._reading:
                await asyncio.wait(self._reading.values())
            if not (self._failed and self._unexplained(links)):
                break
            await asyncio.sleep(RETRY)
        self._inventory.other_veths |= self._unexplained(links)
        self._changed()

    def _unexplained(self, links: set[int]) -> set[int]:
        known = _links_of(self._inventory.containers.values()) | self._inventory.other_veths
        return set(filter(_exists, links - known))

    async def _ask_for_address(self, key: str) -> None:
        """Read a running container until it has an address. No event tells that the engine knows it now."""
        for pause in LATE_ADDRESS:
            await asyncio.sleep(pause)
            container = self._inventory.containers.get(key)
            if container is None or not container.awaits_address:
                break
            self._refresh(key)
        # The last reading must not begin this anew: a container may have left all its networks.
        if key in self._reading:
            await asyncio.wait([self._reading[key]])
        self._addressless.discard(key)

    async def _forget_removed(self) -> None:
        """Drop the origins of the containers that were removed while nobody watched."""
        if absent := self._inventory.origins.keys() - self._inventory.containers.keys():
            existing = {entry["Id"] for entry in await self._engine.get("/containers/json", all="1")}
            for key in absent - existing:
                self._inventory.origins.pop(key, None)

    async def _retry(self) -> None:
        while True:
            await asyncio.sleep(RETRY)
            for key in self._failed:
                self._refresh(key)

    async def _list(self) -> None:
        """Read the containers that differ from the engine's list; at first, all of them."""
        running = {entry["Id"]: entry for entry in await self._engine.get("/containers/json")}
        known = {key: value for key, value in self._inventory.containers.items() if not value.is_build_step}
        links = {link.number for link in (await self._scan()).values()}
        for key in running.keys() | known.keys():
            container, entry = known.get(key), running.get(key, {})
            if not self.listed or container is None or _differs_from_listing(container, entry, links):
                self._refresh(key)
        self._refresh(_NETWORKS)
        if not self._inventory.podman:
            self._refresh(_BUILDS)

    def _refresh(self, key: str) -> None:
        """Have an object read. If that is under way, its task reads it once more afterwards."""
        self._outdated.add(key)
        if key not in self._reading:
            self._reading[key] = self._tasks.create_task(self._read(key))

    # -- reading ----------------------------------------------------------------------------------------

    async def _read(self, key: str) -> None:
        while key in self._outdated:
            self._outdated.remove(key)
            try:
                if key == _NETWORKS:
                    await self._read_networks()
                elif key == _NEWEST:
                    await self._read_newest()
                else:
                    await self._read_containers(key)
            except Exception as error:  # also an answer that we do not understand concerns this object alone
                if key in self._failed:  # Podman fails once for a container that it is just removing
                    self.errors[key] = (
                        str(error) if isinstance(error, EngineError) else f"cannot read {key}: {error!r}"
                    )
                    self._changed()
                self._failed.add(key)
            else:
                self._failed.discard(key)
                if self.errors.pop(key, None):
                    self._changed()
        del self._reading[key]

    async def _read_networks(self) -> None:
        listed = await self._engine.get("/networks")
        self._inventory.networks = {entry["Name"]: objects.read_network(entry) for entry in listed}
        self._changed()

    async def _read_newest(self) -> None:
        """Find new containers of Podman before their events arrive."""
        for entry in await self._engine.get("/containers/json", limit="5"):
            if entry["Id"] not in self._inventory.containers:
                self._starting[entry["Id"]] = asyncio.get_running_loop().time()
                self._refresh(entry["Id"])

    async def _read_containers(self, key: str) -> None:
        """Bring one container up to date, or with the key _BUILDS all build steps."""
        containers = await self._inspect(key)
        for container in containers:
            _check_addresses(container)
        links: dict[bytes, veths.Veth] = {}
        if any(container.attachments for container in containers):
            # Addresses are reused at once. A link is a container's only if it had the address all the while.
            links = await self._scan()
            if await self._inspect(key) != containers:
                self._outdated.add(key)
                return
        self._update_inventory(key, [await self._completed(container, links) for container in containers])
        if key not in self._addressless and any(container.awaits_address for container in containers):
            self._addressless.add(key)
            self._tasks.create_task(self._ask_for_address(key))

    async def _inspect(self, key: str) -> list[Container]:
        try:
            if key == _BUILDS:
                return list(objects.read_build_steps(await self._engine.get("/networks/bridge")))
            container = objects.read_container(await self._engine.get(f"/containers/{key}/json"))
        except NotFoundError:
            return []
        return [await self._with_overlay_gateway(container)]

    async def _with_overlay_gateway(self, container: Container) -> Container:
        """Add the link that Docker gives a container in an overlay network, if no other one has a gateway."""
        if any(port.gateways for port in container.attachments):
            return container
        names = {port.network for port in container.attachments}
        if not names <= self._inventory.networks.keys():
            await self._read_networks()  # A node learns of an overlay network with its first container.
        known = self._inventory.networks
        if not any(known[name].driver == "overlay" for name in names & known.keys()):
            return container
        try:
            reply = await self._engine.get(f"/networks/{objects.GATEWAY_NETWORK}")
        except NotFoundError:
            return container
        way_out = objects.read_gateway_attachment(reply, container.id)
        return replace(container, attachments=(*container.attachments, way_out)) if way_out else container

    async def _scan(self) -> dict[bytes, veths.Veth]:
        """Return the newest link of each address, from a shared scan that begins after this call."""
        begun = self._scans
        async with self._scanning:
            if self._scans == begun:  # Otherwise another task has scanned while we waited for the lock.
                self._scans += 1
                links = await asyncio.to_thread(veths.scan)
                self._links = {address: link for link in links if link.master for address in link.addresses}
            return self._links

    async def _completed(self, container: Container, links: dict[bytes, veths.Veth]) -> Container:
        """Return a container with its links, and with the origin of its labels."""
        known = self._inventory.containers.get(container.id)
        # A restarted container has new veths, so its former links do not count.
        same_run = known.attachments if known and known.started == container.started else ()
        attachments = tuple(_linked(attachment, links, same_run) for attachment in container.attachments)
        if any(not port.link and port.network not in self._inventory.networks for port in attachments):
            await self._read_networks()  # Podman has no event for a new one
        inherited = known.inherited if known and not known.lost_image else await self._inherited(container)
        if inherited is None:  # the image may have had any label
            inherited = frozenset(container.labels)
            return replace(container, attachments=attachments, inherited=inherited, lost_image=True)
        if container.labels:
            self._inventory.origins[container.id] = inherited
        return replace(container, attachments=attachments, inherited=inherited)

    async def _inherited(self, container: Container) -> frozenset[str] | None:
        """Return the keys of the labels that may come from the image; None if nobody can tell any more."""
        if not container.labels or container.image == objects.NO_IMAGE:
            return frozenset()
        if container.id in self._inventory.origins:
            return self._inventory.origins[container.id]
        try:
            image = await self._engine.get(f"/images/{container.image}/json")
        except NotFoundError:  # it was removed by force, or a rebuild has replaced it
            return None
        return objects.inherited_keys(container.labels, (image.get("Config") or {}).get("Labels") or {})

    def _update_inventory(self, key: str, containers: Sequence[Container]) -> None:
        """Replace what was known under a key. No containers means that they were removed."""
        known = self._inventory.containers
        former = [step.id for step in known.values() if step.is_build_step] if key == _BUILDS else [key]
        for gone in former:
            known.pop(gone, None)
        known.update((container.id, container) for container in containers)
        if not containers:
            self._inventory.origins.pop(key, None)
        self._inventory.other_veths -= _links_of(containers)
        stopped = [container.id for container in known.values() if not container.started]
        for oldest in stopped[:-STOPPED]:
            del known[oldest]
            self._starting.pop(oldest, None)
        if key not in stopped:  # It runs or is gone, so it is no longer about to start.
            self._starting.pop(key, None)
        if former or containers:
            self._changed()


def _differs_from_listing(container: Container, entry: Mapping[str, object], links: set[int]) -> bool:
    """Compare a container with its entry in the engine's list, which is empty unless the container runs."""
    if bool(container.started) != bool(entry):
        return True
    # An address counts only while its veth is among the `links`, since a restart may keep the address.
    known = [port.addresses for port in container.attachments if port.link in links]
    return known != [port.addresses for port in objects.read_attachments(entry)]


def _links_of(containers: Iterable[Container]) -> set[int]:
    return {attachment.link for container in containers for attachment in container.attachments}


def _check_addresses(container: Container) -> None:
    """Raise ValueError for an invalid address. In the inventory, it would fail each contribution."""
    for attachment in container.attachments:
        for text in (*attachment.addresses, *attachment.gateways):
            from_text(text)


def _linked(
    attachment: Attachment, links: dict[bytes, veths.Veth], known: Sequence[Attachment]
) -> Attachment:
    """Return an attachment with its link. It keeps a known one, also if another link takes its address."""
    for former in known:
        if former == attachment and _exists(former.link):
            return former
    link = links.get(from_text(attachment.addresses[0]))
    return replace(attachment, link=link.number, bridge=link.master) if link else attachment


def _exists(link: int) -> bool:
    try:
        return bool(socket.if_indextoname(link))
    except OSError:
        return False
