"""The names, queries and stored state of installations that have run for a week. The shares are estimates.

A device of a home asks for 200 names all the time, and has visited 1,800 once; other devices have visited
half of those too. It makes one lookup a minute, for A and AAAA. Of the names, 30 % rotate, 50 % are aliases
and 40 % have IPv6, and two names share two addresses. A pod asks every 10 seconds for a name that answers
with 8 of 3,000 addresses.

Under the user's own rules, all devices share one pair of sets. The addresses of such a week would overfill
it, so there, other devices have visited two thirds of a device's sites.
"""

from __future__ import annotations

import random
import struct
import time
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dnsproxy.state.journal import Batch
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

A, CNAME, SOA, TXT, AAAA = 1, 5, 6, 16, 28
HOUR, WEEK = 3600, 7 * 86_400
REGULAR, VISITED = 200, 1800
STORAGE, STREAMS = from_text("storage.aged.test"), from_text("streams.aged.test")
POOL = [bytes((23, 0, *number.to_bytes(2))) for number in range(3000)]
STREAM_SERVERS = [bytes((24, 0, 0, last)) for last in range(1, 26)]
OWN_RULES = """table inet own {
    set v4 { type ipv4_addr; }
    set v6 { type ipv6_addr; }
    chain forward {
        type filter hook forward priority 0; policy drop
        ct state established accept
        ip daddr @v4 accept
        ip6 daddr @v6 accept
        reject with tcp reset
    }
}
"""

_random = random.Random(1)


def name_of(number: int) -> bytes:
    """Return the wire name of a site."""
    return from_text(f"n{number}.sites.aged.test")


def _target_of(number: int) -> bytes | None:
    return from_text(f"n{number}.edge.cdn.test") if number % 2 else None


def _rotates(number: int) -> bool:
    return number // 2 % 10 < 3


def _addresses_of(number: int, query_type: int) -> list[bytes]:
    first = 32 + _random.randrange(32) if _rotates(number) else 20
    ipv4 = [bytes((first, *each.to_bytes(3))) for each in (number & ~1, number | 1)]
    if query_type == AAAA and number // 20 % 10 < 4:
        return [b"\x2a" + bytes(11) + address for address in ipv4]
    return ipv4 if query_type == A else []


def query(name: bytes, query_type: int) -> bytes:
    """Return a query."""
    return (
        struct.pack("!6H", _random.getrandbits(16), 0x100, 1, 0, 0, 0) + name + bytes((0, query_type, 0, 1))
    )


def answer(asked: bytes) -> bytes:
    """Return the upstream server's answer to a query."""
    end = asked.index(0, 12) + 1
    name, query_type = asked[12:end].lower(), asked[end + 1]
    owner, records, addresses = b"\xc0\x0c", [], []
    if name == STORAGE:
        addresses = _random.sample(POOL, 8)
    elif name == STREAMS:
        addresses = STREAM_SERVERS
    elif (digits := name[2 : 1 + name[0]]).isdigit():
        addresses = _addresses_of(int(digits), query_type)
        if addresses and (target := _target_of(int(digits))):
            records.append(_record(owner, CNAME, 300, target))
            owner = target
    records += [_record(owner, query_type, 0 if name == STORAGE else 300, each) for each in addresses]
    authority = [] if records else [_record(b"\4test\0", SOA, 300, bytes(18) + (300).to_bytes(4))]
    header = asked[:2] + struct.pack("!5H", 0x8180, 1, len(records), len(authority), 0)
    return b"".join((header, asked[12 : end + 4], *records, *authority))


def _record(owner: bytes, kind: int, ttl: int, data: bytes) -> bytes:
    return owner + struct.pack("!HHIH", kind, 1, ttl, len(data)) + data


