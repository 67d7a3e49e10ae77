"""Marks the TCP connections that conntrack has picked up in the middle before our rules were there.

Conntrack takes whoever speaks first for the opener of such a connection. In a download that is the server,
so the client's packets would pass as replies. Our rules mark each connection that they see being picked up.
But the kernel begins to track while it prepares these rules, some milliseconds before they are in force.
"""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING

from dnsproxy.firewall.common import MIDSTREAM
from dnsproxy.linux import conntrack, flows, interfaces, sockets

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.firewall.settings import Settings
    from dnsproxy.rules.snapshot import InForce


def mark(force: InForce, settings: Settings) -> None:
    """Mark what the rules have missed. Call this in a thread, after they have come into force."""
    with conntrack.open_socket() as sock:
        for flow in _missed(force, settings):
            flows.set_mark(sock, flow.reply, MIDSTREAM, zone=flow.zone)


def _missed(force: InForce, settings: Settings) -> Iterator[flows.Tracked]:
    """Yield the unmarked connections in which a client seems to be the one that replies."""
    inside = (*settings.inside, *(interface.name for interface in force.interfaces))
    is_inside = cache(partial(interfaces.is_inside, inside=inside))
    judges_programs = settings.host or bool(force.endpoints.local)
    logins = set(sockets.accepted()) if judges_programs else set()
    for flow in flows.picked_up():
        opener, replier = flow.original.source, flow.reply.source
        if flow.mark & MIDSTREAM or force.is_local(opener) or flow.reply.reversed() in logins:
            continue
        if is_inside(replier) or (judges_programs and force.is_local(replier)):
            yield flow
