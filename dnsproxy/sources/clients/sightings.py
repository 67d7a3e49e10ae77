"""Reads from the interfaces and the neighbour table where each machine is (whereabouts.py).

The kernel forgets an idle machine, and an interface has no addresses during a boot or a shutdown. Neither
must change anybody's policies. So a sighting stays until its machine shows up elsewhere, and a link keeps its
prefixes of an IP version until it gets others.

For example, a tablet was last seen on the link `guests`, and sleeps for a night. It keeps the files of that
link although the table has forgotten it. It gets those of `lan` when it shows up there.

A machine is on every link on which the table has an entry for it, as a NAS on a trunk is on each of its
VLANs. But the kernel keeps the entries of a link that a machine has left, and reports nothing if it returns
to them. So when a machine shows up on a further link, we void its entries on the others, and ask there:

    it answers there at once     It is on both links, and is asked again and again, ever less often.
    it does not answer           It has moved. Its very first query already has only the new link's files.
    it speaks there by itself    It has returned, which is a move like any other. So is a late answer.

Nothing tells us when a machine that is on both links leaves one. It keeps the files of that link until the
next question there has failed. And we can ask only for the addresses in the table, so a link without an
entry counts only once the machine speaks there.
"""

from __future__ import annotations

import socket
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_network
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.sources.clients.whereabouts import NOWHERE, Link, Sighting, Whereabouts

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence

    from dnsproxy.sources.clients.surroundings import ClientDirectory
    from dnsproxy.wire.addresses import Network

_FIRST_PAUSE: Final = 1.0  # seconds between two questions to a machine that has entries on several links
_PAUSE_SHARE: Final = 0.25  # Later, the pause is this part of the time for which it has had them.
_LONGEST_PAUSE: Final = 30.0  # The kernel may drop an entry that was idle for a minute, and with it a link.


class NeighbourEntry(NamedTuple):
    """A packed address with its MAC address, and the number of the interface on which it was seen."""

    address: bytes
    mac: bytes
    interface: int
    is_unasked: bool = False  # The machine has spoken by itself, and has not just answered a question.


def read_links(inside: Sequence[str]) -> dict[int, Link]:
    """Return the interfaces of `firewall.inside` by their numbers. Without that setting, return all."""
    prefixes: dict[int, set[Network]] = defaultdict(set)
    for entry in rtnetlink.addresses():
        network = ip_network((entry.address, entry.prefix_length), strict=False)
        if entry.is_global and network.num_addresses > 1:
            prefixes[entry.link].add(network)
    names = {
        number: name for number, name in socket.if_nameindex() if interfaces.matches(name, inside or ["*"])
    }
    return {number: Link(name, tuple(sorted(prefixes[number], key=str))) for number, name in names.items()}


def with_remembered(
    present: Iterable[Link], remembered: Iterable[Link], inside: Sequence[str]
) -> dict[str, Link]:
    """Return the links that have or had prefixes, by name. One of `firewall.inside` may not exist yet."""
    links = {link.name: link for link in present}
    in_use = {prefix for link in links.values() for prefix in link.prefixes}
    for former in remembered:
        if former.name in links or interfaces.matches(former.name, inside):
            own = links[former.name].prefixes if former.name in links else ()
            versions = {prefix.version for prefix in own}
            kept = (each for each in former.prefixes if each.version not in versions and each not in in_use)
            links[former.name] = Link(former.name, tuple(sorted((*own, *kept), key=str)))
    return {name: link for name, link in sorted(links.items()) if link.prefixes}


