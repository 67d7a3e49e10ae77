"""Reading an answer for all queries that get it: its addresses, and those that only some names may have.

Only records of class IN in answers with NOERROR teach addresses. With other response codes, clients use no
address (RFC 1035 section 4.1.1; a chain that ends in NXDOMAIN has none, RFC 6604).

Some addresses are stripped from answers with any code, unless the rule of the name or the settings permit
them: loopback, link-local and the private addresses of this host if the name is public, and all private
addresses if the settings say so. A client that gets no other address sees a name without addresses (NODATA).
Answers in the zones of `dns.unfiltered` pass whole, and a pod keeps the addresses that its policy opens.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import FormError
from dnsproxy.proxy.events import new_event
from dnsproxy.proxy.queries import Answer
from dnsproxy.rules.compiled import opens_some_port
from dnsproxy.wire import message
from dnsproxy.wire.addresses import is_public as is_public_address
from dnsproxy.wire.addresses import judged
from dnsproxy.wire.message import NOERROR, TRUNCATED
from dnsproxy.wire.names import is_public

if TYPE_CHECKING:
    from dnsproxy.proxy.queries import Client, Query
    from dnsproxy.proxy.servers import Server
    from dnsproxy.rules.snapshot import InForce

A, AAAA = 1, 28  # types for which clients read the answer section only; further records need a look

NOTHING: Final = ((), None, (), 0)  # like `read_answer`, for an error


def is_open_anyway(client: Client, address: bytes) -> bool:
    """Tell whether a pod may connect to an address without a name, so that its answers keep that address."""
    force, view = client.force, client.view
    if view is None or not (view.endpoint.is_pod and force.dns.pods_as_in_cilium):
        return False
    parsed = ip_address(judged(address))
    if parsed.is_loopback or parsed.is_unspecified:
        return False  # These lead to the pod itself, and no rule is about them.
    return opens_some_port(force.policy.connections(view.endpoint), address, local=force.is_local(address))


class Reader:
    """Reads answers under the rules in force. A TTL above `maximum_ttl` is shortened."""

    def __init__(self, force: InForce, maximum_ttl: int) -> None:
        self._force = force
        self._maximum_ttl = maximum_ttl

    def enforce(self, force: InForce) -> None:
        """Follow other rules."""
        self._force = force

    def read(self, wire: bytes, query: Query, server: Server | str, *, stream: bool) -> Answer:
        """Return an answer with the addresses in it; FormError if it does not hold together."""
        code, end = wire[3] & 15, query.end
        doubtful: tuple[bytes, ...] = ()
        try:
            if code == NOERROR:
                most = self._maximum_ttl
                addresses, ttl, cnames, chain_ttl = message.read_answer(wire, end, query.name, most)
                if ttl is not None and not 0 < ttl <= most:
                    shortened = message.shortened(wire, end, most)
                    _, ttl, _, chain_ttl = message.read_answer(shortened, end, query.name)
                    wire = wire if message.is_signed(query.wire, end) else shortened
            else:
                addresses, ttl, cnames, chain_ttl = NOTHING
                if len(wire) < end or not wire[5]:  # without the question
                    wire = message.reply(query.wire, end, code)
            if (not addresses or wire[end - 3] > AAAA) and not message.is_signed(query.wire, end):
                wire = message.shortened(wire, end, self._maximum_ttl)
            plain = addresses and wire[end - 3] <= AAAA and all(map(is_public_address, addresses))
            if not plain or self._force.strip:
                wire, doubtful = self._doubt(wire, query, addresses)
        except FormError:
            if stream or not wire[2] & TRUNCATED:
                raise
            wire = message.truncated(wire, end, query.wire)  # cut inside a record
            addresses, ttl, cnames, chain_ttl = NOTHING
        return new_event(Answer, (wire, addresses, ttl, cnames, chain_ttl, doubtful, server))

    def _doubt(
        self, wire: bytes, query: Query, addresses: tuple[bytes, ...]
    ) -> tuple[bytes, tuple[bytes, ...]]:
        """Return an answer, and those of its addresses that only some names may have."""
        if self._force.dns.is_unfiltered(query.name):
            return wire, ()
        if self._force.strip:
            return message.all_addresses(wire, query.end)
        if not addresses and wire[query.end - 3] in (A, AAAA):
            return wire, ()
        leads_back = self._force.leads_back
        harmless = not any(map(leads_back, addresses))
        if harmless:
            further = wire[11] > (query.end < len(query.wire))  # additional records beside OPT
            if not further or wire[query.end - 3] in (A, AAAA):
                return wire, ()
        if not is_public(query.name):
            return wire, ()
        try:
            readable, found = message.all_addresses(wire, query.end)
        except FormError:
            if harmless:  # no client can read the rest either
                return wire, ()
            raise
        doubtful = tuple(filter(leads_back, found))
        return (readable, doubtful) if doubtful else (wire, ())
