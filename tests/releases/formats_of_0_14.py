"""The formats that 0.14.0 has added, each with a writer and a reader, as in formats.py."""

import asyncio
import json
from ipaddress import ip_address, ip_network
from unittest.mock import AsyncMock, patch

from releases import formats, records
from releases.later_files import _files, _folder, _settings
from releases.later_state import _to_rows, _to_texts
from structlog.testing import capture_logs

from dnsproxy.daemon import last_machines
from dnsproxy.explain.entries import saving
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.sources.clients.shared_macs import Proof
from dnsproxy.sources.clients.whereabouts import Link, Sighting, Whereabouts
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.grants import TimedGrants
from dnsproxy.wire.names import from_text

MAC = bytes.fromhex("020000000020")
FIRST, SECOND = (ip_address(text).packed for text in ("10.1.0.5", "10.2.0.5"))
# The second file splits the first one into two parts. What one part gets must not reach the other.
PARTED = {
    "policies.d/inventory.yaml": "clients: [10.1.0.5, 10.2.0.5]\nallow: [www.test]\n",
    "policies.d/vlan.yaml": "clients: [10.2.0.0/24]\ndeny: [ads.test]\n",
}


def write_whereabouts():
    link = Link("br0", (ip_network("10.1.0.0/24"),))
    sighting = Sighting(link, frozenset([ip_network("10.1.0.20")]))
    whereabouts = Whereabouts((link,), frozenset([(MAC, sighting)]), frozenset([frozenset(["10.1.0.5"])]))
    known = last_machines.KnownMachines({}, {}, whereabouts, {MAC: Proof((FIRST, SECOND), records.OFFSET)})
    with _folder({}) as root, patch.object(last_machines, "request_saving_boot_rules"):
        last_machines.store(root, known)
        return _files(root, "*.json")


def read_whereabouts(stored):
    with _folder(stored) as root:
        known = last_machines.load(root)
    for link in known.whereabouts.links:
        yield from (f"{link.name} has {prefix}" for prefix in link.prefixes)
    for mac, (link, addresses) in known.whereabouts.sightings:
        yield from (f"{mac.hex(':')} was {address} on {link.name}" for address in addresses)
    yield from (f"{', '.join(sorted(clients))} stays apart" for clients in known.whereabouts.kept_apart)
    for mac, proof in known.shared.items():
        yield f"{mac.hex(':')} has {len(proof.addresses)} machines since {proof.time:.0f}"


def _grants(rows, endpoints):
    return TimedGrants(
        AsyncMock(),
        AsyncMock(side_effect=rows.__setitem__),
        endpoints=lambda: 1,
        boot="boot",
        clock=lambda: records.NOW,
        wall=lambda: records.NOW + records.OFFSET,
        endpoint_of=endpoints.claims.get,
    )


def _endpoints(files):
    with _folder(files) as root:
        return load_documents(_settings(root)).endpoints


def write_grant_clients():
    rows, endpoints = {}, _endpoints(PARTED)
    grants = _grants(rows, endpoints)
    grants.follow(endpoints)
    with capture_logs():
        asyncio.run(grants.add(endpoints.find(FIRST).key, "granted.test", None, 600, "root"))
    return _to_texts(rows)


def read_grant_clients(stored):
    """Read them after the parts have swapped their names, so that only the stored clients can tell."""
    endpoints = _endpoints(PARTED | {"policies.d/vlan.yaml": "clients: [10.1.0.0/24]\ndeny: [ads.test]\n"})
    grants = _grants({}, endpoints)
    grants.restore(_to_rows(stored))
    with capture_logs():
        grants.follow(endpoints)
    for address in FIRST, SECOND:
        granted = [grant.name for grant in grants if grant.endpoint == endpoints.find(address).key]
        yield f"{ip_address(address)} has {granted}"


def write_inherited():
    """Later releases only keep these rows, for as long as they matter."""
    seen, rows = Seen(), {}
    seen.restore({"inherited/default/tv/0": json.dumps([records.NAME.decode()]).encode()}, 0.0, 0.0)
    list(seen.take(rows, 0.0, 0.0, whole=True))
    return _to_texts(rows)


def read_inherited(stored):
    seen = Seen()
    seen.restore(_to_rows(stored), 0.0, 0.0)
    assert not seen.is_inherited("default/tv", (), from_text("own.test"))
    yield f"default/tv has inherited www.test: {seen.is_inherited('default/tv', (), records.NAME)}"


def write_saved_for_a_part():
    with _folder(PARTED) as root:
        loaded, folder = load_documents(_settings(root)), root / "policies.d"
        texts = {str(path): path.read_text() for path in folder.iterdir()}
        entries = [(saving.read_entry("saved.test")[0], saving.COMMENT)]
        change = saving.change_for(entries, texts, loaded.policy, loaded.endpoints.find(FIRST), folder)
        change.path.write_text(change.after)
        return _files(root, "policies.d/*")


def read_saved_for_a_part(stored):
    with _folder(stored) as root:
        loaded = load_documents(_settings(root))
    for address in FIRST, SECOND:
        verdict = loaded.policy.view(loaded.endpoints.find(address)).verdict(from_text("saved.test"))
        yield f"{ip_address(address)} may ask: {verdict.allowed}"


FORMATS = {
    "whereabouts in last-machines.json": (write_whereabouts, read_whereabouts),
    "grant-clients": (write_grant_clients, read_grant_clients),
    "inherited": (write_inherited, read_inherited),
    "a saved policy for a part of a file": (write_saved_for_a_part, read_saved_for_a_part),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
