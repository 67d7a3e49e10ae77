"""Gives one machine an endpoint of its own, so that a grant or a saved name can be for it alone.

A *machine* is one client: the MAC address by which a file lists it, or else one IP address. It is *singled
out* for as long as a grant is for it, or a policy selects the value `machine:CLIENT` of `reserved:client`.
The endpoint that would otherwise have it is its *origin*. It gets all that is around its origin, and so the
same policies. other_version.py then finds its addresses of the other IP version.

For example, lan.yaml lists 10.1.0.0/24, and the user runs `dnsproxy audit 10.1.0.5`:

    lan                 10.1.0.0/24    gets lan.yaml
    machine-10-1-0-5    10.1.0.5       gets lan.yaml, the audit, and the policies for `machine:10.1.0.5`

This is the last step of arrangement.py, and changes nothing about the others. So no endpoint gets another
name or another policy, and the origin stays even if all its machines are singled out.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from dnsproxy.rules.clients import as_text, file_value, machine_value, narrowest, prefix_lengths
from dnsproxy.rules.endpoints import CLIENT_LABEL, Choice, Surroundings

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Iterable, Mapping, Sequence

    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.endpoints import Endpoint

_IPV6_LINK: Final = 64  # the prefix length of a link

# Endpoints are compared by identity, so each change of the rules has to yield the same objects.
_endpoints: WeakValueDictionary[Hashable, Endpoint] = WeakValueDictionary()


def is_one_machine(endpoint: Endpoint) -> bool:
    """Tell whether all that an endpoint is given goes to one machine, container, pod or unit."""
    if endpoint.is_host or endpoint.is_local or endpoint.managed or endpoint.machine:
        return True
    if endpoint.is_wide or endpoint.singled_out:
        return False
    if macs := macs_of_document(endpoint):
        return len(macs) == 1
    clients, values = endpoint.written_clients, endpoint.selector_values
    # The endpoint of a whole file also stands for the machines that are on other links now.
    if file_value(endpoint.short_file) in values and len(values) > len(clients) + 1:
        return False
    # One address of each IP version is taken for the same machine.
    versions = [0 if isinstance(client, bytes) else client.version for client in clients]
    return len(clients) == 1 or sorted(versions) == [4, 6]


def has_proved_to_be_two(endpoint: Endpoint, neighbours: Mapping[bytes, bytes]) -> bool:
    """Tell whether the two addresses that count as one machine have different MAC addresses."""
    if endpoint.is_host or endpoint.is_local or endpoint.managed or endpoint.written_macs:
        return False
    return len({mac_of(client, neighbours) for client in endpoint.written_clients} - {b""}) > 1


def macs_of_document(endpoint: Endpoint) -> tuple[bytes, ...]:
    """Return the `macs` of its Endpoint document. The addresses beside them belong to all of these."""
    return () if endpoint.short_file else (endpoint.document or endpoint).written_macs


def mac_of(machine: Client, neighbours: Mapping[bytes, bytes]) -> bytes:
    """Return the MAC address that a machine has now, or b"" if the neighbour table has none."""
    mac = machine if isinstance(machine, bytes) else neighbours.get(machine.network_address.packed, b"")
    return mac if len(mac) == 6 else b""


def can_single_out(machine: Client, origin: Endpoint) -> bool:
    """Tell whether an endpoint lists a machine or a network around it, and certainly has its policies.

    An IPv6 network that is wider than a link may lose that link to the endpoint that has the link's IPv4.
    A machine that was singled out from `::/0` would escape this endpoint.
    """
    written = (*origin.written_clients, *origin.singled_out)
    claim = narrowest(machine, written, prefix_lengths(written))
    return claim is not None and _is_certain(claim)


def _is_certain(claim: Client) -> bool:
    return isinstance(claim, bytes) or claim.version == 4 or claim.prefixlen >= _IPV6_LINK


def single_out(
    endpoints: Sequence[Endpoint], granted: frozenset[Client], named: Mapping[Client, frozenset[str]]
) -> tuple[dict[Endpoint, Endpoint], list[Endpoint]]:
    """Return a replacement for each endpoint that changes, and the endpoints of some machines.

    Grants are for the `granted` ones, and policies select each of the `named` ones by some values.
    """
    if not (machines := granted.union(named)):
        return {}, []
    owners = {client: each for each in reversed(endpoints) for client in (*each.prefixes, *each.macs)}
    lengths = prefix_lengths(owners)
    by_origin: dict[Endpoint, list[Client]] = {}
    for machine in sorted(machines, key=as_text):
        # A client without an endpoint is refused, and must stay so.
        claim = narrowest(machine, owners, lengths)
        if claim is not None and _is_certain(claim):
            by_origin.setdefault(owners[claim], []).append(machine)

    replacements, made = {}, []
    taken = {endpoint.name for endpoint in endpoints}
    for origin, own in by_origin.items():
        if origin.is_host or origin.is_local or origin.managed:
            continue
        if is_one_machine(origin):
            values = frozenset[str]().union(*(named.get(machine, ()) for machine in own))
            if values:
                replacements[origin] = _shared((origin, "whole", values), _selected_as(origin, values))
        elif not macs_of_document(origin):
            made += [endpoint_for(machine, origin, taken, named.get(machine, ())) for machine in own]
            if listed := tuple(machine for machine in own if machine in origin.claims):
                replacements[origin] = _shared((origin, "without", *listed), _without(origin, listed))
    return replacements, made


def endpoint_for(
    machine: Client, origin: Endpoint, taken: Container[str] = (), further_values: Iterable[str] = ()
) -> Endpoint:
    """Return the endpoint of a machine that is singled out. `taken` are the names of the others.

    Policies select it by its own value of `reserved:client`, and by the `further_values`.
    """
    values = frozenset([machine_value(machine), *further_values])
    wanted = "machine-" + as_text(machine).replace(".", "-").replace(":", "-").rstrip("-")
    name, numbers = wanted, count(2)
    while name in taken:
        name = f"{wanted}-{next(numbers)}"
    if known := _endpoints.get((origin, name, machine, values)):  # This spares a copy of the surroundings.
        return known
    alone = replace(
        _selected_as(origin, values),
        name=name,
        labels={**origin.labels, CLIENT_LABEL: machine_value(machine)},
        prefixes=() if isinstance(machine, bytes) else (machine,),
        macs=(machine,) if isinstance(machine, bytes) else (),
        found_macs=(),
        found_networks=(),
        singled_out=(),
        machine=machine,
        origin=origin.key,
    )
    return _shared((origin, name, machine, values), alone)


def _selected_as(endpoint: Endpoint, values: frozenset[str]) -> Endpoint:
    """Return an endpoint that the policies for some values of `reserved:client` select too."""

    def extended(surroundings: Surroundings) -> Surroundings:
        return surroundings._replace(machine_values=surroundings.machine_values | values)

    document, choice = _document_of(endpoint), endpoint.choice
    if choice is not None:
        choice = Choice(extended(choice.by_mac), extended(choice.present), choice.was_seen)
    around = endpoint.surroundings or Surroundings(frozenset(), (document or endpoint,))
    return replace(endpoint, document=document, surroundings=extended(around), choice=choice)


def _without(origin: Endpoint, listed: tuple[Client, ...]) -> Endpoint:
    leaving = set(listed)
    return replace(
        origin,
        prefixes=tuple(prefix for prefix in origin.prefixes if prefix not in leaving),
        macs=tuple(mac for mac in origin.macs if mac not in leaving),
        document=_document_of(origin),
        singled_out=listed,
    )


def _document_of(endpoint: Endpoint) -> Endpoint | None:
    return None if endpoint.short_file else endpoint.document or endpoint


def _shared(content: Hashable, endpoint: Endpoint) -> Endpoint:
    return _endpoints.setdefault(content, endpoint)
