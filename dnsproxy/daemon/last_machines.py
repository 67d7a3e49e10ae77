"""Stores what only the daemon knows about the devices, for the rules of a boot and for the commands.

That is what it has seen on its links (sources/clients/machines.py), and the endpoints that were added by a
command (sources/api.py). After a boot the neighbour table is empty, so the next daemon needs the former too.
It needs the latter if `state.db` is lost.
"""

from __future__ import annotations

import json
from contextlib import suppress
from ipaddress import ip_address, ip_network
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dnsproxy.errors import DocumentError
from dnsproxy.linux.systemd import request_saving_boot_rules
from dnsproxy.rules.clients import as_text
from dnsproxy.sources.api import MEMO, Added, read_endpoint
from dnsproxy.sources.clients.arrangement import with_all_sources
from dnsproxy.sources.clients.machines import MachineMemory
from dnsproxy.sources.clients.shared_macs import Proof
from dnsproxy.sources.clients.whereabouts import NOWHERE, Link, Sighting, Whereabouts
from dnsproxy.util.files import read_untrusted
from dnsproxy.util.replacing import replace_file

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy

FILE: Final = "last-machines.json"  # in `state.directory`
VERSION: Final = 1
_DAMAGE: Final = ValueError, LookupError, TypeError, RecursionError


class KnownMachines(NamedTuple):
    """The content of the file."""

    macs: Mapping[bytes, bytes]  # by packed IP address
    added: Mapping[str, bool]  # each Endpoint document as JSON, and whether it was added only for a time
    whereabouts: Whereabouts = NOWHERE
    shared: Mapping[bytes, Proof] = {}  # by packed MAC address

    @classmethod
    def of(cls, memory: MachineMemory, added: Mapping[str, bool]) -> KnownMachines:
        """Return the content for the daemon's knowledge of its links, and for its added endpoints."""
        return cls(memory.macs, added, memory.whereabouts, memory.shared)

    def memory(self) -> MachineMemory:
        """Return what the last daemon knew of its links."""
        return MachineMemory(self.macs, self.whereabouts, self.shared)

    def added_endpoints(self) -> dict[Endpoint, bool]:
        """Return each added endpoint, and whether it is timed."""
        return {endpoint: self.added[text] for text, endpoint in self._readable().items()}

    def lasting_rows(self) -> dict[str, bytes]:
        """Return the rows that a lost state had for the added endpoints, apart from those with an end."""
        lasting = {text: each for text, each in self._readable().items() if not self.added[text]}
        return {MEMO + each.key: Added(each, text, inf).stored_row() for text, each in lasting.items()}

    def _readable(self) -> dict[str, Endpoint]:
        """Return the endpoint of each added document. A damaged one spoils no others."""
        endpoints = {}
        for text in self.added:
            with suppress(DocumentError, *_DAMAGE):
                endpoint = read_endpoint(json.loads(text))
                if not endpoint.is_local:  # No command adds units or users, so such a document is forged.
                    endpoints[text] = endpoint
        return endpoints


def load(directory: Path | None) -> KnownMachines:
    """Return what a state directory knows. A missing or damaged file knows nothing."""
    if directory is not None:
        with suppress(OSError, *_DAMAGE):
            stored = json.loads(read_untrusted(directory / FILE))
            if stored["version"] == VERSION:
                macs = {ip_address(address).packed: bytes.fromhex(mac) for address, mac in stored["macs"]}
                whole_macs = {address: mac for address, mac in macs.items() if len(mac) == 6}
                known = KnownMachines(whole_macs, dict(stored["added"]))
                with suppress(*_DAMAGE):  # 0.13.0 has none of these keys.
                    known = known._replace(whereabouts=_read_whereabouts(stored), shared=_read_shared(stored))
                return known
    return KnownMachines({}, {})


def as_in_daemon(
    table: EndpointTable, policy: Policy, config: Config, machines: frozenset[Client] = frozenset()
) -> EndpointTable:
    """Return the endpoints of the files that a command has read, with what only the daemon knows.

    It has singled out the `machines`.
    """
    known = load(config.state.directory)
    return with_all_sources(
        [*table.endpoints, *known.added_endpoints()], policy.statements, known.whereabouts, machines
    )


def _read_whereabouts(stored: Mapping[str, Any]) -> Whereabouts:
    links = {name: Link(name, tuple(map(ip_network, prefixes))) for name, prefixes in stored["links"].items()}
    sightings = (
        (bytes.fromhex(mac), Sighting(links[name], frozenset(map(ip_network, addresses))))
        for mac, name, addresses in stored["sightings"]
    )
    kept_apart = frozenset(map(frozenset, stored["kept_apart"]))
    return Whereabouts(tuple(links.values()), frozenset(sightings), kept_apart)


def _read_shared(stored: Mapping[str, Any]) -> dict[bytes, Proof]:
    return {
        bytes.fromhex(mac): Proof(tuple(ip_address(address).packed for address in addresses), float(time))
        for mac, addresses, time in stored["shared"]
    }


def store(directory: Path | None, known: KnownMachines) -> None:
    """Bring the file in a state directory up to date. OSError if it cannot be written."""
    if directory is not None and known != load(directory):
        macs = [(str(ip_address(address)), mac.hex()) for address, mac in known.macs.items()]
        content = {"version": VERSION, "macs": macs, "added": known.added}
        content["links"] = {link.name: list(map(str, link.prefixes)) for link in known.whereabouts.links}
        content["sightings"] = [
            (mac.hex(), link.name, sorted(map(as_text, addresses)))
            for mac, (link, addresses) in known.whereabouts.sightings
        ]
        content["kept_apart"] = sorted(map(sorted, known.whereabouts.kept_apart))
        content["shared"] = [
            (mac.hex(), [str(ip_address(address)) for address in proof.addresses], proof.time)
            for mac, proof in known.shared.items()
        ]
        replace_file(directory / FILE, json.dumps(content).encode(), 0o600)
        request_saving_boot_rules()
