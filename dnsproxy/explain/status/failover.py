"""Explains refused VRRP packets. A router that does not hear the other one becomes active beside it."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Finding
from dnsproxy.explain.status.enforcement import endpoint_mode
from dnsproxy.firewall.common import VRRP
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.wire.refused import Refused

_RAW_SOCKETS: Final = Path("/proc/net/raw"), Path("/proc/net/raw6")


def runs_vrrp() -> bool:
    """Tell whether a program of this host has a socket for VRRP. The kernel lists its protocol as a port."""
    for path in _RAW_SOCKETS:
        with suppress(OSError):
            if f":{VRRP:04X} " in path.read_text():
                return True
    return False


def explain_refusal(daemon: Daemon, packet: Refused) -> Finding:
    """Return the finding for a refused VRRP packet."""
    address = to_text(packet.source)
    message = f"the firewall drops the VRRP packets of {address}, so two routers may be active at once"
    endpoint = daemon.endpoints().find(packet.source)
    if endpoint and endpoint_mode(daemon, daemon.settings.firewall, endpoint) == "enforced":
        message += f"; the policies of {endpoint.key} do not allow VRRP"
        target = to_text(packet.target)
        if ":" in target:
            target = f"[{target}]"
        fix = shlex.join(["dnsproxy", "why", f"{target}:protocol-{VRRP}", "-e", address])
    else:
        message += "; if that is your other router, give it an Endpoint"
        fix = _endpoint_command(address, daemon.folder())
    return Finding("vrrp-refused", "warning", address, message, fix)


def _endpoint_command(address: str, folder: Path) -> str:
    """Return the command that adds a router by its address. Its virtual MAC address is also ours."""
    name = "router-" + address.replace(".", "-").replace(":", "-")
    document = {
        "apiVersion": "dnsproxy/v1",
        "kind": "Endpoint",
        "metadata": {"name": name},
        "spec": {"addresses": [address]},
    }
    file = shlex.quote(str(folder / f"{name}.yaml"))
    return f"echo {shlex.quote(json.dumps(document))} >{file} && dnsproxy reload"
