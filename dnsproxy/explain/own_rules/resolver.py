"""Finds out whether the programs of this host send their queries around the proxy."""

from __future__ import annotations

import socket
from ipaddress import ip_address
from typing import TYPE_CHECKING

from dnsproxy.config import is_listener, resolv_conf
from dnsproxy.errors import DocumentError
from dnsproxy.explain.own_rules.senders import ANY_TARGETS, packet_of_host
from dnsproxy.explain.why import other_firewalls
from dnsproxy.nftables.evaluation import REDIRECTED, UNSEEN
from dnsproxy.nftables.foreign import has_legacy_tables
from dnsproxy.util import files
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Collection

    from dnsproxy.config import Config


def bypass(settings: Config, local: Collection[bytes]) -> str:
    """Return how resolv.conf leads around the proxy, or "" unless that is certain. This blocks."""
    path = settings.upstream.resolv_conf
    if path is None:
        return ""
    try:
        servers, _ = resolv_conf(files.read_foreign(path), str(path), (), ())
    except DocumentError:
        return ""
    for server in servers:
        if not is_listener(server, settings.listen, local) and _gets_queries(server.address, local):
            return f"{path} names {server.address}, so this host's lookups bypass the proxy and fill no set"
    return ""


def _gets_queries(server: str, local: Collection[bytes]) -> bool:
    """Tell whether it is certain that no rule redirects the queries for a server."""
    address = ip_address(server.partition("%")[0])
    target = address.packed
    if address.is_loopback or address.is_link_local or target in local:
        # No rule redirects the queries for such a server. So we try a query to the outside, as a local
        # resolver would send it, or a program that goes on to the next server in resolv.conf.
        target = ANY_TARGETS[4][0]
    query = packet_of_host(target, (socket.IPPROTO_UDP, DNS_PORT))
    if query is None or has_legacy_tables(query.version):
        return False
    with other_firewalls.read() as firewalls:
        outcomes = firewalls.ruleset.passage(query).outcomes
        return not any(
            outcome.chain.is_nat and outcome.verdicts & {REDIRECTED, UNSEEN} for outcome in outcomes
        )
    return False  # The block above ends early if the kernel refuses a request.
