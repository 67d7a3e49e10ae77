"""Whom a command means by what the user has typed, and the words that tell who gets its result.

    an address or a MAC address   that machine alone, singled out if need be (sources/clients/singling.py)
    the name of a short file      all restricted machines that get the file (sources/reach.py)
    any other name                that endpoint

For example, lan.yaml lists 10.1.0.0/24, and the neighbour table has 10.1.0.5 and fd00::5 at one MAC address.
All three mean the machine 10.1.0.5, since a machine has one IPv4 address, but changing IPv6 addresses.
"""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DnsproxyError
from dnsproxy.rules.clients import addition_value, as_text, file_value
from dnsproxy.rules.endpoints import CLIENT_LABEL, Endpoint, Surroundings
from dnsproxy.sources.clients.singling import (
    can_single_out,
    endpoint_for,
    has_proved_to_be_two,
    is_one_machine,
    mac_of,
    macs_of_document,
)
from dnsproxy.sources.reach import Reach, short_files
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement

_SHOWN: Final = 5  # endpoints in a note, and clients of each


class Recipient(NamedTuple):
    """An endpoint in force, or one `machine` of it that is still to be singled out, or a `file` of it."""

    endpoint: Endpoint
    machine: Client | None = None
    file: Statement | None = None
    by_address: Reach = Reach()  # The user has meant one machine, whoever else joins its endpoint later.

    def for_grant(self) -> tuple[str, Reach]:
        """Return the key and the reach of a grant for this recipient."""
        if self.file is None:
            return self.as_endpoint().key, self.by_address
        is_own = self.endpoint.short_file == self.file.name
        return (self.endpoint if is_own else self.as_endpoint()).key, Reach.of_file(self.file)

    def as_endpoint(self) -> Endpoint:
        """Return an endpoint whose saved policy would be for exactly this recipient."""
        if self.machine is not None:
            return endpoint_for(self.machine, self.endpoint)
        if self.file is None:
            return self.endpoint
        assert self.file.clients is not None
        name = self.file.name
        around = {file_value(name)}
        if not self.file.default_deny:  # Some of its machines may be free, and have to stay so.
            values = [addition_value(name)]
            around.add(addition_value(name))
        elif file_value(name) in self.endpoint.selector_values:
            return self.endpoint
        else:
            values = [*dict.fromkeys(map(as_text, self.file.clients.machines)), file_value(name)]
        whole = Endpoint("default", name, {CLIENT_LABEL: ",".join(values)}, (), short_file=name)
        return replace(whole, surroundings=Surroundings(frozenset(around), ()))


def by_address(
    table: EndpointTable, client: Client, neighbours: Mapping[bytes, bytes], shared: Container[bytes]
) -> Recipient | None:
    """Return the machine with an IP or MAC address, if it has an endpoint. DnsproxyError if it cannot part.

    `neighbours` has the MAC address of each packed address. The `shared` ones stand for several machines.
    """
    found = _find_machine(table, client, neighbours, shared)
    if found is None or (machine := found.machine or _only_machine(found.endpoint)) is None:
        return found
    # Only a MAC address ties what the user has typed to an address that we have found for it.
    mac = b"" if isinstance(machine, bytes) else mac_of(machine, neighbours)
    reach = Reach(machine=as_text(machine), mac=mac.hex(":"), is_inferred=bool(mac) and machine != client)
    return found._replace(by_address=reach)


def _only_machine(endpoint: Endpoint) -> Client | None:
    """Return the client by which an endpoint's one machine is known, unless it runs on this host."""
    if endpoint.is_host or endpoint.is_local or endpoint.managed:
        return None
    return min(endpoint.written_clients, key=lambda each: 0 if isinstance(each, bytes) else each.version)


