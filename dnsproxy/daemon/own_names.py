"""Resolves the names that DynDNS and the hooks need, where the proxy would deny them to this host."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.config import resolv_conf
from dnsproxy.errors import DocumentError, FormError
from dnsproxy.linux import hosts_file
from dnsproxy.proxy.own_lookups.lookup import end_of_question
from dnsproxy.proxy.reader import AAAA, A
from dnsproxy.rules.pattern import is_sayable
from dnsproxy.util import files
from dnsproxy.wire import message, names
from dnsproxy.wire.addresses import TAILSCALE, to_text
from dnsproxy.wire.offsets import RCODE_BYTE, RCODE_MASK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.dyndns.lookup import AskDns
    from dnsproxy.namemanager.plan import Plan

_RESOLV_CONF: Final = Path("/etc/resolv.conf")
_QUERY_TYPES: Final[dict[int, tuple[int, ...]]] = {socket.AF_INET: (A,), socket.AF_INET6: (AAAA,)}


async def look_up(plan: Plan, ask_upstream: AskDns, hostname: str, family: int) -> list[str]:
    """Ask the upstream servers for a name's addresses, which opens nothing.

    [] leaves the name to the system. socket.gaierror means that the system must not be asked either.
    """
    if not is_sayable(hostname):  # It is an address.
        return []
    name = names.from_text(hostname)
    # An allowed name takes the usual way, and so fills its sets. Rules that accept our mark only on port 53
    # depend on that.
    if plan.policy.view(plan.force.endpoints.host).verdict(name).allowed:
        return []
    # Another server may know names that the upstream servers do not, or have otherwise, such as fritz.box.
    if await _asks_other_machines(plan):
        return []
    lines = await asyncio.to_thread(hosts_file.cached_lines)
    if any(hostname.lower() in aliases for _, aliases in lines):  # The system sends no query for these.
        return []

    query_types = _QUERY_TYPES.get(family, (A, AAAA))
    replies = await asyncio.gather(*(ask_upstream(hostname, qtype) for qtype in query_types))
    answers = list(filter(None, replies))
    addresses: list[str] = []
    for answer in answers:
        with suppress(FormError):
            packed, *_ = message.read_answer(answer, end_of_question(name), name)
            addresses += map(to_text, packed)
    # The system would ask the same servers through the proxy, and an audit would learn that for the host.
    if not addresses and not _may_be_known_locally(hostname, answers):
        raise socket.gaierror(socket.EAI_AGAIN, f"the upstream servers gave no address for {hostname}")
    return addresses


def _may_be_known_locally(hostname: str, answers: Sequence[bytes]) -> bool:
    """Tell whether a search list, multicast DNS or a local resolver may have a name that the servers lack."""
    is_unknown = any(answer[RCODE_BYTE] & RCODE_MASK == message.NXDOMAIN for answer in answers)
    *subdomains, top_level = hostname.lower().removesuffix(".").split(".")
    return is_unknown or not subdomains or top_level in ("local", "localhost")


async def _asks_other_machines(plan: Plan) -> bool:
    """Tell whether the system sends our lookups only to other machines, so that the proxy never sees them."""
    host = plan.force.endpoints.host
    # Our own firewall exempts the daemon, but the user's rules may redirect its queries.
    if plan.policy.selection(host).deciding and not plan.governs(host):
        return False
    try:
        text = await asyncio.to_thread(files.read_foreign, _RESOLV_CONF)
    except DocumentError:
        return False
    servers, _ = resolv_conf(text, str(_RESOLV_CONF), (), ())
    for server in servers:
        address = ip_address(server.address)
        if address.is_loopback or server.address in TAILSCALE or plan.force.is_local(address.packed):
            return False
    return bool(servers)  # Without any, the system asks this host.
