"""The withdrawn addresses, and which connections they concern.

A connection to a withdrawn address is *suspect* if a filler that has lost the address does not permit its
port now. It never is if its client's own policy permits it, or if our firewall judges that client.

For example, the host has lost 192.0.2.7 with one name, and still has its port 443 by another. A connection to
port 22 is suspect, and one to port 443 is not.

A suspect ends if the rules would refuse it. If we cannot tell, it ends only if the sets that the rules read
have really lost its address, and its client is enforced and has filled them. That happens once for each loss,
so a client that the rules do admit just connects again.
"""

from __future__ import annotations

from collections import defaultdict
from enum import Enum
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.daemon.ending.fillers import set_id
from dnsproxy.namemanager.elements import key_suffix
from dnsproxy.rules import icmp

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Generator, Iterable, Iterator, Mapping

    from dnsproxy.daemon.ending.fillers import Filler, SetId
    from dnsproxy.daemon.ending.withdrawals import Withdrawal
    from dnsproxy.linux.flows import Tracked
    from dnsproxy.namemanager.plan import Place, Plan, Slots

MOST_WAITING: Final = 10_000  # addresses without a connection that wait for the rules to return
PING_TYPES: Final = dict(icmp.PINGS)
_Wanted: TypeAlias = "Mapping[bytes, Mapping[str, Slots]]"  # by address, and by the key of an endpoint


class Doubt(Enum):
    """What happens to the suspects of a loss if we cannot tell whether the rules admit them."""

    SPARES = "spares"  # The address may never have been open.
    ENDS = "ends"
    HAS_ENDED = "has ended"  # A connection that is there now was admitted afterwards.


Doubts: TypeAlias = "dict[tuple[bytes, Filler], Doubt]"


class Suspect(NamedTuple):
    """A connection that the user's rules have to judge again."""

    flow: Tracked
    client_key: str  # of its client's endpoint, or "" if it has none
    is_from_host: bool
    losses: list[tuple[bytes, Filler]]  # its withdrawn addresses, each with a filler that has lost it
    listed_in: frozenset[SetId]  # the sets that have its destination once they are refilled


class Ruling(NamedTuple):
    """What the user's rules would do with the first packet of a suspect."""

    is_admitted: bool | None  # None if we cannot tell
    mac: bytes = b""  # of its client, if that is a neighbour


# Each suspect with its ruling, and those sets of their fillers that some rule looks into.
Rulings: TypeAlias = "tuple[list[tuple[Suspect, Ruling]], set[SetId]]"


