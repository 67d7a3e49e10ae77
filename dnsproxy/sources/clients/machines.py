"""All that the rules need to know of this host's links: their prefixes, their routes and their neighbours.

The rules use that in two places. Before they are compiled, a MAC address that a file or an Endpoint has is
*located* on a link (sightings.py). Afterwards, an endpoint that has only IP addresses gets the MAC addresses
that were *found* for them (other_version.py).

For example, lan.yaml lists 10.1.0.0/24, and the neighbour table has 10.1.0.5 at 02:00:00:00:01:05. If tv.yaml
lists that MAC address, the machine is located on the link of lan.yaml, and gets both files. If tv.yaml lists
10.1.0.5 instead, the MAC address is found for it, so that the file holds for the machine's IPv6 too.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import routes, rtnetlink
from dnsproxy.sources.clients import server_machines
from dnsproxy.sources.clients.other_version import Exposure, FoundMachines, with_additions
from dnsproxy.sources.clients.shared_macs import SharedMacs
from dnsproxy.sources.clients.sightings import Locator, NeighbourEntry
from dnsproxy.sources.clients.whereabouts import NOWHERE, Whereabouts

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Mapping, Sequence

    from dnsproxy.linux.neighbours import Neighbours
    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.snapshot import ServerMachine
    from dnsproxy.sources.clients.shared_macs import Proof

# We keep this many found addresses in the networks of each endpoint after the kernel has forgotten them.
_REMEMBERED: Final = 1_024
_SEARCH_PAUSES: Final = 1, 2, 4, 8, 16, 32, 1  # seconds after each of the searches that a new machine causes
_SEARCHES_PER_SECOND: Final = 50  # Each one is a broadcast, so many addresses make those pauses longer.
RESTS: Final = 5  # the pause after some work for the neighbour table, in times of that work
_BURST: Final = 1.0  # seconds of such pauses that urgent work may skip after a quiet time


class MachineMemory(NamedTuple):
    """What outlives the daemon, since the neighbour table is empty after a boot."""

    macs: Mapping[bytes, bytes] = {}  # those that were found, by the packed address that has led to them
    whereabouts: Whereabouts = NOWHERE
    shared: Mapping[bytes, Proof] = {}


class Machines:
    """The links of `firewall.inside`, or else all links. The neighbour table is followed only if needed.

    `serves_links` says that machines ask the proxy although that setting is empty, as under the user's rules.

    `macs` is that table, as `EndpointTable` takes it. `news` is set when `investigate` has something to do,
    and `neighbours_changed` when the table has changed.
    """

    def __init__(
        self, inside: Sequence[str] = (), memory: MachineMemory | None = None, *, serves_links: bool = False
    ) -> None:
        memory = memory or MachineMemory()
        self.inside = inside
        # The machines of exposed endpoints are looked for on these interfaces.
        self.searched_links = inside or (["*"] if serves_links else [])
        self.macs: dict[bytes, bytes] = {}
        self.news = asyncio.Event()
        self.neighbours_changed = asyncio.Event()
        self.on_new_owner: Callable[[bytes], None] = lambda _address: None
        self.on_sighting: Callable[[], None] = lambda: None  # A machine of a file or Endpoint has shown up.
        self.granted: frozenset[Client] = frozenset()  # `on_sighting` also hears when these change hands.
        self._neighbours: Neighbours | None = None
        self._routes: list[routes.InsideRoute] | None = None  # once they are read
        self.locator = Locator(inside, memory.whereabouts, self.macs, self._entries_of, self._ask_anew)
        self._next_urgent_call = 0.0  # of `on_sighting`, in monotonic seconds

        self._last_exposure: Exposure | None = None  # of the rules in force
        self.found = FoundMachines(bindings=memory.macs)
        self._completed: dict[Endpoint, Endpoint] = {}  # the endpoints in force that have `found.additions`
        self._shared = SharedMacs(memory.shared)
        self._searched: set[bytes] = set()  # the wanted addresses and the MAC addresses at the last look
        self._search_pauses: list[int] = []  # one for each search that is still to come
        self._next_search = 0.0  # monotonic seconds

        self._servers: frozenset[bytes] = frozenset()  # the upstream servers on the inside links
        self._server_machines: Mapping[bytes, ServerMachine] = {}  # as the rules in force have them

    # -- the neighbour table ----------------------------------------------------------------------------

    def follow(self) -> None:
        """Begin to follow the neighbour table, unless that has happened. OSError if it cannot be read."""
        from dnsproxy.linux.neighbours import Neighbours  # noqa: PLC0415 - most do without

        if self._neighbours is None:
            neighbours = Neighbours(self.macs, self._changed, self._answered)
            neighbours.start()
            self._neighbours = neighbours

    def close(self) -> None:
        """Let go of the neighbour table."""
        if self._neighbours is not None:
            self._neighbours.close()

    def _changed(self, address: bytes) -> None:
        self.neighbours_changed.set()
        self.news.set()
        self.on_new_owner(address)
        # Nobody is told while the table is read for the first time, which is during a change of the rules.
        is_urgent = self.locator.note_change(address) or (
            self.granted and ip_network(address) in self.granted
        )
        if is_urgent and self._neighbours is not None:
            self._report_sighting()

    def _report_sighting(self) -> None:
        """Call `on_sighting` at once, since a machine's first query comes right behind its ARP request."""
        started = time.monotonic()
        if started < self._next_urgent_call:  # This is a flood, and `news` leads to the same a little later.
            return
        self.on_sighting()
        pause = RESTS * (time.monotonic() - started)
        self._next_urgent_call = max(self._next_urgent_call, started - _BURST) + pause

    def _answered(self, address: bytes, mac: bytes) -> None:
        if self._shared.note_answer(address, mac):
            self.news.set()

    def ask(self, address: bytes, then: Callable[[float], None]) -> bool:
        """Call back with the time when the machine of an address is known; False if it will not be."""
        return self._neighbours is not None and self._neighbours.ask(address, then)

    def verify(self, address: bytes) -> None:
        """Find out whether an address has gone to another machine."""
        if self._neighbours is not None:
            self._neighbours.verify(address)

    def mac_of(self, address: bytes) -> bytes | None:
        """Return the MAC address that the kernel has for an address at this very moment."""
        if self._neighbours is not None:
            self._neighbours.catch_up()
        return self.macs.get(address)

    def present(self) -> dict[bytes, bytes]:
        """Return the Ethernet address of each neighbour; none unless some endpoint needs them."""
        # The table also has b"" for an address on another link, and NOBODY for one that no machine has.
        # `diff` calls this in a thread, so it needs the copy.
        return {address: mac for address, mac in self.macs.copy().items() if len(mac) == 6}

    def _entries_of(self, macs: Container[bytes]) -> list[NeighbourEntry]:
        """Return the entries of some MAC addresses, the latest last."""
        if self._neighbours is None:  # Rules that are not in force yet may be the first to need them.
            entries: list[rtnetlink.Neighbour] = []
            with suppress(OSError):  # `follow` fails for the same reason, and reports it.
                entries = sorted(rtnetlink.neighbours(), key=lambda entry: -entry.age)
            return [
                NeighbourEntry(each.address, each.mac, each.link)
                for each in entries
                if each.mac and each.mac in macs
            ]
        times: dict[NeighbourEntry, float] = {}
        for address, arrivals in self._neighbours.arrivals.copy().items():
            for arrival in arrivals:
                if arrival.mac in macs:
                    entry = NeighbourEntry(address, arrival.mac, arrival.interface, arrival.is_unasked)
                    times[entry] = arrival.time
        return sorted(times, key=times.__getitem__)

    def _ask_anew(self, entries: Sequence[NeighbourEntry], then: Callable[[], None]) -> bool:
        """Have the machines of some entries found again, and call back afterwards; False if we cannot."""
        if self._neighbours is None:
            return False
        self._neighbours.ask_anew([(each.address, each.interface) for each in entries], then)
        return True

    def keep_apart(self, groups: frozenset[frozenset[str]]) -> None:
        """Note which clients must stay in endpoints of their own, since they have grants."""
        self.locator.keep_apart(groups)
        self.news.set()

    # -- links and routes -------------------------------------------------------------------------------

    def forget_links(self) -> None:
        """Note that this host has other addresses."""
        self.locator.forget_links()
        self.forget_routes()

    def forget_routes(self) -> None:
        """Note that a route may have come or gone."""
        self._routes = None
        self.news.set()

    def _read_routes(self) -> list[routes.InsideRoute]:
        if (found := self._routes) is None:
            found = self._routes = routes.inside_routes(self.searched_links)
        return found

    # -- the machines of endpoints that have only IP addresses ------------------------------------------

    def with_found(self, table: EndpointTable, policy: Policy, local: Collection[bytes]) -> EndpointTable:
        """Return some endpoints with the machines that they would get. `local` are this host's addresses."""
        found = self._find(self._exposure_of(table, policy, local))
        return with_additions(table, self._complete(found))

    def expose(self, table: EndpointTable, policy: Policy, local: Collection[bytes]) -> EndpointTable:
        """Return `with_found` for rules that come into force, and look for their machines from now on."""
        self._last_exposure = self._exposure_of(table, policy, local, self._last_exposure)
        if self._exposure is not None:
            self.follow()
        found = self._find(self._exposure)
        self._completed, self.found = self._complete(found), found
        self.news.set()
        return with_additions(table, self._completed)

    @property
    def _exposure(self) -> Exposure | None:
        """The exposure of the rules in force, if they have exposed endpoints."""
        return self._last_exposure if self._last_exposure and self._last_exposure.endpoints else None

    def _exposure_of(
        self, table: EndpointTable, policy: Policy, local: Collection[bytes], former: Exposure | None = None
    ) -> Exposure | None:
        """Return the exposure of some rules. That is the `former` one, if nothing has changed for it."""
        if not self.searched_links:
            return None
        versions, links = _versions_in_use(frozenset(local)), self.locator.links()
        if former is not None and former.holds_for(table, policy, versions, links):
            return former
        return Exposure(table, policy, versions, links)

    def _find(self, exposure: Exposure | None) -> FoundMachines:
        if exposure is None or not exposure.endpoints:
            # This host lacks its addresses during a boot and a shutdown, which must not make us forget.
            return FoundMachines(bindings=self.found.bindings)
        present, shared = self.present(), set(self._shared.proofs)
        forgotten = {address: mac for address, mac in self.found.bindings.items() if address not in present}
        remembered = _worth_remembering(forgotten, exposure)
        return exposure.machines(present, self._read_routes(), remembered=remembered, shared=shared)

    def _complete(self, found: FoundMachines) -> dict[Endpoint, Endpoint]:
        """Return the endpoints with their additions. Unchanged ones stay the objects that are in force."""
        completed, in_force = {}, self._completed
        for endpoint, additions in found.additions.items():
            is_unchanged = endpoint in in_force and self.found.additions.get(endpoint) == additions
            completed[endpoint] = in_force[endpoint] if is_unchanged else additions.given_to(endpoint)
        return completed

    # -- the machines of upstream servers ---------------------------------------------------------------

    def follow_servers(self, servers: Collection[bytes]) -> Mapping[bytes, ServerMachine]:
        """Return the machines of the upstream servers for rules that come into force, and follow them."""
        former, self._servers = self._servers, frozenset()
        if self.inside and servers:
            self._servers = server_machines.on_links(servers, self._read_routes())
        for server in self._servers - former:
            self.follow()
            assert self._neighbours is not None
            self._neighbours.search(server)  # Otherwise its first query could be quicker than our rules.
        self._server_machines = self._find_server_machines()
        return self._server_machines

    def _find_server_machines(self) -> Mapping[bytes, ServerMachine]:
        if not self._servers:
            return {}
        return server_machines.machines_of(
            self._servers, self.present(), self._read_routes(), self._server_machines
        )

    # -- keeping up -------------------------------------------------------------------------------------

    def investigate(self) -> bool:
        """Ask the links what is still unclear. Return whether endpoints or servers have other machines."""
        if self._neighbours is None:
            return False
        if self._find_server_machines() != self._server_machines:
            self.news.set()  # The rest has its turn under the new rules.
            return True
        if self._exposure is not None:
            self._search(self._neighbours, self._exposure)
            self._shared.update(self.found.suspects, self.present(), self._exposure.owner_of, time.time())
        # The kernel keeps the address that a machine had before, for ever.
        suspected = (address for addresses in self.found.suspects.values() for address in addresses)
        for address in (*suspected, *self.locator.possibly_outdated()):
            self._neighbours.verify(address)

        found = self._find(self._exposure)
        if (found.additions, found.gaps) != (self.found.additions, self.found.gaps):
            return True
        if found.suspects != self.found.suspects:
            self.news.set()
        self.found = found
        return False

    def _search(self, neighbours: Neighbours, exposure: Exposure) -> None:
        """Look for the addresses of the exposed endpoints, which may never send anything to this host."""
        present, now = self.present(), time.monotonic()
        wanted = {address for each in exposure.endpoints for address in each.single_addresses}
        wanted.update(route.gateway for route in self._read_routes() if route.gateway)
        due, missing = wanted - self._searched, wanted - present.keys()

        # A machine that has just come may have a missing address, or get it by DHCP within a minute.
        if not self._searched.issuperset(present.values()):
            self._search_pauses = list(_SEARCH_PAUSES)
        self._searched = wanted.union(present.values())
        if not missing:
            self._search_pauses = []
        elif self._search_pauses and now >= self._next_search:
            due |= missing
            self._next_search = now + max(self._search_pauses.pop(0), len(missing) / _SEARCHES_PER_SECOND)
        neighbours.search(*due)

    def seconds_until_search(self) -> float | None:
        """Return when `investigate` will search again, if it will."""
        if self._exposure is None or not self._search_pauses:
            return None
        return max(0.0, self._next_search - time.monotonic())

    @property
    def exposed(self) -> Collection[Endpoint]:
        """The endpoints whose machines are looked for."""
        return self._exposure.endpoints if self._exposure else ()

    @property
    def shared_macs(self) -> Container[bytes]:
        """The MAC addresses that have proved to stand for several machines."""
        return self._shared.proofs

    def is_on_link(self, address: bytes) -> bool:
        """Tell whether a packed address was last known to be in the network of a link, and not behind it."""
        direct = (route for route in self._routes or () if route.has_neighbours)
        return any(ip_address(address) in route.network for route in direct)

    @property
    def are_watched(self) -> bool:
        """Whether the rules depend on the links."""
        return self._exposure is not None or bool(self.locator.directory and self.locator.directory.macs)

    def memory(self) -> MachineMemory:
        """Return what the next daemon, the rules of a boot and the commands need."""
        whereabouts = self.locator.in_force
        # The rules of a boot need the links to cover them.
        if self.locator.directory is None and self.inside:
            whereabouts = Whereabouts(self.locator.links())
        return MachineMemory(self.found.bindings, whereabouts, dict(self._shared.proofs))


@lru_cache(1)  # A router has a few addresses on each link, and each arrival asks again.
def _versions_in_use(local: frozenset[bytes]) -> frozenset[int]:
    """Return the IP versions in which this host has an address that reaches beyond a link."""
    addresses = map(ip_address, local)
    return frozenset(each.version for each in addresses if not (each.is_link_local or each.is_loopback))


def _worth_remembering(forgotten: Mapping[bytes, bytes], exposure: Exposure) -> dict[bytes, bytes]:
    """Limit the MAC addresses of absent machines. The guests of a network push out only each other."""
    listed_addresses: set[bytes] = set()
    for endpoint in exposure.endpoints:
        listed_addresses.update(endpoint.single_addresses)

    remembered = {}
    guest_counts: Counter[Endpoint | None] = Counter()
    for address, mac in forgotten.items():
        if address in listed_addresses:  # These need no limit, since the files have only so many.
            remembered[address] = mac
            continue
        owner = exposure.owner_of(address)
        if guest_counts[owner] < _REMEMBERED:
            guest_counts[owner] += 1
            remembered[address] = mac
    return remembered
