"""The names of devices, from DHCP leases or reverse DNS. They are shown, and never decide anything.

All work happens when somebody lists the clients, apart from the path of their queries.

A reverse lookup reveals an address. Even a server with a private address may forward it to the internet, so
the default upstream servers are never asked. Only a private server that the operator has named for the
reverse zone in `upstream.routes` is.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Final

import dnslib

from dnsproxy.errors import DocumentError
from dnsproxy.observe import leases
from dnsproxy.util import files
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from dnsproxy.observe.leases import Lease
    from dnsproxy.wire.addresses import ServerAddress

USUAL_FILES: Final = tuple(map(Path, (
    "/var/lib/misc/dnsmasq.leases", "/var/lib/dnsmasq/dnsmasq.leases", "/etc/pihole/dhcp.leases",
    "/var/lib/dhcp/dhcpd.leases", "/var/lib/dhcpd/dhcpd.leases",
    "/var/lib/kea/kea-leases4.csv", "/var/lib/kea/kea-leases6.csv",
)))  # fmt: skip
LOOKUPS: Final = 64  # for one listing; the other addresses follow with the next ones
PATIENCE: Final = 1.0  # seconds that a listing waits for them
FOUND_SECONDS: Final = 600.0
MISSING_SECONDS: Final = 60.0
SILENT_SECONDS: Final = 10.0
REMEMBERED: Final = 4_096  # results of lookups


def _text_of(file: Path) -> str:
    try:
        return files.read_foreign(file)
    except DocumentError:  # most of the usual files do not exist
        return ""


class DeviceNames:
    """`lease_files` None means the usual places. `mark` lets the lookups pass the proxy's own firewall."""

    def __init__(self, lease_files: Sequence[Path] | None = (), mark: int = 0) -> None:
        self._files = USUAL_FILES if lease_files is None else lease_files
        self._mark = mark
        self._signature: files.Signature | None = None
        self._leases: list[tuple[bytes, Lease]] = []
        self._looked_up: dict[bytes, tuple[str, float]] = {}  # each name with the time of its next lookup
        self._one = asyncio.Lock()

    async def of(
        self, macs: Mapping[bytes, str], routes: Mapping[str, Sequence[ServerAddress]], wall: float
    ) -> dict[bytes, str]:
        """Return the names of the addresses in `macs`, which has their MAC addresses or ""."""
        async with self._one:
            found = await asyncio.to_thread(self._from_leases, macs, wall)
            await self._look_up([address for address in macs if address not in found], routes)
        looked_up = {address: name for address, (name, _) in self._looked_up.items() if name}
        return looked_up | found

    def _from_leases(self, macs: Mapping[bytes, str], wall: float) -> dict[bytes, str]:
        histories = [leases.history(file) for file in self._files]
        if (signature := files.signature(chain.from_iterable(histories))) != self._signature:
            self._signature, self._leases = signature, []
            for history in histories:
                *older, current = map(_text_of, history)
                self._leases += leases.merged(older, current).items()
        by_address = {address: lease for address, lease in self._leases if lease.name and lease.ends > wall}
        by_mac = {lease.mac: lease for lease in by_address.values() if lease.mac}
        found = {}
        for address, mac in macs.items():
            lease = by_address.get(address)
            if lease is not None and mac and lease.mac not in ("", mac):
                lease = None  # another device has taken the address
            if lease is None and len(address) == 16:
                lease = by_mac.get(mac)  # most IPv6 addresses have no lease of their own
            if lease is not None:
                found[address] = lease.name
        return found

    async def _look_up(self, unnamed: list[bytes], routes: Mapping[str, Sequence[ServerAddress]]) -> None:
        zones = {suffix.lower().strip("."): servers for suffix, servers in routes.items()}
        if not any(zone.endswith(".arpa") for zone in zones):
            self._looked_up = {}
            return
        now, unnamed = asyncio.get_running_loop().time(), unnamed[:REMEMBERED]
        known = self._looked_up = {address: self._looked_up.get(address, ("", -inf)) for address in unnamed}
        due = sorted(
            (address for address in known if known[address][1] <= now), key=lambda each: known[each][1]
        )
        due = due[:LOOKUPS]
        names = await asyncio.gather(*(self._reverse_name(address, zones) for address in due))
        for address, name in zip(due, names, strict=True):
            if name is None:  # the former name stays while no server answers
                known[address] = known[address][0], now + SILENT_SECONDS
            else:
                known[address] = name, now + (FOUND_SECONDS if name else MISSING_SECONDS)

    async def _reverse_name(self, address: bytes, zones: Mapping[str, Sequence[ServerAddress]]) -> str | None:
        pointer = ip_address(address).reverse_pointer
        servers = _private_servers(pointer, zones)
        for server in servers:
            with suppress(OSError, dnslib.DNSError):  # TimeoutError is an OSError
                async with asyncio.timeout(PATIENCE / len(servers)):
                    return await self._ask(server, pointer)
        return None

    async def _ask(self, server: ServerAddress, pointer: str) -> str:
        loop, query = asyncio.get_running_loop(), dnslib.DNSRecord.question(pointer, "PTR")
        family = socket.AF_INET6 if ":" in server.address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            with suppress(PermissionError):  # without the capability, the daemon has no firewall either
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self._mark)
            await loop.sock_connect(sock, (server.address, server.port))
            await loop.sock_sendall(sock, query.pack())
            reply = dnslib.DNSRecord.parse(await loop.sock_recv(sock, 512))
        if reply.header.id != query.header.id or reply.questions != query.questions:
            return ""
        for record in reply.rr:
            if record.rtype == dnslib.QTYPE.PTR and record.rdata and record.rdata.label.label:
                return leases.printable(record.rdata.label.label[0].decode(errors="replace"))
        return ""


def _private_servers(pointer: str, zones: Mapping[str, Sequence[ServerAddress]]) -> list[ServerAddress]:
    """Return the private servers, without TLS, of the most specific route for a reverse name."""
    routed = [zone for zone in zones if zone.endswith(".arpa") and f".{pointer}".endswith(f".{zone}")]
    servers = zones[max(routed, key=len)] if routed else ()
    return [
        server
        for server in servers
        if not (
            server.certificate or addresses.is_public(addresses.from_text(server.address.partition("%")[0]))
        )
    ]
