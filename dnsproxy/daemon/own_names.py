"""Resolves the names that DynDNS and the hooks need, where the proxy would deny them to this host."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import FormError
from dnsproxy.linux import hosts_file
from dnsproxy.proxy.own_lookups.lookup import end_of_question
from dnsproxy.proxy.reader import AAAA, A
from dnsproxy.rules.pattern import is_sayable
from dnsproxy.wire import message, names
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from dnsproxy.dyndns.lookup import AskDns
    from dnsproxy.namemanager.plan import Plan

_QUERY_TYPES: Final[dict[int, tuple[int, ...]]] = {socket.AF_INET: (A,), socket.AF_INET6: (AAAA,)}


async def look_up(plan: Plan, ask_upstream: AskDns, hostname: str, family: int) -> list[str]:
    """Ask the upstream servers for a name's addresses, which opens nothing. [] leaves it to the system."""
    if not is_sayable(hostname):  # It is an address.
        return []
    name = names.from_text(hostname)
    # An allowed name takes the usual way, and so fills its sets. Rules that accept our mark only on port 53
    # depend on that.
    if plan.policy.view(plan.force.endpoints.host).verdict(name).allowed:
        return []
    lines = await asyncio.to_thread(hosts_file.cached_lines)
    if any(hostname.lower() in aliases for _, aliases in lines):  # The system sends no query for these.
        return []

    query_types = _QUERY_TYPES.get(family, (A, AAAA))
    addresses: list[str] = []
    for answer in await asyncio.gather(*(ask_upstream(hostname, qtype) for qtype in query_types)):
        if answer:
            with suppress(FormError):
                packed, *_ = message.read_answer(answer, end_of_question(name), name)
                addresses += map(to_text, packed)
    return addresses
