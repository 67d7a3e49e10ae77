"""The key `clients` of a policy in short form, and the values of the label `reserved:client`."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar, cast

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Iterator, Sequence

    from dnsproxy.wire.addresses import Network

Client: TypeAlias = "Network | bytes"  # a network, or a packed MAC address

_C = TypeVar("_C", bound=Client)

FILE_PREFIX: Final = "file:"
_MACHINE_PREFIX: Final = "machine:"
_ADDITION_PREFIX: Final = "adds-to:"
_is_mac: Final = re.compile(r"[0-9a-fA-F]{2}(?::[0-9a-fA-F]{2}){5}").fullmatch


@dataclass(frozen=True)
class Clients:
    """The value of `clients`. `machines` has all of them but this host."""

    has_host: bool
    machines: tuple[Client, ...]

    def __hash__(self) -> int:
        return hash(self._as_set)  # A set remembers its hash, and each selected endpoint asks for it.

    def have_any(self, clients: Iterable[Client]) -> bool:
        """Tell whether one of some clients is among these."""
        return not self._as_set.isdisjoint(clients)

    def include_any(self, clients: Iterable[Client]) -> bool:
        """Tell whether one of some clients is among these, or inside one of their networks."""
        return self.have_any(enclosing(clients, self._lengths))

    @cached_property
    def _as_set(self) -> frozenset[Client]:
        return frozenset(self.machines)

    @cached_property
    def _lengths(self) -> list[int]:
        return prefix_lengths(self.machines)


def prefix_lengths(clients: Iterable[Client]) -> list[int]:
    """Return the prefix lengths of the networks among some clients, the longest first."""
    return sorted({client.prefixlen for client in clients if not isinstance(client, bytes)}, reverse=True)


def enclosing(clients: Iterable[Client], lengths: Sequence[int]) -> Iterator[Client]:
    """Yield each client, and then the wider networks around it that have one of some `prefix_lengths`."""
    for client in clients:
        yield client
        if not isinstance(client, bytes):
            yield from (client.supernet(new_prefix=length) for length in lengths if length < client.prefixlen)


def narrowest(client: _C, known: Container[object], lengths: Sequence[int]) -> _C | None:
    """Return a client itself if it is `known`, or else the narrowest known network around it."""
    return cast("_C | None", next((each for each in enclosing([client], lengths) if each in known), None))


def from_text(text: str) -> Client:
    """Return the client for a MAC address or a single IP address. ValueError for any other text."""
    return bytes.fromhex(text.replace(":", "")) if _is_mac(text) else ip_network(ip_address(text).packed)


def named_machines(selectors: Iterable[Iterable[str]]) -> frozenset[Client]:
    """Return the machines whose `machine_value` some selectors have."""
    machines = set()
    for value in (value for selector in selectors for value in selector if value.startswith(_MACHINE_PREFIX)):
        with suppress(ValueError):  # Such a policy selects nobody, which `check` reports.
            machines.add(from_text(value.removeprefix(_MACHINE_PREFIX)))
    return frozenset(machines)


def are_additions(values: Collection[str]) -> bool:
    """Tell whether there are values of `reserved:client`, and each is an `addition_value`."""
    return bool(values) and all(value.startswith(_ADDITION_PREFIX) for value in values)


# Saved policies have the results of the next five functions in their selectors, so the spelling is fixed.


def as_text(client: Client) -> str:
    """Return a client as it is written in `clients`."""
    if isinstance(client, bytes):
        return client.hex(":")
    return str(client.network_address if client.num_addresses == 1 else client)


def file_value(name: str) -> str:
    """Return the value of `reserved:client` for all machines that get the short file with this name."""
    return FILE_PREFIX + name


def addition_value(name: str) -> str:
    """Return the value for the same machines as `file_value`, by which a policy only adds names to them."""
    return _ADDITION_PREFIX + name


def only_value(client: Client) -> str:
    """Return the value of `reserved:client` for one client, without the others of its file."""
    return f"only:{as_text(client)}"


def machine_value(machine: Client) -> str:
    """Return the value of `reserved:client` for one machine, which need not be listed itself."""
    return _MACHINE_PREFIX + as_text(machine)
