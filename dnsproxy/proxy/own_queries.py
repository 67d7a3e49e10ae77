"""Queries that the daemon sends for an endpoint, to see what a lookup would return.

Their client has no address, so the exchange passes the server's answer to the query's sink and learns nothing
from it. An empty answer means that there is none. They bypass the caches of answers, and leave no trace in
events, metrics and the record of refusals. The caller has to make sure that the policy allows the name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.proxy import warmup
from dnsproxy.proxy.flights import OwnQueryError
from dnsproxy.proxy.queries import Client, Query

if TYPE_CHECKING:
    from dnsproxy.proxy.flights import Flights
    from dnsproxy.rules.destinations import Destination
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.wire.actions import Sink


def end_of_question(name: bytes) -> int:
    """Return the offset behind the question for a wire name, in the query and in its answer."""
    return 12 + len(name) + 4


def make(
    force: InForce,
    flights: Flights,
    destination: Destination,
    name: bytes,
    qtype: int,
    sink: Sink,
    now: float,
    *,
    stream: bool,
    peer: object = None,
) -> Query:
    """Return the query for a wire name, for the server that a lookup at this destination would go to."""
    view, server, trusted, _ = destination
    client = Client(
        b"", stream, force, view, flights.places(view.endpoint.key), server=server, trusted=trusted
    )
    wire, verdict = warmup.query(0, name, qtype), view.verdict(name)
    end = end_of_question(name)
    return Query(wire, end, name, name, verdict, client, sink, peer, now, server=client.server_for(verdict))


def send(flights: Flights, query: Query) -> bool:
    """Send a query. If that is not possible, return False; its sink then gets nothing."""
    try:
        action = flights.ask(query, query.started)
    except OwnQueryError:
        return False
    if action is None:
        return False
    sink, wire, peer = action
    sink.send(wire, peer)
    return True
