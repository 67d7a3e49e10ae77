"""The share of each client in the queries in flight, and the refusal of what a flooder sends beyond it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from dnsproxy.wire import message

if TYPE_CHECKING:
    from dnsproxy.proxy.clients import Clients
    from dnsproxy.proxy.overload.floods import Floods
    from dnsproxy.proxy.queries import Client, Datagram
    from dnsproxy.proxy.upstream.flights import Flights

MEMORY: Final = 1.0  # seconds after a flooder's last refusal during which its excess is not judged


class Excess:
    """Divides the `limit` of all queries in flight among the clients."""

    def __init__(
        self, clients: Clients, flights: Flights, floods: Floods, counts: dict[str, int], limit: int
    ) -> None:
        self.floods_until = 0.0  # Until then, at least one client counts as a flooder.
        self._clients = clients
        self._flights = flights
        self._floods = floods
        self._counts = counts
        self._limit = limit

    def is_crowded(self, client: Client, parts: int = 1) -> bool:
        """Tell whether a client has its share of the queries in flight, or one of so many `parts` of that.

        Room is always left for others.
        """
        # `waiting` counts everybody's queries, so the endpoint's own count twice, and it can get only half of
        # the room that others leave. Those of one address in a network count three times, for a third.
        taken = self._flights.waiting + client.places.taken
        if client.address_places is not None:
            taken += client.address_places.taken
        return taken * parts >= self._limit

    def note(self, client: Client, count: int, now: float) -> None:
        """Count queries that were refused because their client is crowded."""
        assert client.view is not None
        self._counts["limited"] += count
        if self._floods.note("queries", client.view.endpoint.key, count, now, client.source):
            self.floods_until = client.floods_until = now + MEMORY
            places = client.address_places or client.places
            self._floods.note_crowding(client.view.endpoint.key, client.source, lambda: places.taken)

    def refuse_floods(
        self, datagrams: list[Datagram], now: float, replies: list[bytes], peers: list[Any]
    ) -> list[Datagram]:
        """Add replies and their peers for the UDP queries of crowded flooders. Return the other datagrams."""
        clients = self._clients.known[False]  # the clients over UDP
        of_flooders: dict[Client, list[Datagram]] = {}
        others = []
        for datagram in datagrams:
            client = clients.get(datagram[1])  # by the client's key
            if client is not None and now < client.floods_until:
                of_flooders.setdefault(client, []).append(datagram)
            else:
                others.append(datagram)
        for client, sent in of_flooders.items():
            if not self.is_crowded(client):
                others += sent
                continue
            self._counts["queries"] += len(sent)
            self.note(client, len(sent), now)
            for reply, peer in _refusals(sent):
                replies.append(reply)
                peers.append(peer)
        return others

    def refuse_unread(self, source: bytes, datagrams: list[Datagram], now: float) -> list[tuple[bytes, Any]]:
        """Return the replies, with their peers, to queries of one sender that have found no room to wait."""
        self._counts["queries"] += len(datagrams)
        self._counts["limited"] += len(datagrams)
        endpoint = self._clients.endpoint_key(source)
        if self._floods.note("queries", endpoint, len(datagrams), now, source):
            self._floods.note_overload(endpoint, source, now)
        return _refusals(datagrams) if endpoint else []

    def note_overflow(self, source: bytes, lost: int, now: float) -> None:
        """Blame a packed address for filling a socket's buffer, which has `lost` so many queries."""
        endpoint = self._clients.endpoint_key(source)
        self._floods.note("queries", endpoint, lost, now, source)
        self._floods.note_overload(endpoint, source, now)


def _refusals(datagrams: list[Datagram]) -> list[tuple[bytes, Any]]:
    return [(reply, peer) for wire, _, peer in datagrams if (reply := message.bare_servfail(wire))]
