"""Reads the targets and the clients that users type, as in `dnsproxy why api.example.com:443 -e ci`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules import containers, icmp
from dnsproxy.rules.clients import as_text
from dnsproxy.rules.entries import SCHEMES, to_ascii
from dnsproxy.rules.ports import PROTOCOLS, Check
from dnsproxy.sources.clients.singling import is_one_machine, macs_of_document
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable


_match_host_port_protocol = re.compile(r"(\[.+\]|[^/:]+|[0-9a-fA-F:.]+)(?::(\d{1,5})(?:/(\w+))?)?").fullmatch
_match_protocol_number = re.compile(r"(.+):protocol-(\d{1,3})").fullmatch

_MAC_SIZE: Final = 6
is_mac = re.compile(r"[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}").fullmatch


class Target(NamedTuple):
    """A wire name or a packed address, and a port if one was given, with its check as in 443/TLS."""

    name: bytes = b""
    address: bytes = b""
    port: Port | None = None
    check: Check | None = None


def read_target(text: str) -> Target:
    """Read `api.example.com`, `192.0.2.1:443`, `[2001:db8::1]:53/UDP`, `192.0.2.1:ping` or a URL.

    Other protocols without ports have their number: `192.0.2.1:protocol-47`.
    With a final dot it is a name, even if a client asked for one that looks like an address or a URL.
    ValueError for all else.
    """
    if text.endswith("."):
        return Target(name=names.from_escaped(text) if "\\" in text else names.from_text(to_ascii(text)))
    if text.endswith(":ping"):
        target = read_target(text.removesuffix(":ping"))
        return target._replace(port=icmp.PINGS[len(target.address) == 16])  # ICMPv6 for an IPv6 address
    if portless := _match_protocol_number(text):
        return read_target(portless[1])._replace(port=(int(portless[2]), 0))
    scheme, _, place = text.rpartition("://")
    parts = _match_host_port_protocol(place.partition("/")[0] if scheme else place)
    host, number, protocol = parts.groups() if parts else ("", None, None)
    check = Check.__members__.get((protocol or "").upper())
    protocol = "TCP" if check or not protocol else protocol.upper()
    # An unknown protocol becomes 0, which is an error. A missing port number becomes 0, which means no port.
    port = PROTOCOLS.get(protocol, 0), int(number or SCHEMES.get(scheme.lower(), 0))
    if not (parts and port[0] and port[1] <= 65_535):
        raise ValueError(
            f"{text!r} is neither an endpoint nor a target such as api.example.com:443 or 192.0.2.1"
        )
    try:
        return Target(
            address=addresses.from_text(host.strip("[]")), port=port if port[1] else None, check=check
        )
    except ValueError:
        if ":" in host or host.rpartition(".")[2].isdigit():
            raise ValueError(f"{text!r} is not an IP address, such as 192.0.2.1 or 2001:db8::1") from None
        return Target(name=names.from_text(to_ascii(host)), port=port if port[1] else None, check=check)


def read_client(table: EndpointTable, text: str) -> Endpoint | str | None:
    """Return the endpoint that a text names, or whose IP or MAC address it is.

    An address without an endpoint is returned as it is; None: the text is neither.
    """
    if (named := table.named(text)) is not None:
        return named
    if text.count(":") == 5:  # It may be a MAC address.
        for endpoint in table.endpoints:
            if text.lower() in map(as_text, endpoint.macs):
                return endpoint
    try:
        return table.find(addresses.from_text(text)) or text
    except ValueError:
        return None


def read_machine(table: EndpointTable, text: str) -> bytes | None:
    """Return the packed IP or MAC address by which a text names one machine, or None for any other text."""
    if table.named(text) is not None:
        return None
    if is_mac(text):
        return bytes.fromhex(text.replace(":", ""))
    try:
        return addresses.from_text(text)
    except ValueError:
        return None


def machine_text(address: bytes) -> str:
    """Return a result of `read_machine` as text."""
    return address.hex(":") if len(address) == _MAC_SIZE else addresses.to_text(address)


def name_in_commands(endpoint: Endpoint, machine: bytes | None) -> str:
    """Return whom an advised command names: the `machine` that the user has asked about, if there is one."""
    if machine is None or macs_of_document(endpoint):  # A command for one of these `macs` would fail.
        return endpoint.key
    # The name of an endpoint may also be that of a file with further machines.
    return machine_text(machine) if endpoint.short_file or not is_one_machine(endpoint) else endpoint.key


def namesakes(table: EndpointTable, text: str) -> list[str]:
    """Return the keys of the endpoints with this name, in all namespaces."""
    return [each.key for each in table.endpoints if each.name == text]


def containers_of(table: EndpointTable, text: str) -> list[Endpoint]:
    """Return the containers of the Compose services that a text names."""
    return [endpoint for endpoint in table.endpoints if containers.is_service(endpoint.labels, text)]


def replicas_of(table: EndpointTable, text: str) -> list[Endpoint]:
    """Return the containers of one Compose service. ValueError if several projects have such a service."""
    found = containers_of(table, text)
    services = sorted(set(map(containers.workload_key, found)))
    if len(services) > 1:
        raise ValueError(f"ambiguous name {text!r}: choose one of {', '.join(services)}")
    return found


def where_to_look(table: EndpointTable, text: str) -> str:
    """Return a hint for a text that names no endpoint. It may name a Compose service."""
    keys = [endpoint.key for endpoint in containers_of(table, text)]
    if keys:
        return f"for the Compose service, name one of its containers: {', '.join(keys)}"
    return "see `dnsproxy endpoints list`"


def no_such_endpoint(table: EndpointTable, text: str) -> str:
    """Return the error for a text that names no endpoint, or more than one."""
    if keys := namesakes(table, text):
        return f"ambiguous endpoint {text!r}: choose one of {', '.join(keys)}"
    if is_mac(text):
        return f"no client is known to have the MAC address {text}: give its IP address, or its endpoint"
    message = f"unknown endpoint {text!r}: {where_to_look(table, text)}"
    if text.startswith(f"{containers.SOURCE}/"):
        message += (
            ". A container that has stopped is known only if it has a dnsproxy label, until it is removed"
        )
    return message
