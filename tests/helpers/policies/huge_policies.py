"""Huge but valid policies, with connections that show their effect."""

from __future__ import annotations

from ipaddress import IPv4Address
from typing import NamedTuple

import yaml


class HugePolicy(NamedTuple):
    """Entries for `allow`, and destinations that they open and leave closed. No two policies overlap."""

    entries: list
    opened: list[tuple[str, int]]
    closed: list[tuple[str, int]]


def _spaced(first, count):
    """Return every second address, so that no two of them merge into a range."""
    return [str(IPv4Address(first) + 2 * number) for number in range(count)]


_SOCKETS = list(zip(_spaced("198.19.240.0", 700), range(10_000, 10_700), strict=True))
_PORTS = [f"{20_000 + 2 * number}/ANY" for number in range(120)]
_ADDRESSES = _spaced("198.18.0.2", 60_000)

HUGE = {
    "700-sockets": HugePolicy(
        [f"{address}:{port}" for address, port in _SOCKETS],
        opened=[_SOCKETS[0], _SOCKETS[-1]],
        closed=[("198.19.240.0", 10_699)],
    ),
    "120-ports": HugePolicy(
        [{"address": network, "ports": _PORTS} for network in ("198.19.250.0/24", "2001:db8:1::f:0/112")],
        opened=[("198.19.250.1", 20_000), ("2001:db8:1::f:1", 20_238)],
        closed=[("198.19.251.1", 20_000), ("2001:db8:1::f:1", 20_001)],
    ),
    "60000-addresses": HugePolicy(
        _ADDRESSES,
        opened=[(_ADDRESSES[0], 443), (_ADDRESSES[-1], 443)],
        closed=[("198.18.0.3", 443)],
    ),
}
DESTINATIONS = [destination for policy in HUGE.values() for destination in policy.opened + policy.closed]
PORTS = {port for _, port in DESTINATIONS}


def add_routes(site):
    """Give the addresses of these policies to the world of a site."""
    site.router.route("198.18.0.0/15", "192.0.2.53")
    site.world.run("ip", "route", "add", "local", "198.18.0.0/15", "dev", "lo")


def write_policy(site, name, entries, **endpoint):
    """Replace the file with the policy for the label app=NAME; with the `spec` of an Endpoint, that too."""
    specs = {"EgressPolicy": {"endpointSelector": {"matchLabels": {"app": name}}, "allow": entries}}
    if endpoint:
        specs["Endpoint"] = endpoint
    head = {"apiVersion": "dnsproxy/v1", "metadata": {"name": name, "labels": {"app": name}}}
    documents = [head | {"kind": kind, "spec": spec} for kind, spec in specs.items()]
    draft = site.directory / "draft.yaml"  # the daemon watches its folder, and must not see half a file
    draft.write_text(yaml.dump_all(documents, Dumper=yaml.CSafeDumper))
    draft.replace(site.policies / f"{name}.yaml")
