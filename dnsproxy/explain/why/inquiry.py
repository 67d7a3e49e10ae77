"""Settles what a question to `why` is about. The result is an `Inquiry`, which all later steps only read.

A user names only a part of a connection: a name or an address, and perhaps a port. The policy decides about
names, and the firewall about addresses and ports, so the other parts have to be found. That takes two steps:

1. `read_inquiry` finds the name. It uses only what the daemon has in memory.
2. `look_up` finds the address and the port. It may send a query in the place of the endpoint, and it reads
   the endpoint's last refused connection, which shows what the client really wants.

For example, the user asks about 192.0.2.7. The endpoint got that address for api.example.com, so step 1 takes
this name. Its connection to port 8443 there was refused a minute ago, so step 2 takes this port. `target`
still has the address alone, and so the later steps can tell what was asked from what was found.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.why import judge
from dnsproxy.explain.why.asking import ask_as, usual_destination
from dnsproxy.explain.why.refusals import RECENT, SHOWN, is_about, port_of, same_port
from dnsproxy.explain.why.variants import wanted_refusals
from dnsproxy.namemanager.elements import Element, name_in
from dnsproxy.proxy.own_lookups.warmup import address_of
from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.policy import Grants

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.facts import Reply
    from dnsproxy.explain.why.targets import Target
    from dnsproxy.linux.hosts_file import HostsTable
    from dnsproxy.namemanager.plan import Place
    from dnsproxy.proxy.records.seen_entries import SeenConnection
    from dnsproxy.proxy.upstream.servers import Server
    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Verdict, View

NAMES: Final = 100  # of one address that are looked at


@dataclass(frozen=True, slots=True, kw_only=True)
class Inquiry:
    """The question why one endpoint can or cannot reach one target.

    Names are in wire form and addresses are packed. Either is b"" if there is none.
    """

    # Who asks
    place: Place  # the endpoint with its cache and its sets
    asked_server: bytes  # the DNS server that it asks instead of the proxy
    answering_server: bytes  # the server that gets those queries, or b"" for the configured upstream servers
    view: View  # the policy for these queries, whereas `place.view` is for queries to the proxy
    hosts_file: HostsTable  # what it finds in /etc/hosts

    # What it wants
    target: Target  # as `diagnose` got it, unless /etc/hosts or a CNAME has led `read_inquiry` to another
    name: bytes  # that of the target, or the name that best explains its address
    grants: Grants  # the ports and sets that the policy gives to `name`
    cname_target: bytes  # the name that the user gave, if that resolves only as the CNAME target of `name`
    hosts_addresses: tuple[bytes, ...]  # those that /etc/hosts has for the target's name
    earlier_addresses: tuple[bytes, ...]  # those that the endpoint had for `name` before our own query

    # `look_up` completes these.
    addresses: tuple[bytes, ...]  # all addresses of the target
    address: bytes  # the one that is judged
    port: Port | None
    sources: Sequence[bytes] = (b"",)  # the endpoint's own addresses, or only b"" if none is known
    reply: Reply | None = None  # the answer that the endpoint gets now, if we have asked
    attempt: SeenConnection | None = None  # its last refused connection to the target
    is_silent: bool = False  # Nothing at all has come from the endpoint.

    @property
    def endpoint(self) -> Endpoint:
        """The endpoint that wants to reach the target."""
        return self.place.view.endpoint

    @property
    def likely_port(self) -> Port | None:
        """The port of the question, or else one that a rule opens for the name."""
        opened = (port for grant in self.grants.grants for port in grant.ports or ())
        return self.port or min(opened, default=None)


def read_inquiry(state: Daemon, place: Place, target: Target) -> Inquiry:
    """Settle which name a question is about. This sends nothing, and reads nothing from the kernel."""
    endpoint = place.view.endpoint
    asked_server, destination = usual_destination(state, endpoint)

    # A container sends no query for a name in its /etc/hosts, so the question is about the address.
    if address := endpoint.fixed_names.get(target.name):
        target = target._replace(name=b"", address=address)
    hosts = state.parts.hosts_of(place.key)
    # A name in the hosts file of this host needs a rule for its address, unless the daemon opens it.
    needs_address_rule = target.name in hosts.addresses and target.name not in hosts.within_limit
    if needs_address_rule:
        target = target._replace(name=b"", address=hosts.addresses[target.name][0])
    hosts_addresses = hosts.addresses.get(target.name, ())

    # A CNAME target that resolves because of an allowed name is judged as that name.
    cname_target = b""
    if owner := _followed_from(state, endpoint, destination.view, target):
        cname_target, target = target.name, target._replace(name=owner)

    # A question about an address is judged with a name that has led to it.
    name = target.name
    if not (name or needs_address_rule):
        name = _name_of_address(state, place, hosts, target)
    # Our own query will add addresses, so remember the ones that the client has got itself.
    earlier_addresses = addresses_of(place, name) if name else ()
    return Inquiry(
        place=place,
        asked_server=asked_server,
        answering_server=destination.server,
        view=destination.view,
        hosts_file=hosts,
        target=target,
        name=name,
        grants=place.view.grants(name) if name else Grants(),
        cname_target=cname_target,
        hosts_addresses=hosts_addresses,
        earlier_addresses=earlier_addresses,
        addresses=(target.address,) if target.address else hosts_addresses or earlier_addresses,
        address=target.address,
        port=target.port,
    )


async def look_up(state: Daemon, inquiry: Inquiry, *, ask: bool) -> Inquiry:
    """Return the inquiry with the address and the port that it left open. With `ask`, DNS is asked too."""
    table, endpoint = state.endpoints(), inquiry.endpoint
    clients = [client.source for client in islice(state.exchange.clients.of(endpoint), SHOWN)]
    sources = clients or [*table.neighbours_of(endpoint)] or [address_of(endpoint, table) or b""]
    is_silent = endpoint.key not in state.exchange.clients.heard and _has_left_no_trace(state, inquiry.place)
    if inquiry.hosts_addresses:  # The client sends no query for this name.
        ask = is_silent = False

    reply, found = None, inquiry.addresses
    # In audit mode, `learn` would take a question outside of the policy for the client's own.
    if ask and inquiry.target.name and sources[0] and inquiry.view.verdict(inquiry.name).allowed:
        reply = await ask_as(state, endpoint, sources[0], inquiry.name)
        found = reply.addresses

    # A refused connection shows which address and port the client really wants.
    address, port = inquiry.address, inquiry.port
    attempt = _last_attempt(state, endpoint, inquiry.target, found)
    if attempt:
        address, port = address or attempt.address, port or port_of(state, attempt)
    elif found:
        permitted = (each for each in found if state.plan.permits(inquiry.grants, each))
        address = next(permitted, found[0])
    if address:
        port = judge.in_family(port, version_of(address))
    return replace(
        inquiry,
        addresses=found,
        address=address,
        port=port,
        sources=sources,
        reply=reply,
        attempt=attempt,
        is_silent=is_silent,
    )


def _followed_from(state: Daemon, endpoint: Endpoint, view: View, target: Target) -> bytes:
    """Return the allowed name whose CNAME lets the target resolve. A refused target has none."""
    if not target.name:
        return b""
    links = state.exchange.links
    owner = links.wanted_name(view, target.name, state.clock())
    if owner == target.name or not links.may_follow(view.verdict(owner)):
        return b""
    was_refused = any(is_about(refusal, target) for refusal in wanted_refusals(state, endpoint.key))
    return b"" if was_refused else owner


def _name_of_address(state: Daemon, place: Place, hosts: HostsTable, target: Target) -> bytes:
    """Return the name that best explains the address of a target, or b"" if no name has led to it.

    The best name opens the address on the port in question. Next come the names that the client looked up
    before its refused attempt, a name that opens another port, an allowed name, and any other.
    """
    address, grants = target.address, place.view.grants
    known = _names_that_led_to(state, place, hosts, address)
    opening = [name for name in known if grants(name).grants and state.plan.permits(grants(name), address)]
    tried = _last_attempt(state, place.view.endpoint, target)
    port = target.port or (port_of(state, tried) if tried else None)
    on_that_port = (name for name in opening if any(grant.opens(port) for grant in grants(name).grants))
    allowed = (name for name in known if place.view.verdict(name).allowed)
    by_preference = chain(on_that_port, tried.names if tried else (), opening, allowed, known)
    return next(by_preference, b"")


def _names_that_led_to(state: Daemon, place: Place, hosts: HostsTable, address: bytes) -> list[bytes]:
    """Return the names by which an endpoint has got an address, now or earlier."""
    # An address can have very many names. The comments of its elements tell which have opened it.
    openers = (name_in(each.name) for each in elements_with(state, place, Grants(), address))
    known = [name for name in openers if name and place.holds(name, address)]
    known += place.names(address)[:NAMES]
    if departed := place.zombies.departed.get(address):
        known += departed.names
    # The address may have been in an answer, although no rule permitted it.
    if unlearned := state.plan.unlearned.get((place.key, address)):
        _, unlearned_name = unlearned
        known.append(unlearned_name)
    return known + hosts.opening_names(address, NAMES)


def _last_attempt(
    state: Daemon, endpoint: Endpoint, target: Target, found: Container[bytes] = ()
) -> SeenConnection | None:
    """Return the last refused connection to the target, or to one of the addresses `found` for it."""
    since = state.clock() - RECENT
    for refused in state.seen.connections(endpoint.key):
        about = is_about(refused, target) or (refused.address in found and same_port(refused, target.port))
        # Other sites on the same address may have been refused, and say nothing about this one.
        about = about and refused.server_name in (None, b"", target.name)
        if about and not refused.audited and refused.last >= since:
            return refused
    return None


def _has_left_no_trace(state: Daemon, place: Place) -> bool:
    """Tell whether an endpoint has left no trace but those of our own questions."""
    key, seen = place.key, state.seen
    probed = state.probed.get(key, set())
    learned = any(name not in probed for name in place.cache.walk())
    # Once we have asked for a name, an expired address may be from our own question.
    gone = next(iter(place.zombies), None) or place.zombies.departed
    return not (learned or (gone and not probed) or seen.names(key) or seen.connections(key))


# -- What several of the later steps ask about an inquiry ---------------------------------------------------


def verdict_for(state: Daemon, inquiry: Inquiry) -> Verdict | None:
    """Return the verdict for the name, if there is one, with what is known of its CNAME."""
    return state.exchange.denied_targets.verdict(inquiry.view, inquiry.name) if inquiry.name else None


def upstreams_for(state: Daemon, inquiry: Inquiry) -> Sequence[Server]:
    """Return the configured servers for the name, or all of them if an address has no name."""
    if inquiry.name:
        return state.exchange.flights.upstreams_for(inquiry.name)
    return list(state.servers())


def is_service(state: Daemon, endpoint: Endpoint, name: str) -> bool:
    """Tell whether a name is that of a Service in the endpoint's cluster."""
    return endpoint.source == "kubernetes" and name.endswith(f".svc.{state.cluster_domain()}")


def addresses_of(place: Place, name: bytes) -> tuple[bytes, ...]:
    """Return the addresses that a name has for an endpoint, the leased ones first."""
    return (*place.cache.addresses(name), *place.zombies.addresses(name))


def elements_with(state: Daemon, place: Place, grants: Grants, address: bytes) -> Iterator[Element]:
    """Yield the elements with an address in the sets of an endpoint, and in those that `grants` name."""
    version = 4 if len(address) == 4 else 6
    own_sets = [spec for spec in place.sets.values() if spec.version == version]
    granted_sets = [spec for spec, _ in place.slots(grants, version)]
    for spec in dict.fromkeys(own_sets + granted_sets):
        applied = state.plan.kernel.applied.get(spec, {})
        keys = sorted(key for key in applied if key.startswith(address))
        yield from (Element(spec, key, applied[key]) for key in keys)
