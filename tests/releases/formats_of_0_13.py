"""The formats that 0.13.0 has added, each with a writer and a reader, as in formats.py."""

import json
from contextlib import closing
from ipaddress import ip_address
from unittest.mock import patch

from releases import formats
from releases.later_files import POLICY, SETTINGS, _boot_folder, _files, _folder, _settings

from dnsproxy.daemon import last_machines
from dnsproxy.daemon.firewall import boot
from dnsproxy.state import reserve
from dnsproxy.state.store import Store

ROUTER = SETTINGS + "firewall: {inside: [br0], units: true}"
JOB = {
    "apiVersion": "dnsproxy/v1",
    "kind": "Endpoint",
    "metadata": {"name": "job"},
    "spec": {"addresses": ["10.1.0.9"]},
}
UNRESTRICTED_SERVICE = """\
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: web, namespace: free}
spec: {units: [web.service]}
"""


def write_last_machines():
    macs = {ip_address("10.1.0.20").packed: bytes.fromhex("020000000020")}
    with _folder({}) as root, patch.object(last_machines, "request_saving_boot_rules"):
        last_machines.store(root, last_machines.KnownMachines(macs, {json.dumps(JOB): True}))
        return _files(root, "*.json")


def read_last_machines(stored):
    with _folder(stored) as root:
        known = last_machines.load(root)
    for address, mac in known.macs.items():
        yield f"{ip_address(address)} has {mac.hex(':')}"
    for endpoint, is_timed in known.added_endpoints().items():
        yield f"{endpoint.key} was added for a time: {is_timed}"


def write_reserve():
    with _folder({}) as root:
        reserve.Reserve(root).replace({"grants": None, "endpoint/default/job": "café".encode()})
        return _files(root, "*")


def read_reserve(stored):
    with _folder({}) as root:
        with closing(Store(root)) as store:
            store.remember("grants", b"revoked since")
        for name, text in stored.items():
            (root / name).write_text(text)
        with closing(Store(root)) as store:
            memo = store.load().memo
    return [f"has grants: {'grants' in memo}", *(f"{key} is {value.decode()}" for key, value in memo.items())]


def write_closed_machines():
    policies = {"policies.d/all.yaml": POLICY, "policies.d/web.yaml": UNRESTRICTED_SERVICE}
    with _boot_folder(policies) as root:
        boot.save(_settings(root, ROUTER))
        return _files(root, "boot/*")


def read_closed_machines(stored):
    """Save the rules while the policies are broken, so that only the stored files can be the source."""
    with _boot_folder(stored | {"policies.d/all.yaml": "typo: ["}) as root:
        boot.save(_settings(root, ROUTER))
        yield from (f"closes {clients}" for clients in boot.closed_clients())
        yield f"free/web has an open gate: {boot.was_left_open('free/web')}"


FORMATS = {
    "last-machines.json": (write_last_machines, read_last_machines),
    "reserve": (write_reserve, read_reserve),
    "40-machines.nft and open-gates": (write_closed_machines, read_closed_machines),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
