"""Explains refused VRRP packets. A router that does not hear the other one becomes active beside it."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.findings import Finding
from dnsproxy.observe.refused import VRRP
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.nftables.nflog import Refused

_RAW_SOCKETS: Final = Path("/proc/net/raw"), Path("/proc/net/raw6")


def runs_vrrp() -> bool:
    """Tell whether a program of this host has a socket for VRRP. The kernel lists its protocol as a port."""
    for path in _RAW_SOCKETS:
        with suppress(OSError):
            if f":{VRRP:04X} " in path.read_text():
                return True
    return False


def explain_refusal(daemon: Daemon, packet: Refused) -> Finding | None:
    """Return the finding for a refused VRRP packet, unless its sender has got an Endpoint since."""
    address = to_text(packet.source)
    message = f"the firewall drops the VRRP packets of {address}, so two routers may be active at once"
    if packet.sender != "stranger":
        target = to_text(packet.target)
        if ":" in target:
            target = f"[{target}]"
        fix = shlex.join(["dnsproxy", "why", f"{target}:protocol-{VRRP}", "-e", address])
    elif daemon.endpoints().find(packet.source) is None:
        message += "; if that is your other router, give it an Endpoint"
        fix = _endpoint_command(address, daemon.folder())
    else:
        return None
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
