"""Which endpoints a grant reaches, beside or instead of the one whose key it has.

    for a machine     the endpoint that has this machine alone (sources/clients/singling.py)
    for an endpoint   that one, and the machines that are singled out from it
    for a file        all restricted machines that get the short file, in whatever endpoint

A timed audit and a grant of `*` free their clients, so they are never for a file. They do reach a machine
that is singled out, unless that has an enforced policy of its own, which counts like a file of its own.

For example, runners.yaml lists 10.1.0.5 and 10.1.0.6, and gpu.yaml lists the latter too, which is therefore
in the endpoint `gpu`. A name that is granted to `runners` holds for both. An audit holds only for the first.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.clients import as_text, from_text
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.sources.clients.singling import has_proved_to_be_two, is_one_machine, mac_of
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement

_IPV4_SIZE: Final = 4


class Grantees(NamedTuple):
    """The clients that have got a grant, as texts, and their holder (sources/clients/arrangement.py)."""

    holder: str  # the key of an Endpoint document, or `file:NAME`
    clients: frozenset[str]
    is_part: bool  # whether the holder had further clients, in other endpoints

    @classmethod
    def of(cls, endpoint: Endpoint, endpoints: Iterable[Endpoint]) -> Grantees:
        """Return the present clients of one of some endpoints."""
        is_part = any(each.holder == endpoint.holder and each.key != endpoint.key for each in endpoints)
        return cls(endpoint.holder, frozenset(_clients_of(endpoint)), is_part)

    def are_in(self, endpoint: Endpoint) -> bool:
        """Tell whether an endpoint has one of the clients."""
        return not self.clients.isdisjoint(_clients_of(endpoint))


def _clients_of(endpoint: Endpoint) -> Iterator[str]:
    return map(as_text, (*endpoint.written_clients, *endpoint.singled_out))


class Reach(NamedTuple):
    """Whom a grant is for. Clients are texts. Without a `machine` or a `file`, it is for its endpoint."""

    machine: str = ""
    file: str = ""  # the name of a short file
    listed: tuple[str, ...] = ()  # the clients of that file at the time; the grant ends with the last of them
    fills_sets: bool = False  # It is an audit under the user's own rules, which admit only by their sets.
    mac: str = ""  # the MAC address that the IP address in `machine` had at the time, if that was known
    is_inferred: bool = False  # The user has not named that address, so the grant ends if `mac` loses it.
    # The key of an endpoint can go to others, so a grant for an endpoint remembers one of these.
    container: str = ""  # its ID
    grantees: Grantees | None = None

    @property
    def is_only_a_key(self) -> bool:
        """Whether nothing but the key of its endpoint tells who has the grant."""
        return not (self.machine or self.file or self.container or self.grantees)

    def as_listed(self, listed_macs: Container[bytes], neighbours: Mapping[bytes, bytes]) -> Reach:
        """Return the reach under the client by which the files know its machine now: its MAC or IP address.

        `neighbours` has the MAC address of each packed address.
        """
        if not self.machine:
            return self
        machine = from_text(self.machine)
        mac = from_text(self.mac) if self.mac else machine
        if not isinstance(mac, bytes) or (mac in listed_macs) == (mac == machine):
            return self
        in_ipv4 = _ipv4_addresses(mac, neighbours)
        if len(in_ipv4) > 1:  # The MAC address may be that of a repeater, with other machines behind it.
            return self
        if mac in listed_macs:
            return self._replace(machine=as_text(mac), mac="", is_inferred=False)
        if not in_ipv4:
            return self
        return self._replace(machine=addresses.to_text(in_ipv4[0]), mac=as_text(mac), is_inferred=True)

    def at_present_address(self, neighbours: Mapping[bytes, bytes]) -> Reach:
        """Return the reach with the IPv4 address that its machine has now, if the user has not named one."""
        if not self.is_inferred or ":" in self.machine:  # One that is known by IPv6 stays so.
            return self
        in_ipv4 = _ipv4_addresses(bytes.fromhex(self.mac.replace(":", "")), neighbours)
        return self._replace(machine=addresses.to_text(in_ipv4[0])) if len(in_ipv4) == 1 else self

    @classmethod
    def of_file(cls, file: Statement) -> Reach:
        """Return the reach of a grant for a short file."""
        assert file.clients is not None
        return cls(file=file.name, listed=tuple(map(as_text, file.clients.machines)))


def _ipv4_addresses(mac: bytes, neighbours: Mapping[bytes, bytes]) -> list[bytes]:
    return [address for address, other in neighbours.items() if other == mac and len(address) == _IPV4_SIZE]


def frees(name: str) -> bool:
    """Tell whether the name of a grant is that of an audit, or stands for every name."""
    return name != "." and not name.strip("*.")


def short_files(stated: Iterable[Statement]) -> dict[str, Statement]:
    """Return the policies in short form that list machines, by their names."""
    return {each.name: each for each in stated if each.clients and each.clients.machines}


def reached_by_file(policy: Policy, endpoints: Iterable[Endpoint], file: Statement) -> list[Endpoint]:
    """Return the endpoints of a short file, and the other restricted ones that get it, but not the host."""
    return [
        each
        for each in endpoints
        if policy.gives_whole(file, each)
        and (each.short_file == file.name or (policy.selection(each).is_enforced and not each.is_host))
    ]


class Receivers:
    """Finds the endpoints for each `Reach` in some rules. `stated` are the policies as they are written.

    `neighbours` has the MAC address of each packed address. Its owner changes it.
    """

    def __init__(
        self,
        endpoints: EndpointTable,
        policy: Policy,
        stated: Sequence[Statement],
        neighbours: Mapping[bytes, bytes],
    ) -> None:
        self._endpoints, self._policy, self._neighbours = endpoints, policy, neighbours
        self._stated = stated
        self._by_origin: dict[str, list[Endpoint]] = {}
        for endpoint in endpoints.endpoints:
            if endpoint.origin:
                self._by_origin.setdefault(endpoint.origin, []).append(endpoint)

    @cached_property
    def _files(self) -> dict[str, Statement]:
        return short_files(self._stated)

    def keys(self, key: str, name: str, reach: Reach) -> list[str]:
        """Return the keys of the endpoints that get the grant of a name, which has a key."""
        if file := self._files.get(reach.file):
            return [each.key for each in reached_by_file(self._policy, self._endpoints.endpoints, file)]
        machines = self._by_origin.get(key, [])
        if frees(name):
            machines = [each for each in machines if not self._has_own_restriction(each)]
        return [key, *(each.key for each in machines)]

    def _has_own_restriction(self, machine: Endpoint) -> bool:
        """Tell whether an enforced policy restricts a machine that is singled out, and not its origin."""
        own, of_origin = map(self._policy.selection, (machine, self._endpoints.claims[machine.origin]))
        return any(statement.enforces for statement in own.beyond(of_origin))

    def sets_of_file(self, key: str, reach: Reach) -> tuple[str, ...]:
        """Return the user's sets that a grant for a file fills for an endpoint."""
        file = self._files.get(reach.file)
        return default_sets(self._policy, self._endpoints.claims[key], file).names if file else ()

    def present_key(self, key: str, reach: Reach) -> str | None:
        """Return the key that a grant for a machine or a file has now, or None if its clients are gone."""
        if reach.machine:
            return self.key_of_machine(reach)
        file = self._files.get(reach.file)
        return key if file and not set(reach.listed).isdisjoint(Reach.of_file(file).listed) else None

    def key_of_machine(self, reach: Reach) -> str | None:
        """Return the key of the endpoint that has the machine of a grant and no other, if there is one."""
        machine = from_text(reach.machine)
        mac = mac_of(machine, self._neighbours)
        if reach.is_inferred and mac.hex(":") not in ("", reach.mac):
            return None
        owner = self._endpoints.claims.get(machine)
        # A container may have got the address, or the machine may have no endpoint any more.
        if owner is None or owner.managed or owner.is_host:
            return None
        # An endpoint that lists the MAC address gets the packets, so the grant would have no effect.
        by_mac = self._endpoints.claims.get(mac, owner)
        if by_mac is not owner and mac in by_mac.written_macs:
            return None
        is_alone = is_one_machine(owner) and not has_proved_to_be_two(owner, self._neighbours)
        return owner.key if is_alone else None
