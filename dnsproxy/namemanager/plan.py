"""The plan: which elements the sets should have, worked out from the caches and the rules in force.

Two things decide, and nothing else is counted or written down:

    caches   the addresses that each endpoint has learned, and its zombies (cache/); `observe` feeds them
    force    the rules: ports, ranges and sets that each name opens for an endpoint; `enforce` replaces them

An element is *wanted* if a cached name opens it under these rules. The difference between the wanted elements
and those in the sets (applied.py) is found in two walks. One goes over the caches and finds missing elements.
The other goes over the elements and asks for each which names still need it. Answers arrive between the steps
of a walk, so each transaction is written before the next step begins.

One address may have 160,000 names, and then the question for a single element takes several steps. If an
answer brings the address in between, the element stays.

*One answer* teaches at most ANSWER_ADDRESSES addresses and opens at most ANSWER_ELEMENTS elements. The first
addresses count, because clients try them first, and the first CNAME targets. The others are neither learned
nor opened; `cut` counts them. One address is always learned, however many ports the operator opens for it.

*An answer waits for all elements that it opens*, not only for the missing ones: while the last of them is
being written, the first may be taken away.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import accumulate, chain, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final, TypeAlias
from weakref import WeakKeyDictionary

from dnsproxy.cache.caches import ADDRESSES
from dnsproxy.firewall.elements import (
    VERSIONS,
    Element,
    SetSpec,
    TableId,
    address_of,
    comment_of,
    end_suffix,
    endpoint_set,
    key_suffix,
    name_in,
    named_set,
)
from dnsproxy.namemanager.applied import Content, Kernel
from dnsproxy.namemanager.opened import Opened
from dnsproxy.namemanager.worklist import Worklist
from dnsproxy.rules.groups import Group, Kind
from dnsproxy.rules.listed import parts
from dnsproxy.rules.peers import EVERY_KIND, TIMED, SetKind
from dnsproxy.rules.ports import all_ports, ranges_of
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.util.sharing import share
from dnsproxy.wire import addresses as ip

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.cache.caches import Caches
    from dnsproxy.cache.lookups import LookupCache
    from dnsproxy.cache.zombies import Gone, Zombie, Zombies
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.groups import Members
    from dnsproxy.rules.policy import Grant, Grants, Timed, View
    from dnsproxy.rules.query_limits import QueryLimits
    from dnsproxy.rules.selection import Selection
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.rules.statements import OpenPorts, Statement
    from dnsproxy.wire.addresses import Network

STEP: Final = 200  # elements looked at in one step of a walk, two milliseconds
ANSWER_ELEMENTS: Final = 4_096  # that one answer may open, three milliseconds
ANSWER_ADDRESSES: Final = 1_024  # that one answer may teach, three milliseconds
UNLEARNED: Final = 1_000  # addresses remembered for people who ask why they were not learned
TEMPLATES: Final = 1_024  # slots that one endpoint remembers; new rules forget them, too
_TEMPLATE_ELEMENTS: Final = 100_000  # in all of them

_private_terms = attrgetter("private", "inside", "own_names")
_new_tuple = tuple.__new__

Slots: TypeAlias = "dict[tuple[SetSpec, bytes], None]"  # (set, the key behind the address), in order
Transaction: TypeAlias = "tuple[list[Element], list[Element]]"  # deletes, adds


class Place:
    """One endpoint under the rules in force: its cache, zombies and sets, and the elements of its names."""

    __slots__ = ("_slots", "_table", "cache", "key", "sets", "view", "zombies")

    def __init__(
        self, view: View, cache: LookupCache, zombies: Zombies, table: TableId, kinds: Iterable[SetKind]
    ) -> None:
        self.key = view.endpoint.key
        self.view = view
        self.cache = cache
        self.zombies = zombies
        zombies.spells_out = view.spells_out
        self.sets = {
            kind: endpoint_set(
                table, self.key, kind.version, ports=kind.ports, until=kind.until, checked=kind.checked
            )
            for kind in kinds
        }
        self._table = table
        self._slots: dict[tuple[Grants, int, tuple[int, ...] | None], Slots] = {}

    def holds(self, name: bytes, address: bytes) -> bool:
        """Tell whether a name has an address: in the cache, among the zombies, or on its way there."""
        return (
            self.cache.holds(name, address)
            or self.zombies.holds(name, address)
            or (name, address) in self.cache.departures
        )

    def names(self, address: bytes) -> list[bytes]:
        """Return the names that hold an address, in no order."""
        zombie = self.zombies.of(address)
        evicted = self.cache.departures.names.of(address)
        return [*self.cache.holders(address), *evicted, *(zombie.names if zombie is not None else ())]

    def slots(self, grants: Grants, version: int, chosen: tuple[int, ...] | None = None) -> Slots:
        """Return the elements that one address opens, without the address. Worked out once.

        `chosen` are the positions of the grants that count; None: all of them.
        """
        found = self._slots.get((grants, version, chosen))
        if found is None:
            if len(self._slots) >= TEMPLATES or sum(map(len, self._slots.values())) >= _TEMPLATE_ELEMENTS:
                self._slots.clear()
            counting = grants.grants if chosen is None else [grants.grants[each] for each in chosen]
            found = self._slots[grants, version, chosen] = self._worked_out(counting, version)
        return found

    def _worked_out(self, grants: Iterable[Grant], version: int) -> Slots:
        found: Slots = {}
        ports: dict[tuple[SetSpec, bytes], list[OpenPorts]] = {}
        shared: list[SetSpec | None] = []
        for grant in grants:
            kind = grant.set_kind(version, TIMED if grant.until else 0)
            spec = self.sets.get(kind) or self.sets.get(kind._replace(until=0))  # rules of others know these
            if spec is not None:
                slot = spec, end_suffix(grant.until) if spec.until else b""
                if grant.ports is None:
                    found[slot] = None
                else:
                    ports.setdefault(slot, []).append(grant.ports)
            shared += (named_set(self._table, text, version) for text in grant.sets)
        for (spec, end), listed in ports.items():
            found.update(dict.fromkeys((spec, key_suffix(*port) + end) for port in sorted(all_ports(listed))))
        return found | dict.fromkeys((spec, b"") for spec in shared if spec is not None)


class Plan:
    """The elements that should be in the sets, and the difference to those that are (`kernel`).

    `table` is the table of our own sets; `governs` tells whether our own firewall uses those of an endpoint,
    and not rules of others. `edition` grows when new rules change the elements of a name. `worklist` is the
    work that new rules leave for the manager, and `leaving` has the sets that our firewall deletes when it
    follows them. The manager clears both.
    `places` are the endpoints by key. `cut` counts the addresses and CNAME targets that were left out of
    answers that open too much, `cut_of` is the last such answer: endpoint and name. `unlearned` are the last
    addresses that no rule permits, by endpoint and address, each with time and name.
    """

    def __init__(
        self,
        force: InForce,
        *,
        caches: Caches,
        table: TableId = ("inet", "dnsproxy"),
        governs: Callable[[Endpoint], bool] = lambda _: False,
    ) -> None:
        self.caches = caches
        self.opened = Opened()
        self.packets = self.opened.packets
        self.kernel = Kernel(self.opened)
        self.places: dict[str, Place] = {}
        self.cut = 0
        self.cut_of = ("", b"")
        self.unlearned: OrderedDict[tuple[str, bytes], tuple[float, bytes]] = OrderedDict()
        self.leaving: dict[SetSpec, bool] = {}
        # The groups that names must not open, each with the members that the sets were last compared for.
        self.exclusions: WeakKeyDictionary[Group, Members] = WeakKeyDictionary()
        # Members that were opened since then. If they have joined again, their group looks unchanged.
        self.left_exclusions: set[bytes] = set()
        self.worklist = Worklist()
        self.under_way = Worklist()  # what the manager has taken from there, and not finished
        # All that the places were made for.
        self._terms: dict[Endpoint, tuple[Selection, tuple[Timed, ...], QueryLimits | None]] = {}
        self._named: dict[SetSpec, None] = {}  # the sets that rules name
        self._owners: dict[SetSpec, Place] = {}
        self._table = table
        self.governs = governs
        self._searched: bytes | None = (
            None  # the address whose names are searched; None: an answer brought it
        )
        self.edition = 0
        self.force = force
        self.enforce(force)

    # -- rules ------------------------------------------------------------------------------------------

    def enforce(self, force: InForce, *, followed: bool = False) -> bool:
        """Follow new rules, and add the endpoints that they touch to `worklist`. Caches go with endpoints.

        Return whether that is more than the firewall does, if it has `followed` the former rules. If
        endpoints were only added, the edition stays: all that was judged before is still right.
        """
        same_private = _private_terms(self.force) == _private_terms(force)
        self.force, self.policy = force, force.policy
        before = self._terms
        self._terms = {}
        for endpoint in force.endpoints.endpoints:
            selection, timed = force.policy.terms(endpoint)
            self._terms[endpoint] = selection, timed, force.policy.limits_of(selection)
        comparable = before if same_private else {}
        changed = [endpoint for endpoint, terms in self._terms.items() if comparable.get(endpoint) != terms]
        outdated = (before.keys() - self._terms.keys()) | (before.keys() & changed)
        former = {endpoint.key: self._vacate(endpoint, before[endpoint][0]) for endpoint in outdated}
        for endpoint in changed:
            earlier = former[endpoint.key].view.endpoint if endpoint.key in former else None
            is_safe = earlier is not None and self._can_keep_chain(earlier, before[earlier][0], endpoint)
            self._occupy(endpoint, chain_is_safe=is_safe)
        for place in former.values():
            self._leave(place, followed=followed)
        self._require_named()
        added = [spec for endpoint in changed for spec in self.places[endpoint.key].sets.values()]
        returned = [self.leaving.pop(spec) for spec in added if spec in self.leaving]
        if former:
            self.edition += 1
        replaced = any(key in self.places for key in former)
        return bool(returned or replaced or (former and (not followed or self.worklist.sets)))

    def _can_keep_chain(self, earlier: Endpoint, former: Selection, endpoint: Endpoint) -> bool:
        """Tell whether the new elements of an endpoint are harmless under the chain that it has now."""
        if (earlier.prefixes, earlier.macs, earlier.links) != (
            endpoint.prefixes,
            endpoint.macs,
            endpoint.links,
        ):
            return False
        present = self.policy.selection(endpoint)
        if former.connections.denied != present.connections.denied:
            self.worklist.denials.add(endpoint.key)
        if endpoint.key in self.worklist.endpoints or endpoint.key in self.under_way.endpoints:
            # The kernel may have an even older chain, so the names of several changes add up.
            return endpoint.key not in self.worklist.denials and endpoint.key not in self.under_way.denials
        return not _overtakes(former, present)

    def _vacate(self, endpoint: Endpoint, selection: Selection) -> Place:
        """Take away the place of an endpoint that has left, or has other rules."""
        place = self.places.pop(endpoint.key)
        for spec in place.sets.values():
            del self._owners[spec]
        self.opened.forget(endpoint.key)
        self.worklist.sets.update(self.named_sets(selection.sets))
        return place

    def _occupy(self, endpoint: Endpoint, *, chain_is_safe: bool) -> None:
        """Give an endpoint its place. If its present `chain_is_safe`, only new sets wait for the next one."""
        place = self.places[endpoint.key] = self._place(endpoint)
        specs = place.sets.values()
        self._owners |= dict.fromkeys(specs, place)
        self.worklist.endpoints.add(endpoint.key)
        if self.governs(endpoint):
            usable = self.kernel.fit if chain_is_safe else ()
            self.worklist.unready.update(spec for spec in specs if spec not in usable)
        self.kernel.change_required(specs, ())

    def _require_named(self) -> None:
        former, self._named = self._named, dict.fromkeys(self.named_sets(self.policy.sets))
        dropped = [spec for spec in former if spec not in self._named and spec not in self._owners]
        self.kernel.change_required(self._named, dropped)
        self.worklist.sets |= former.keys() ^ self._named.keys()

    def named_sets(self, texts: Iterable[str]) -> Iterator[SetSpec]:
        """Yield the sets that these values of `set` stand for."""
        return filter(
            None, (named_set(self._table, text, version) for text in sorted(texts) for version in VERSIONS)
        )

    def shared_sets(self) -> list[SetSpec]:
        """Return the sets that rules name."""
        return list(self._named)

    def users_of(self, spec: SetSpec) -> list[Place]:
        """Return the endpoints whose rules name a set."""
        users = []
        for place in self.places.values():
            selection = self.policy.selection(place.view.endpoint)
            if spec in self.named_sets(selection.sets):
                users.append(place)
        return users

    def unowned_sets(self) -> list[SetSpec]:
        """Return the sets that may hold elements of ours, and belong to no single endpoint."""
        return [spec for spec in self.kernel.sets() if spec not in self._owners and spec not in self.leaving]

    def _place(self, endpoint: Endpoint) -> Place:
        """Return an endpoint with its sets. Rules of others may name all kinds of them, and never change."""
        key, view = endpoint.key, self.policy.view(endpoint)
        kinds = self.policy.kinds(endpoint) if self.governs(endpoint) else EVERY_KIND
        return Place(view, self.caches.of(key), self.caches.zombies[key], self._table, kinds)

    def _leave(self, place: Place, *, followed: bool) -> None:
        """Let go of what a former place had, and no present one has."""
        unused = [spec for spec in place.sets.values() if spec not in self._owners]
        self.kernel.change_required((), unused)
        if self.governs(place.view.endpoint):
            self.leaving |= dict.fromkeys(unused, followed)
        else:  # rules of others may name them, so they are only emptied
            self.worklist.sets.update(unused)
        if place.key not in self.places:
            self.caches.drop(place.key)

    def permits(self, grants: Grants, address: bytes) -> bool:
        """Tell whether a name may have an address: a public one, or one in a range that a rule permits."""
        if grants.guarded:
            return bool(self._covering(grants, address) or _inert_groups(grants, address))
        if self._may_open(grants, address, self.force.private):  # nearly always
            return True
        return any(self._may_open(grants, address, grant.cidrs) for grant in grants.grants)

    def _may_open(self, grants: Grants, address: bytes, permitted: tuple[Network, ...]) -> bool:
        return name_may_open(address, permitted, inside=() if grants.is_own_name else self.force.inside)

    def grants_of(self, key: str, address: bytes, name: bytes | None = None) -> Iterator[Grant]:
        """Yield the grants by which the names of an endpoint open an address, or this one wire name does."""
        place = self.places[key]
        if name is not None and not place.holds(name, address):
            return
        for holder in place.names(address) if name is None else (name,):
            grants = place.view.grants(holder)
            yield from (grants.grants[at] for at in self._covering(grants, address))

    def _covering(self, grants: Grants, address: bytes) -> tuple[int, ...]:
        """Return the positions of the grants that open an address."""
        anywhere, inner = self._may_open(grants, address, self.force.private), ip.judged(address)
        for grant in grants.grants:
            for group in grant.never:
                former = self.exclusions.setdefault(group, group.members)
                if inner in former and inner not in group.members:
                    self.left_exclusions.add(inner)
        return tuple(
            at
            for at, grant in enumerate(grants.grants)
            if (anywhere or self._may_open(grants, address, grant.cidrs))
            and not any(group.has(address) for group in grant.never if group not in grant.unless_translated)
            and (inner == address or not any(group.has(inner) for group in grant.never))
        )

    def _permitted(self, place: Place, grants: Grants, addresses: Iterable[bytes]) -> dict[bytes, Slots]:
        """Return the addresses that a name may have, each with the elements that it opens for an endpoint."""
        sizes = set(map(len, addresses))
        has_exceptions = grants.guarded or (16 in sizes and self.force.inside)
        if len(sizes) == 1 and all(map(ip.is_public, addresses)) and not has_exceptions:  # nearly always
            return dict.fromkeys(addresses, place.slots(grants, 4 if 4 in sizes else 6))
        found: dict[bytes, Slots] = {}
        for address in addresses:
            version = 4 if len(address) == 4 else 6
            if not grants.guarded and self._may_open(grants, address, self.force.private):
                found[address] = place.slots(grants, version)
            elif covering := self._covering(grants, address):
                found[address] = place.slots(grants, version, covering)
            elif any(group.kind is Kind.NETWORKS for group in _inert_groups(grants, address)):
                # It is learned without an element, so that the answer can be kept ready. A single address is
                # not: its lease would open it when it leaves its group.
                found[address] = {}
        return found

    def _opened_by(self, place: Place, name: bytes, address: bytes, slot: tuple[SetSpec, bytes]) -> bool:
        """Tell whether an address of a name opens one element."""
        return slot in self._permitted(place, place.view.grants(name), (address,)).get(address, ())

    # -- answers ----------------------------------------------------------------------------------------

    def observe(
        self,
        view: View,
        grants: Grants,
        name: bytes,
        addresses: tuple[bytes, ...],
        ttl: int,
        now: float,
        cnames: tuple[bytes, ...] = (),
    ) -> tuple[Element, ...]:
        """Learn an answer. Return nothing if it may leave now, else all elements that it has to wait for.

        The addresses belong to the name, and also to each CNAME target (`cnames`) for which a rule says so.
        """
        key = view.endpoint.key
        place = self.places.get(key)
        if place is None:  # new rules have removed the endpoint since the query
            return ()
        learners = self._learners(view, grants, name, cnames) if cnames else ((grants, name),)
        cache = place.cache
        for theirs, _ in learners:
            opened = theirs.open.get(key)
            if opened is None or not opened.issuperset(addresses):
                break
        else:
            for _, each in learners:
                if cache.learn(each, addresses, ttl, now) and cache.departures:
                    self.packets.of(key).clear()  # no reply outlives a lease that made room
            return ()
        return self._open(place, learners, addresses, ttl, now)

    def observe_for(
        self,
        view: View,
        learners: Sequence[tuple[Grants, bytes]],
        addresses: tuple[bytes, ...],
        ttl: int,
        now: float,
    ) -> tuple[Element, ...]:
        """Learn the same addresses for several names, each with its grants. Return as `observe` does."""
        place = self.places.get(view.endpoint.key)
        return () if place is None else self._open(place, learners, addresses, ttl, now)

    def _open(
        self,
        place: Place,
        learners: Sequence[tuple[Grants, bytes]],
        addresses: tuple[bytes, ...],
        ttl: int,
        now: float,
    ) -> tuple[Element, ...]:
        """Learn an answer that may open something; return as `observe` does."""
        slots = place.slots(learners[0][0], 4 if len(addresses[0]) == 4 else 6)
        if (
            len(learners) > 1
            or len(slots) * len(addresses) > ANSWER_ELEMENTS
            or len(addresses) > ANSWER_ADDRESSES
        ):
            learners, addresses = self._bounded(place, learners, addresses)
        elements: list[Element] = []
        cache = place.cache
        for grants, name in learners:
            permitted, learned = self._permitted(place, grants, addresses), addresses
            if len(permitted) < len(addresses):
                learned = tuple(permitted)
                self._note_unlearned(place.key, name, set(addresses).difference(learned), now)
            if learned and cache.learn(name, learned, ttl, now) and cache.departures:
                self.packets.of(place.key).clear()
            if self._searched in permitted:
                self._searched = None
            elements += _elements(name, permitted)
        if not self.kernel.has(elements):
            return tuple(elements)
        grants_of = [grants for grants, _ in learners if grants.grants]
        self.opened.add(place.key, {each: self._permitted(place, each, addresses) for each in grants_of})
        return ()

    def _learners(
        self, view: View, grants: Grants, name: bytes, cnames: tuple[bytes, ...]
    ) -> Sequence[tuple[Grants, bytes]]:
        """Return the names that learn the addresses of an answer, with their grants."""
        learners = [(grants, name)]
        for target in cnames:
            theirs = (view.verdicts.get(target) or view.verdict(target)).grants
            if theirs.cnames and target != name:
                learners.append((theirs, target))
        return learners

    def _bounded(
        self, place: Place, learners: Sequence[tuple[Grants, bytes]], addresses: tuple[bytes, ...]
    ) -> tuple[Sequence[tuple[Grants, bytes]], tuple[bytes, ...]]:
        """Leave out the names and addresses that would open more elements than one answer may."""
        version = 4 if len(addresses[0]) == 4 else 6  # one family stands for both: they differ by a few sets
        widths = [len(place.slots(grants, version)) for grants, _ in learners]
        if sum(widths) * len(addresses) <= ANSWER_ELEMENTS and len(addresses) <= ANSWER_ADDRESSES:
            return learners, addresses
        kept = 1 + sum(each <= ANSWER_ELEMENTS for each in list(accumulate(widths))[1:])
        count = min(ANSWER_ADDRESSES, max(1, ANSWER_ELEMENTS // max(1, sum(widths[:kept]))))
        self.cut += max(0, len(addresses) - count) + len(learners) - kept
        self.cut_of = (place.key, learners[0][1])
        return learners[:kept], addresses[:count]

    def _note_unlearned(self, endpoint: str, name: bytes, addresses: Iterable[bytes], now: float) -> None:
        """Remember addresses that no rule permits."""
        for address in addresses:
            self.unlearned.pop((endpoint, address), None)
            self.unlearned[endpoint, address] = (now, name)
            if len(self.unlearned) > UNLEARNED:
                self.unlearned.popitem(last=False)

    def adopt(
        self, spec: SetSpec, content: Mapping[bytes, str], now: float, *, fresh: bool = False
    ) -> Generator[None, None, int]:
        """Learn, in steps, the elements of a set that we did not write; return how many the rules still want.

        The comment is the name. A set that endpoints share does not say which of them asked; it teaches
        nothing. An unknown address becomes a zombie, because its lease is unknown and a connection may use
        it. With `fresh`, another instance has just learned it: then it gets the shortest lease.
        """
        place, adopted = self._owners.get(spec), 0
        if place is not None:
            for at, (key, text) in enumerate(content.items(), 1):
                adopted += self._adopt(place, spec, key, text, now, fresh=fresh)
                if at % STEP == 0:
                    yield
        return adopted

    def _adopt(self, place: Place, spec: SetSpec, key: bytes, text: str, now: float, *, fresh: bool) -> bool:
        name, address = name_in(text), address_of(key)
        if name is None or not self._opened_by(place, name, address, (spec, key[len(address) :])):
            return False
        if not place.holds(name, address):
            if fresh:
                place.cache.learn(name, (address,), 0, now)
            else:
                place.zombies.add(name, address, now)
        return True

    # -- the difference ---------------------------------------------------------------------------------

    def wanted(self, into: Content) -> Iterator[None]:
        """Add all wanted elements to `into`, in steps. One that several names open keeps the name it has."""
        for element in self._wanted():
            if element is None:
                yield
                continue
            spec, key, name = element
            names = into.setdefault(spec, {})
            if names.setdefault(key, name) != name and self.kernel.name_of(spec, key) == name:
                names[key] = name

    def _wanted(self, keys: Iterable[str] | None = None) -> Iterator[Element | None]:
        """Walk over the wanted elements, once for each name that opens one; None ends a step."""
        looked = 0
        for owner, name, addresses in self._pairs(self.places if keys is None else keys):
            place = self.places.get(owner.key)  # new rules may have come since the last step
            if place is None or place.cache is not owner.cache:
                continue
            permitted = self._permitted(place, place.view.grants(name), addresses)
            for element in chain((None,), _elements(name, permitted)):
                if element is not None:
                    yield element
                looked += 1
                if looked % STEP == 0:
                    yield None

    def _pairs(self, keys: Iterable[str]) -> Iterator[tuple[Place, bytes, tuple[bytes, ...]]]:
        """Walk over caches, then zombies: a pair that changes places meanwhile is not missed."""
        for place in filter(None, map(self.places.get, list(keys))):
            for name in place.cache.walk():
                yield place, name, place.cache.addresses(name)
            for name, address in list(place.cache.departures):
                yield place, name, (address,)
            for zombie in place.zombies:
                for name in list(zombie.names):
                    yield place, name, (zombie.address,)

    def changes(self, size: int, *, deletes: bool = True) -> Iterator[Transaction]:
        """Yield transactions of at most `size` elements that give the sets the wanted elements.

        Each has to be written before the next step; a step may have an empty one. An element that is to be
        deleted stops counting in the same instant in which no name needs it.
        """
        if deletes:
            yield from self.review(self.kernel.elements(), size)
        yield from self.additions(self.places, size)

    def additions(
        self, keys: Iterable[str], size: int, *, is_due: Callable[[SetSpec], bool] | None = None
    ) -> Iterator[Transaction]:
        """Yield transactions, as `changes` does, that add the missing elements of some endpoints.

        They fill the sets for which `is_due` holds, or else all that do not wait for their chain.
        """
        kernel = self.kernel
        adds: dict[tuple[SetSpec, bytes], Element] = {}
        for element in self._wanted(keys):
            if element is not None:
                spec, key, _ = element
                is_open = is_due(spec) if is_due else spec not in kernel.pending
                if is_open and key not in kernel.applied.get(spec, ()) and spec not in kernel.unfit:
                    adds.setdefault((spec, key), element)
            if element is None or len(adds) >= size:
                yield [], list(adds.values())
                adds = {}
        yield [], list(adds.values())

    def departed(
        self, removed: Mapping[str, Iterable[Gone]], into: dict[tuple[SetSpec, bytes], None]
    ) -> Generator[None, None, None]:
        """Add to `into`, in steps, the elements that names opened which have left the caches."""
        looked = 0
        for endpoint, pairs in removed.items():
            place = self.places.get(endpoint)
            if place is None:  # its sets are emptied with it
                continue
            for pair in pairs:
                address = pair.address
                permitted = self._permitted(place, place.view.grants(pair.name), (address,))
                for spec, port in permitted.get(address, ()):
                    key = address + port
                    if self.kernel.name_of(spec, key) is not None:
                        into[spec, key] = None
                    looked += 1
                    if looked % STEP == 0:
                        yield

    def review(self, candidates: Iterable[tuple[SetSpec, bytes]], size: int) -> Iterator[Transaction]:
        """Yield transactions, as `changes` does, that delete the elements which no name needs.

        An element that another name needs is deleted and added again with that name.
        """
        deletes: list[Element] = []
        adds: list[Element] = []
        for looked, (spec, key) in enumerate(candidates, 1):
            if looked % STEP == 0 or len(deletes) + len(adds) >= size - 1:
                yield deletes, adds
                deletes, adds = [], []
            text = self.kernel.name_of(spec, key)
            if text is None:
                continue
            names = [(place, place.names(address_of(key))) for place in self._sharing(spec)]
            if sum(len(each) for _, each in names) >= STEP:
                yield deletes, adds
                deletes, adds = [], []
            needed = yield from self._needing(names, spec, key, text)
            if needed != text:
                self.kernel.withdraw(spec, key)
                deletes.append(Element(spec, key, text))
                if needed is not None:
                    adds.append(Element(spec, key, needed))
        yield deletes, adds

    def is_wanted(self, spec: SetSpec, address: bytes) -> bool:
        """Tell whether a name needs an address in a set without ports."""
        for place in self._sharing(spec):
            if any(self._opened_by(place, name, address, (spec, b"")) for name in place.names(address)):
                return True
        return False

    def elements_kept(self, place: Place, spec: SetSpec, zombie: Zombie) -> int:
        """Return about how many elements would leave a set with a zombie."""
        address = zombie.address
        if place.cache.holders(address):
            return 0
        slots: Slots = {}
        for name in islice(zombie.names, STEP):
            slots |= self._permitted(place, place.view.grants(name), (address,)).get(address, {})
        return sum(each == spec for each, _ in slots)

    def make_room(self, spec: SetSpec) -> None:
        """Let the endpoint of a full set keep fewer addresses, if each of them opens several elements.

        Its cache then evicts the names that were asked longest ago. A pass over the connections finds the
        idle addresses among them.
        """
        place, keys = self._owners.get(spec), self.kernel.applied.get(spec)
        if place is not None and keys:
            most = ADDRESSES * len(set(map(address_of, keys))) // len(keys)
            place.cache.max_addresses = min(place.cache.max_addresses, most)
        self.caches.passes.demand()

    def _sharing(self, spec: SetSpec) -> Sequence[Place]:
        """Return the endpoints that may open elements of a set."""
        owner = self._owners.get(spec)
        if owner is not None:
            return (owner,)
        return list(self.places.values()) if spec in self.kernel.required else ()

    def _needing(
        self, names: Sequence[tuple[Place, list[bytes]]], spec: SetSpec, key: bytes, text: str
    ) -> Generator[Transaction, None, str | None]:
        """Return the name of an element: the one that it has (`text`) if this opens it, else any that does.

        More than STEP names are searched in steps.
        """
        address = address_of(key)
        slot = spec, key[len(address) :]
        if len(names) == 1 and len(names[0][1]) == 1:  # nearly always, and without a look at the comment
            place, [name] = names[0]
            return comment_of(name) if self._opened_by(place, name, address, slot) else None
        own = name_in(text)
        if own is not None and any(
            place.holds(own, address) and self._opened_by(place, own, address, slot) for place, _ in names
        ):
            return text
        self.opened.remove(address)  # so that an answer with this address comes to _open
        self._searched = address
        found: str | None = None
        pairs = ((place, name) for place, theirs in names for name in theirs)
        for looked, (place, name) in enumerate(pairs, 1):
            if looked % STEP == 0:
                yield [], []
            if place.holds(name, address) and self._opened_by(place, name, address, slot):
                found = comment_of(name)
                if own is not None or found == text:  # a cut comment is found by comparing
                    return found
        if found is None and self._searched is None:
            return text
        return found


def _overtakes(former: Selection, present: Selection) -> bool:
    """Tell whether the elements of one selection under the chain of the other could open what both forbid.

    That takes a change of both the denials and the names.
    """
    if former.connections.denied == present.connections.denied:
        return False

    def names(statements: Iterable[Statement]) -> set[object]:
        entries = (entry for statement in statements for entry in parts(statement.grants))
        return {
            (pattern, grant.ports and ranges_of(grant.ports), grant.cidrs, grant.set_kind(4))
            for pattern, grant in entries
        }

    old, new = former.statements.keys(), present.statements.keys()
    return names(old - new) != names(new - old)


def _inert_groups(grants: Grants, address: bytes) -> list[Group]:
    return [group for grant in grants.grants for group in grant.inert if group.has(address)]


def _elements(name: bytes, permitted: Mapping[bytes, Slots]) -> list[Element]:
    """Return the elements that addresses of a name open."""
    text = share(comment_of(name))  # Many endpoints have elements with the same name.
    return [
        _new_tuple(Element, (spec, address + port, text))  # half the time of Element(...)
        for address, slots in permitted.items()
        for spec, port in slots
    ]
