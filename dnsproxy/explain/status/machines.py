"""Findings about short files whose `clients` may not be the machines that their author means."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Finding
from dnsproxy.explain.check import partial_files
from dnsproxy.rules.compiled import version_of
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon

_SHOWN: Final = 5


def findings(daemon: Daemon) -> Iterator[Finding]:
    """Yield all findings about the clients of files."""
    table = daemon.endpoints()
    for part, message in islice(partial_files.parts(table), _SHOWN):
        yield Finding("listed-in-part", "note", part.key, message, partial_files.ADVICE)
    if not daemon.settings.firewall.inside:  # Otherwise the state of the firewall has these gaps.
        for key, gap in islice(sorted(daemon.rulebook.machines.found.gaps.items()), _SHOWN):
            yield Finding("other-version", "critical", key, gap, "list its addresses of both IP versions")
    yield from islice(_unfound_machines(daemon), _SHOWN)
    yield from islice(_machines_on_several_links(daemon), _SHOWN)


def _machines_on_several_links(daemon: Daemon) -> Iterator[Finding]:
    """Yield the MAC addresses that get on one of their links what was written for another."""
    locator = daemon.rulebook.machines.locator
    directory, whereabouts = locator.directory, locator.in_force
    if directory is None:
        return
    for mac, sightings in sorted(whereabouts.by_mac.items()):
        if len(sightings) == 1 or mac not in directory.holders:
            continue
        if len({directory.sources_at(mac, each) for each in sightings}) > 1:
            links = " and ".join(sighting.link.name for sighting in sightings)
            message = f"{mac.hex(':')} is on {links}, so the policies of each link apply to it on all of them"
            fix = (
                "to give it only those of each link, replace its MAC address by its IPv4 and IPv6 "
                "addresses on all these links"
            )
            yield Finding("several-links", "warning", mac.hex(":"), message, fix)


def _unfound_machines(daemon: Daemon) -> Iterator[Finding]:
    """Yield the enforced endpoints whose machine may be one that uses only the other IP version."""
    machines, table = daemon.rulebook.machines, daemon.endpoints()
    unfound = [each for each in machines.exposed if len(each.versions) == 1 and not each.is_wide]
    unfound = [each for each in unfound if each not in machines.found.additions]
    if not unfound:
        return
    present = machines.present()
    addresses: dict[bytes, list[bytes]] = {}
    for address, mac in present.items():
        if mac not in table.claims and machines.is_on_link(address):
            addresses.setdefault(mac, []).append(address)
    # These are examples of the machines that have only one IP version, by that version.
    examples = {version_of(own[0]): mac for mac, own in addresses.items() if len(set(map(len, own))) == 1}

    for endpoint in sorted(unfound, key=lambda each: each.key):
        other_version = 6 if endpoint.versions == (4,) else 4
        address = endpoint.single_addresses[0]
        is_missing = address not in present and machines.is_on_link(address)
        if (
            is_missing
            and other_version in examples
            and not daemon.plan.policy.selection(endpoint).enforces_nothing
        ):
            message = (
                f"no machine has {to_text(address)} now. If {endpoint.key} is one that uses only "
                f"IPv{other_version}, such as {examples[other_version].hex(':')}, its policy does not apply"
            )
            yield Finding("machine-not-found", "note", endpoint.key, message, "add its MAC address")
