"""The unit or user that sends on a UDP flow whose conntrack label does not name it.

Only the first packet labels a flow. A service with a fixed port keeps its flow over the restart that makes it
an endpoint, so conntrack shows that flow as the host's. The socket tells who really has it.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.linux import cgroups, sock_diag
from dnsproxy.rules.units import slice_path

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.linux.flows import Tracked
    from dnsproxy.rules.endpoints import Endpoint


def find(flows: Sequence[Tracked], local: Sequence[Endpoint]) -> dict[Tracked, Endpoint]:
    """Return the flows whose socket belongs to one of these endpoints. A slice counts before a user."""
    by_cgroup = _by_cgroup(local)
    found = {}
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    with suppress(OSError), socket.socket(socket.AF_NETLINK, kind, sock_diag.NETLINK_SOCK_DIAG) as diag:
        for flow in flows:
            owner = sock_diag.owner_of(diag, flow.original)
            if owner and (endpoint := by_cgroup.get(owner.cgroup) or _of_user(owner.uid, local)):
                found[flow] = endpoint
    return found


def _by_cgroup(local: Sequence[Endpoint]) -> dict[int, Endpoint]:
    """Return the endpoint of each control group in their slices, by the group's ID."""
    found = {}
    root = cgroups.root()
    for endpoint in local:
        if root and endpoint.cgroup:
            for group, _, _ in os.walk(root / slice_path(endpoint.key)):
                with suppress(OSError):  # The group has just been removed.
                    found[Path(group).stat().st_ino] = endpoint
    return found


def _of_user(uid: int, local: Sequence[Endpoint]) -> Endpoint | None:
    for endpoint in local:
        if uid in endpoint.uids or any(uid in ids for ids in endpoint.subordinate_ids):
            return endpoint
    return None
