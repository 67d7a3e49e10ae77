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
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.daemon.ending.fillers import set_id
from dnsproxy.namemanager.elements import key_suffix
from dnsproxy.rules import icmp

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Iterable, Iterator, Mapping

    from dnsproxy.daemon.ending.fillers import Filler, SetId
    from dnsproxy.daemon.ending.withdrawals import Withdrawal
    from dnsproxy.linux.flows import Tracked
    from dnsproxy.namemanager.plan import Plan, Slots

_PINGS: Final = dict(icmp.PINGS)
_Wanted: TypeAlias = "Mapping[bytes, Mapping[str, Slots]]"  # by address, and by the key of an endpoint


class Doubt(Enum):
    """What happens to the suspects of a loss if we cannot tell whether the rules admit them."""

    SPARES = "spares"  # The address may never have been open.
    ENDS = "ends"
    HAS_ENDED = "has ended"  # A connection that is there now was admitted afterwards.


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

    def add(self, withdrawals: Iterable[Withdrawal]) -> Generator[None, None, None]:
        """Note the addresses of some withdrawals, in steps."""
        for filler, addresses, is_certain in withdrawals:
            for address in addresses:
                doubts = self.setdefault(address, {})
                if is_certain and filler.is_enforced:
                    doubts[filler] = Doubt.ENDS
                else:
                    doubts.setdefault(filler, Doubt.SPARES)
            yield

    def keep_only(self, suspects: Iterable[Suspect]) -> None:
        """Forget the losses that concern no connection."""
        kept: dict[bytes, dict[Filler, Doubt]] = defaultdict(dict)
        for suspect in suspects:
            for address, filler in suspect.losses:
                kept[address][filler] = self[address][filler]
        self.clear()
        self.update(kept)

    def choose_ending(
        self, rulings: Iterable[tuple[Suspect, Ruling]], read_sets: set[SetId], fillers: Mapping[str, Filler]
    ) -> list[Tracked]:
        """Return the connections to end now. `fillers` are the present ones, by their keys."""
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
        for (address, filler), doubt in next_doubts.items():
            self[address][filler] = doubt
        return ending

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

        losses = []
        for address, port in _destinations(flow).items():
            sets_by_key = dict(_opening_sets(wanted.get(address, {}), flow.original.protocol, port))
            permitting = {key for key, sets in sets_by_key.items() if _has_own_set(plan, key, sets)}
            if client is not None and client.key in permitting:
                return None
            losses += [(address, filler) for filler in self.get(address, ()) if filler.key not in permitting]
        if not losses:
            return None

        # The filters see the destination after DNAT, which comes last.
        listed_in = frozenset(chain.from_iterable(sets_by_key.values()))
        client_key = client.key if client else ""
        return Suspect(flow, client_key, plan.force.is_local(flow.original.source), losses, listed_in)


def _was_client(suspect: Suspect, mac: bytes, filler: Filler) -> bool:
    return filler.is_host if suspect.is_from_host else filler.has_machine(suspect.flow.original.source, mac)


def _destinations(flow: Tracked) -> dict[bytes, int]:
    """Return the address and the port to which a connection was opened, followed by those after DNAT."""
    return {flow.original.target: flow.original.port, flow.reply.source: flow.reply.source_port}


def _wanted_slots(plan: Plan, addresses: set[bytes]) -> Generator[None, None, _Wanted]:
    """Find what the names of each endpoint open for some addresses, in steps."""
    wanted: dict[bytes, dict[str, Slots]] = defaultdict(dict)
    for place in list(plan.places.values()) if addresses else ():
        for address in place.held_among(addresses):
            slots = wanted[address][place.key] = {}
            for name in place.names(address):
                slots |= plan.slots_of(place, name, (address,)).get(address, {})
                yield
    return wanted


def _opening_sets(slots: Mapping[str, Slots], protocol: int, port: int) -> Iterator[tuple[str, set[SetId]]]:
    """Yield the key of each endpoint, with the sets in which its names open a port of one address."""
    suffixes = b"", key_suffix(protocol, _PINGS.get(protocol, port))
    for key, of_endpoint in slots.items():
        yield key, {set_id(spec) for spec, suffix in of_endpoint if suffix in suffixes}


def _has_own_set(plan: Plan, key: str, sets: set[SetId]) -> bool:
    """Tell whether one of some sets is an endpoint's `ep.*`. A name that only routes fills none of these."""
    place = plan.places.get(key)
    return place is not None and not sets.isdisjoint(map(set_id, place.sets.values()))