class Locator:
    """Follows the MAC addresses that files and Endpoints have.

    `neighbours` has the MAC address of each packed address. `entries_of` returns the entries of some MAC
    addresses, the latest last. `ask_anew` voids some entries, and calls back when their machines have had
    the time to answer. It returns False if it cannot do that.
    """

    def __init__(
        self,
        inside: Sequence[str],
        remembered: Whereabouts,
        neighbours: Mapping[bytes, bytes],
        entries_of: Callable[[Container[bytes]], list[NeighbourEntry]],
        ask_anew: Callable[[Sequence[NeighbourEntry], Callable[[], None]], bool],
    ) -> None:
        self._inside, self._neighbours, self._entries_of = inside, neighbours, entries_of
        self._ask_anew = ask_anew
        self._links = {link.name: link for link in remembered.links}
        self._names: dict[int, str] | None = None  # of the interfaces by number; None if they have changed
        self._sightings = remembered.by_mac
        # These MAC addresses may still answer on their former links. Each has the name of its new one.
        self._asked: dict[bytes, str] = {}
        self._kept_apart = remembered.kept_apart
        self._changed_addresses: set[bytes] = set()  # since the sightings were brought up to date
        self._on_several_links: dict[bytes, float] = {}  # since when, in monotonic seconds, by MAC address

        self.directory: ClientDirectory | None = None  # of the rules in force
        self.in_force = NOWHERE  # the whereabouts that those rules have, as far as they matter there
        self._latest: Whereabouts | None = None  # the same as they are now; None if that is not known

    def forget_links(self) -> None:
        """Note that this host has other addresses."""
        self._names = self._latest = None

    def keep_apart(self, groups: frozenset[frozenset[str]]) -> None:
        """Note which clients must not join the others of their file or Endpoint, wherever they go."""
        if groups != self._kept_apart:
            self._kept_apart, self._latest = groups, None

    def note_change(self, address: bytes) -> bool:
        """Note that an address has another machine. Return whether a followed one may have moved."""
        if self.directory is None or not self.directory.macs:
            return False
        self._changed_addresses.add(address)
        if address not in self._neighbours:
            # A machine may have left one of its links. If it came back before we look, we would miss both.
            return bool(self._on_several_links)
        return self._neighbours[address] in self.directory.macs

    def links(self) -> tuple[Link, ...]:
        """Return the links behind which clients can be."""
        if self._names is None:
            with suppress(OSError):  # The daemon reports that it cannot read the host's addresses.
                present = read_links(self._inside)
                self._links = with_remembered(present.values(), self._links.values(), self._inside)
                self._names = {number: link.name for number, link in present.items()}
        return tuple(self._links.values())

    def whereabouts(self, directory: ClientDirectory | None) -> Whereabouts:
        """Return where the machines of a directory are now. A thread may ask this, for rules not in force."""
        if directory is None:
            return NOWHERE
        links = self.links()
        return Whereabouts(links, _pairs(self._sighted(directory.macs)), self._kept_apart)

    def follow(self, directory: ClientDirectory | None) -> Whereabouts:
        """Return the whereabouts for rules that come into force, and follow their machines from now on."""
        if directory is not self.directory:
            self.directory, self._latest = directory, None
        self.in_force = self._look_around()
        return self.in_force

    def have_moved(self) -> bool:
        """Tell whether a machine has come under other files or Endpoints than the rules in force assume."""
        return self._look_around() != self.in_force

    def _look_around(self) -> Whereabouts:
        """Bring the sightings up to date, and return the part of them that matters."""
        if self.directory is None:
            return NOWHERE
        changed, self._changed_addresses = self._changed_addresses, set()
        if self._latest is not None and not changed:
            return self._latest
        links = self.links()
        macs = self.directory.macs if self._latest is None else self._concerned(changed) & self.directory.macs
        self._ask_on_former_links(macs)
        sighted = self._sighted(macs)
        self._sightings = self._sightings | sighted  # A thread may be reading the former one.
        relevant = self.directory.relevant_part(Whereabouts(links, _pairs(sighted), self._kept_apart))
        if self._latest is None:
            self._latest = relevant
        elif not relevant.by_mac.items() <= self._latest.by_mac.items():
            self._latest = replace(relevant, sightings=_pairs(self._latest.by_mac | relevant.by_mac))
        return self._latest

    def _concerned(self, addresses: Collection[bytes]) -> set[bytes]:
        """Return the MAC addresses that have some addresses, or may have had them."""
        networks = set(map(ip_network, addresses))
        concerned = set(filter(None, map(self._neighbours.get, addresses)))
        for mac, sightings in self._sightings.items():
            # A sighting has no link-local address, but the end of such an entry can be that of a whole link.
            if len(sightings) > 1 or not networks.isdisjoint(sightings[0].addresses):
                concerned.add(mac)
        return concerned

    def _ask_on_former_links(self, macs: Collection[bytes]) -> None:
        """Find out whether the machines that have come to a further link are still on their other ones."""
        for mac, by_link in self._entries_by_link(macs).items():
            if len(by_link) == 1 or not self._has_arrived(mac, by_link):
                continue
            *former_links, new_link = by_link
            entries = list(chain.from_iterable(by_link[name] for name in former_links))
            if self._ask_anew(entries, partial(self._stop_waiting, mac, new_link)):
                self._asked[mac] = new_link

    def _stop_waiting(self, mac: bytes, link_name: str) -> None:
        self._look_around()  # An answer that is only noticed afterwards would count as a return.
        if self._asked.get(mac) == link_name:  # Otherwise it has moved again, and has been asked again.
            del self._asked[mac]

    def _has_arrived(self, mac: bytes, by_link: Mapping[str, Sequence[NeighbourEntry]]) -> bool:
        """Tell whether a machine has come to a further link, and has not just answered us there."""
        further = by_link.keys() - {sighting.link.name for sighting in self._sightings.get(mac, ())}
        new_link = self._asked.get(mac)  # We read this once, because we may be in a thread.
        if new_link is None:
            return bool(further)
        for name in further - {new_link}:
            has_answered = any(not entry.is_unasked for entry in by_link[name])
            if not has_answered:
                return True
        return False

    def _entries_by_link(self, macs: Collection[bytes]) -> dict[bytes, dict[str, list[NeighbourEntry]]]:
        """Return the entries of some MAC addresses by their links' names, with the latest link last."""
        links, names = self._links, self._names or {}
        found: dict[bytes, dict[str, list[NeighbourEntry]]] = defaultdict(dict)
        for entry in self._entries_of(macs) if macs else ():
            link, address = links.get(names.get(entry.interface, "")), ip_network(entry.address)
            # An address that belongs to another link is forged.
            if link and (link.has(address) or not any(other.has(address) for other in links.values())):
                by_link = found[entry.mac]
                by_link[link.name] = [*by_link.pop(link.name, ()), entry]
        return found

    def _sighted(self, macs: Collection[bytes]) -> dict[bytes, list[Sighting]]:
        """Return where some MAC addresses are now, unless they were never seen."""
        links, entries = self._links, self._entries_by_link(macs)
        sighted = {}
        for mac in macs:
            former = {sighting.link.name: sighting.addresses for sighting in self._sightings.get(mac, ())}
            by_link = entries.get(mac, {})
            names = list(by_link or former)  # A machine without entries stays where it was.
            if self._has_arrived(mac, by_link):  # Nobody has asked yet, so the others may be outdated.
                names = names[-1:]
            sighted[mac] = [
                Sighting(links[name], self._addresses(mac, by_link.get(name, ()), former.get(name, ())))
                for name in names
                if name in links
            ]
        return {mac: sightings for mac, sightings in sighted.items() if sightings}

    def _addresses(
        self, mac: bytes, entries: Iterable[NeighbourEntry], former: Iterable[Network]
    ) -> frozenset[Network]:
        """Return a machine's addresses on a link. Former ones count until it shows others of that version."""
        of_entries = (ip_network(entry.address) for entry in entries)
        shown = {address for address in of_entries if not address.is_link_local}
        versions = {address.version for address in shown}
        idle = (address for address in former if address.version not in versions)
        return frozenset(shown.union(address for address in idle if not self._is_taken(address, mac)))

    def _is_taken(self, address: Network, mac: bytes) -> bool:
        owner = self._neighbours.get(address.network_address.packed, b"")
        return address.num_addresses == 1 and len(owner) == len(mac) and owner != mac

    def possibly_outdated(self) -> list[bytes]:
        """Return the addresses that a machine may have left, if that would change its policies."""
        by_mac: dict[bytes, list[NeighbourEntry]] = defaultdict(list)
        for entry in self._entries_of(self.directory.macs) if self.directory and self.directory.macs else ():
            by_mac[entry.mac].append(entry)
        doubtful = []
        former, self._on_several_links = self._on_several_links, {}
        for mac, entries in by_mac.items():
            chosen: list[Network] = []
            for sighting in self.in_force.by_mac.get(mac, ()):
                chosen += sighting.addresses
            if len({entry.interface for entry in entries}) > 1:
                self._on_several_links[mac] = former.get(mac, time.monotonic())
                doubtful += [entry.address for entry in entries]
            elif chosen:
                by_size = Counter(len(entry.address) for entry in entries)
                several = (entry.address for entry in entries if by_size[len(entry.address)] > 1)
                doubtful += [each for each in several if _lies_in(each, chosen)]
        return doubtful

    def seconds_until_check(self) -> float | None:
        """Return when the machines on several links have to be asked again, if there are any."""
        if not self._on_several_links:
            return None
        pause = _PAUSE_SHARE * (time.monotonic() - max(self._on_several_links.values()))
        return min(max(_FIRST_PAUSE, pause), _LONGEST_PAUSE)


def _pairs(by_mac: Mapping[bytes, Iterable[Sighting]]) -> frozenset[tuple[bytes, Sighting]]:
    pairs: set[tuple[bytes, Sighting]] = set()
    for mac, sightings in by_mac.items():
        pairs.update((mac, sighting) for sighting in sightings)
    return frozenset(pairs)


def _lies_in(address: bytes, networks: Iterable[Network]) -> bool:
    return any(ip_address(address) in network for network in networks)