@dataclass(frozen=True)
class Model:
    """An installation. Its endpoints are devices, or with `is_node` pods."""

    endpoints: int
    is_node: bool = False
    is_audited: bool = False
    has_own_sets: bool = False  # The policy fills the sets of OWN_RULES.

    def address(self, endpoint: int) -> str:
        """Return the address of an endpoint."""
        return f"10.0.{1 + endpoint // 250}.{1 + endpoint % 250}"

    def documents(self) -> Iterator[dict[str, object]]:
        """Yield the endpoints and their policy. A node has these in its cluster."""
        if self.is_node:
            return
        for number in range(self.endpoints):
            yield _document("Endpoint", f"e{number}", addresses=[self.address(number)])
        if self.is_audited:
            yield _document("EgressPolicy", "all", endpointSelector={}, mode="audit", allow=[])
        elif self.has_own_sets:
            sets = ["4#inet#own#v4", "6#inet#own#v6"]
            yield _document("EgressPolicy", "all", endpointSelector={}, set=sets, allow=["*.sites.aged.test"])
        else:
            allowed = ["*.sites.aged.test:443/TCP", "storage.aged.test:443/TCP", "streams.aged.test:443/UDP"]
            yield _document("EgressPolicy", "all", endpointSelector={}, allow=allowed)

    def sites(self, endpoint: int) -> list[int]:
        """Return the numbers of the sites that a device asks for in a week."""
        alone = VISITED // 3 if self.has_own_sets else VISITED // 2  # sites that no other device visits
        common = random.Random(endpoint).sample(range(REGULAR, 5000), VISITED - alone)
        own = 5000 + endpoint * VISITED
        return [*range(REGULAR), *common, *range(own, own + 2 * alone, 2)]

    def lookups(self, second: int) -> Iterator[tuple[int, bytes]]:
        """Yield the queries of one second, each with its endpoint."""
        if self.is_node:
            for endpoint in range(second % 10, self.endpoints, 10):
                yield endpoint, query(STORAGE, A)
            return
        for endpoint in range(self.endpoints):
            if 2 * endpoint % 60 == second % 60:
                is_visit = _random.random() < VISITED / (WEEK / 60)
                name = name_of(_random.randrange(10**6, 10**7) if is_visit else _random.randrange(REGULAR))
                yield from ((endpoint, query(name, A)), (endpoint, query(name, AAAA)))

    def lookups_in_part(self, part: int, parts: int) -> Iterator[list[tuple[int, bytes]]]:
        """Yield the queries of a part of the devices' week, in lists that have one lookup of each device.

        The part has its share of the visits. Of the lookups for regular names, it has only those of an hour,
        because further ones would mostly extend leases.
        """
        visits = [self.sites(device)[REGULAR:][part::parts] for device in range(self.endpoints)]
        regular = [_random.choices(range(REGULAR), k=HOUR // 60) for _ in range(self.endpoints)]
        for numbers in (*zip(*visits, strict=True), *zip(*regular, strict=True)):
            names = enumerate(map(name_of, numbers))
            yield [(device, query(name, kind)) for device, name in names for kind in (A, AAAA)]

    def store(self, directory: Path) -> None:
        """Write the state that a week leaves behind, in the format of 0.4.0."""
        batch = Batch(whole=True)
        for endpoint in range(self.endpoints):
            if self.is_node:
                _add_pod(batch, f"default/e{endpoint}")
            else:
                _add_device(batch, f"default/e{endpoint}", self.sites(endpoint))
        with closing(Store(directory)) as store:
            store.write(batch)


def _document(kind: str, name: str, **spec: object) -> dict[str, object]:
    return {"apiVersion": "dnsproxy/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def _add_device(batch: Batch, key: str, sites: list[int]) -> None:
    now = time.time()
    for number in sites:
        age = _random.uniform(0, 8 * HOUR if number < REGULAR else WEEK)
        name, expiry = name_of(number), now - age + HOUR
        addresses = (*_addresses_of(number, A), *_addresses_of(number, AAAA))
        if target := _target_of(number):
            batch.tables["aliases"].rows[key, target, name] = [(key, target, expiry, name)]
        if age < HOUR:
            batch.tables["lookups"].rows[key, name] = [(key, name, expiry, now - age, HOUR, addresses)]
        elif age < 3 * HOUR or not _rotates(number):
            for address in addresses:
                _add_zombie(batch, key, name, address, expiry)


def _add_pod(batch: Batch, key: str) -> None:
    now, known = time.time(), _random.sample(POOL, 2000)
    lookups = batch.tables["lookups"].rows[key, STORAGE] = []
    for first in range(0, 1000, 8):
        addresses = tuple(known[first : first + 8])
        lookups.append((key, STORAGE, now - first + HOUR, now - first, HOUR, addresses))
    for age, address in enumerate(known[1000:]):
        _add_zombie(batch, key, STORAGE, address, now - 2 * age)


def _add_zombie(batch: Batch, key: str, name: bytes, address: bytes, since: float) -> None:
    rows = batch.tables["zombies"].rows
    others = rows[key, address][0][-1] if (key, address) in rows else ()
    rows[key, address] = [(key, address, since, since, (*others, name))]