def _find_machine(
    table: EndpointTable, client: Client, neighbours: Mapping[bytes, bytes], shared: Container[bytes]
) -> Recipient | None:
    if isinstance(client, bytes):
        typed, mac, owner = b"", client, table.claims.get(client)
        if owner is None or mac not in owner.written_macs:
            address = _address_of(table, mac, neighbours)
            return _find_machine(table, ip_network(address), neighbours, shared) if address else None
    else:
        typed = client.network_address.packed
        mac, owner = neighbours.get(typed, b""), table.find(typed)
    if owner is None:
        return None
    if is_one_machine(owner):
        if has_proved_to_be_two(owner, neighbours):
            raise cannot_part(
                client, owner, "its two addresses count as one machine, but have different MAC addresses"
            )
        return Recipient(owner)
    if macs_of_document(owner):
        raise cannot_part(client, owner, "its Endpoint has `macs`, which count as one machine")
    if mac in owner.written_macs:
        return Recipient(owner, mac)
    if mac in shared:
        raise cannot_part(client, owner, f"other machines send with its MAC address {mac.hex(':')} too")
    siblings = sorted((each for each, other in neighbours.items() if other == mac), key=_ipv4_first)
    in_ipv4 = [each for each in siblings if len(each) == 4]
    # Its only IPv4 address comes first. Of several, only the user knows which one is meant.
    candidates = [*(in_ipv4 if len(in_ipv4) == 1 else ()), typed, *siblings[len(in_ipv4) :]]
    for candidate in candidates:
        found, machine = table.find(candidate), ip_network(candidate)
        if found and found.origin == owner.key:
            return Recipient(found)
        # An endpoint may have an address only through the other IP version, which is then the one to take.
        if found is owner and can_single_out(machine, owner):
            return Recipient(owner, machine)
    raise cannot_part(client, owner, "its IPv4 address is not known")


def _address_of(table: EndpointTable, mac: bytes, neighbours: Mapping[bytes, bytes]) -> bytes | None:
    """Return the address of a MAC address that no file lists. DnsproxyError if it has several in IPv4."""
    own = sorted((address for address, other in neighbours.items() if other == mac), key=_ipv4_first)
    if len(in_ipv4 := [address for address in own if len(address) == 4]) > 1:
        listed = ", ".join(map(addresses.to_text, in_ipv4[:_SHOWN]))
        raise DnsproxyError(f"{mac.hex(':')} may stand for several machines: choose one of {listed}")
    return next(filter(table.find, own), None)


def _ipv4_first(address: bytes) -> tuple[int, bytes]:
    return len(address), address  # Link-local addresses, which begin with fe80, come last.


def cannot_part(client: Client, endpoint: Endpoint, reason: str) -> DnsproxyError:
    """Return the error for a machine that has to stay with the others of its endpoint."""
    return DnsproxyError(
        f"{as_text(client)} cannot be told apart from the other clients of {endpoint.key}, since {reason}. "
        f"If you mean all of them, give {endpoint.key} in place of the address"
    )


def by_name(table: EndpointTable, policy: Policy, text: str) -> Recipient | None:
    """Return the short file that a text names, with an endpoint that gets it."""
    files, named = short_files(policy.statements), table.named(text)
    if named is None:  # Other files may hold all its clients.
        file = files.get(text.removeprefix("default/"))
        getting = (each for each in table.endpoints[1:] if file and policy.gives_whole(file, each))
        return next((Recipient(each, file=file) for each in getting), None)
    stands_for_file = named.name == named.short_file or file_value(named.short_file) in named.selector_values
    return Recipient(named, file=files.get(named.short_file)) if stands_for_file else None


def describe(
    policy: Policy, endpoints: Sequence[Endpoint], file: Statement | None, reached: Sequence[Endpoint]
) -> Iterator[str]:
    """Yield for which clients something holds, and which it leaves out of a file or an endpoint.

    Nothing is yielded in the plain case, where one endpoint has them all.
    """
    keys = {each.key for each in reached}
    others = (each for each in endpoints if each.key not in keys)
    left_out = [each for each in others if _lies_in(each, keys) or _is_client_of(policy, file, each)]
    if len(reached) > 1 or left_out:
        yield f"it holds for {_with_clients(reached)}"
    if left_out:
        yield f"it leaves out {_with_clients(left_out)}: to include one, repeat the command with its address"


def _lies_in(endpoint: Endpoint, keys: Container[str]) -> bool:
    """Tell whether an endpoint is singled out from one of some others, or has such an Endpoint around it."""
    return endpoint.origin in keys or any(
        each.key in keys for each in endpoint.present_surroundings.endpoints
    )


def _is_client_of(policy: Policy, file: Statement | None, endpoint: Endpoint) -> bool:
    # A machine that is restricted by its MAC address may have only a copy with the restrictions of the file.
    return file is not None and any(each.place == file.place for each in policy.selecting(endpoint))


def _with_clients(endpoints: Sequence[Endpoint]) -> str:
    texts = []
    for endpoint in endpoints:
        if endpoint.is_host:
            texts.append(endpoint.key)
        elif endpoint.written_clients:
            texts.append(f"{_shortened(map(as_text, endpoint.written_clients))} ({endpoint.key})")
    return _shortened(texts) or "no client"


def _shortened(texts: Iterable[str]) -> str:
    listed = list(texts)
    more = f" and {len(listed) - _SHOWN} more" if len(listed) > _SHOWN else ""
    return ", ".join(listed[:_SHOWN]) + more
