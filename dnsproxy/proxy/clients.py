"""The client addresses that have sent queries, each with its endpoint under the rules in force."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.cache.answers import Replies
from dnsproxy.proxy.queries import Client

if TYPE_CHECKING:
    from dnsproxy.cache.answers import Packets
    from dnsproxy.proxy.flights import Flights
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.snapshot import InForce


class Clients:
    """At most `most` clients over UDP, and as many over TCP: the two dicts in `known`."""

    def __init__(self, force: InForce, flights: Flights, packets: Packets, most: int) -> None:
        self.known: tuple[dict[bytes, Client], dict[bytes, Client]] = ({}, {})
        self._force = force
        self._flights = flights
        self._packets = packets
        self._most = most

    def enforce(self, force: InForce) -> None:
        """Find all endpoints anew, by other rules."""
        self._force = force
        self.known = ({}, {})

    def forget(self, source: bytes) -> None:
        """Find the endpoint of a client's address anew with its next query."""
        for clients in self.known:
            clients.pop(source, None)

    def of(self, endpoint: Endpoint | None) -> list[Client]:
        """Return the clients of an endpoint that have sent queries since the rules are in force.

        None: the clients without an endpoint.
        """
        clients = (client for known in self.known for client in known.values())
        return [each for each in clients if (each.view and each.view.endpoint) is endpoint]

    def find(self, source: bytes, *, stream: bool) -> Client:
        """Return the client with a packed address."""
        return self.known[stream].get(source) or self.meet(source, stream=stream)

    def meet(self, source: bytes, *, stream: bool) -> Client:
        """Find the endpoint of a client that is new, or new since other rules are in force."""
        if self._force.endpoints.depends_on_machine(source):
            return Client(source, stream, self._force, None)  # a stranger until its MAC address is known
        clients = self.known[stream]
        if len(clients) >= self._most:
            clients.clear()
        endpoint = self._force.endpoints.find(source)
        if endpoint is None:
            client = Client(source, stream, self._force, None)
        else:
            view = self._force.policy.view(endpoint, "TCP" if stream else "UDP")
            packets = Replies() if stream else self._packets.of(endpoint.key)
            client = Client(source, stream, self._force, view, self._flights.places(endpoint.key), packets)
        clients[source] = client
        return client