class Losses(dict[bytes, dict["Filler", Doubt]]):
    """The fillers that have lost each withdrawn address."""

    def __init__(self) -> None:
        super().__init__()
        # The names of endpoints that have gone while no daemon ran, by their addresses. A renamed file has
        # no cache of them, but still permits its clients' connections.
        self._former_names: dict[bytes, set[bytes]] = {}

    def add(self, withdrawals: Iterable[Withdrawal]) -> Generator[None, None, bool]:
        """Note the addresses of some withdrawals, in steps. Tell whether there were any."""
        has_any = False
        for filler, addresses, is_certain, name in withdrawals:
            for address in addresses:
                has_any, doubts = True, self.setdefault(address, {})
                if is_certain and filler.is_enforced:
                    doubts[filler] = Doubt.ENDS
                else:
                    doubts.setdefault(filler, Doubt.SPARES)
                if name:
                    self._former_names.setdefault(address, set()).add(name)
            yield
        return has_any

    def fillers(self) -> set[Filler]:
        """Return the fillers that have lost an address."""
        return set(chain.from_iterable(self.values()))

    def keep_only(self, suspects: Iterable[Suspect], waiting: Container[Filler]) -> None:
        """Forget the losses that concern no connection, apart from the newest ones of `waiting` fillers."""
        kept = {loss for suspect in suspects for loss in suspect.losses}
        for address in islice(reversed(self), MOST_WAITING):
            doubts = self[address].items()
            kept.update(
                (address, each) for each, doubt in doubts if each in waiting and doubt is not Doubt.SPARES
            )
        for address, doubts_of_address in list(self.items()):
            self[address] = {
                each: doubt for each, doubt in doubts_of_address.items() if (address, each) in kept
            }
            if not self[address]:
                del self[address]
                self._former_names.pop(address, None)

    def choose_ending(
        self, rulings: Iterable[tuple[Suspect, Ruling]], read_sets: set[SetId], fillers: Mapping[str, Filler]
    ) -> tuple[list[Tracked], Doubts]:
        """Return the connections to end now, and the next doubts. `fillers` are the present ones."""
        ending, next_doubts = [], {}
        for suspect, ruling in rulings:
            client = fillers.get(suspect.client_key)
            ends = ruling.is_admitted is False
            for address, filler in suspect.losses:
                doubt, admitting = self[address][filler], read_sets.intersection(filler.sets)
                if doubt is Doubt.HAS_ENDED and not admitting:
                    # The rules are lifted, so clients can connect again. Their return needs another reset.
                    next_doubts[address, filler] = Doubt.ENDS
                elif doubt is Doubt.ENDS and ruling.is_admitted is None:
                    has_left_sets = bool(admitting) and admitting.isdisjoint(suspect.listed_in)
                    shares_set = client and client.is_enforced and not admitting.isdisjoint(client.sets)
                    if has_left_sets and (shares_set or _was_client(suspect, ruling.mac, filler)):
                        next_doubts[address, filler] = Doubt.HAS_ENDED
                        ends = True
            if ends:
                ending.append(suspect.flow)
        return ending, next_doubts

    def set_doubts(self, doubts: Doubts) -> None:
        """Take over the second result of `choose_ending`, once its connections have ended."""
        for (address, filler), doubt in doubts.items():
            self[address][filler] = doubt

    def suspects(self, plan: Plan, flows: Collection[Tracked]) -> Generator[None, None, list[Suspect]]:
        """Find the suspect ones among some connections, in steps."""
        destinations = {address for flow in flows for address in _destinations(flow) if address in self}
        wanted = yield from _wanted_slots(plan, destinations)
        found = []
        for flow in flows:
            if suspect := self._suspect(plan, flow, wanted):
                found.append(suspect)
            yield
        return found

    def _suspect(self, plan: Plan, flow: Tracked, wanted: _Wanted) -> Suspect | None:
        client = plan.force.endpoints.find(flow.client)
        if plan.force.is_local(flow.reply.source) or (client is not None and plan.governs(client)):
            return None

        protocol, losses = flow.original.protocol, []
        place = plan.places.get(client.key) if client else None
        for address, port in _destinations(flow).items():
            slots = dict(wanted.get(address, {}))
            if place is not None:
                for name in self._former_names.get(address, ()):
                    slots[place.key] = slots.get(place.key, {}) | _slots_of(plan, place, name, address)
            permitting = {
                key for key, sets in _opening_sets(slots, protocol, port) if _has_own_set(plan, key, sets)
            }
            if place is not None and place.key in permitting:
                return None
            losses += [(address, filler) for filler in self.get(address, ()) if filler.key not in permitting]
        if not losses:
            return None

        # The filters see the destination after DNAT.
        after_dnat = _opening_sets(wanted.get(flow.reply.source, {}), protocol, flow.reply.source_port)
        listed_in = frozenset(chain.from_iterable(sets for _, sets in after_dnat))
        client_key = client.key if client else ""
        return Suspect(flow, client_key, plan.force.is_local(flow.original.source), losses, listed_in)


def _was_client(suspect: Suspect, mac: bytes, filler: Filler) -> bool:
    return filler.is_host if suspect.is_from_host else filler.has_machine(suspect.flow.original.source, mac)


def _destinations(flow: Tracked) -> dict[bytes, int]:
    """Return the address and the port to which a connection was opened, and those after DNAT."""
    return {flow.original.target: flow.original.port, flow.reply.source: flow.reply.source_port}


def _wanted_slots(plan: Plan, addresses: set[bytes]) -> Generator[None, None, _Wanted]:
    """Find what the names of each endpoint open for some addresses, in steps."""
    wanted: dict[bytes, dict[str, Slots]] = defaultdict(dict)
    if not addresses:
        return wanted
    for place in list(plan.places.values()):
        for address in place.held_among(addresses):
            slots = wanted[address][place.key] = {}
            for name in place.names(address):
                slots |= _slots_of(plan, place, name, address)
                yield
    return wanted


def _slots_of(plan: Plan, place: Place, name: bytes, address: bytes) -> Slots:
    return plan.slots_of(place, name, (address,)).get(address, {})


def _opening_sets(slots: Mapping[str, Slots], protocol: int, port: int) -> Iterator[tuple[str, set[SetId]]]:
    """Yield the key of each endpoint, with the sets in which its names open a port of one address."""
    suffixes = b"", key_suffix(protocol, PING_TYPES.get(protocol, port))
    for key, of_endpoint in slots.items():
        yield key, {set_id(spec) for spec, suffix in of_endpoint if suffix in suffixes}


def _has_own_set(plan: Plan, key: str, sets: set[SetId]) -> bool:
    """Tell whether one of some sets is an endpoint's `ep.*`. A name that only routes fills none of these."""
    place = plan.places.get(key)
    return place is not None and not sets.isdisjoint(map(set_id, place.sets.values()))
