"""Keeps the operator logged in when the firewall comes into force.

Conntrack sees only what begins while a rule needs it. It would take whoever speaks next for the opener of an
older connection, so those that this host has accepted are entered with their true direction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from dnsproxy.errors import DnsproxyError
from dnsproxy.firewall import intercept
from dnsproxy.firewall.common import LOGIN
from dnsproxy.linux import conntrack, flows, interfaces, sockets
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from dnsproxy.firewall.settings import Settings
    from dnsproxy.rules.endpoints import EndpointTable

WARNINGS = 10  # machines that the log names

log = structlog.get_logger("dnsproxy")


def keep(endpoints: EndpointTable, settings: Settings) -> None:
    """Let the connections to this host's servers go on, and warn of machines that cannot make new ones."""
    try:
        strangers = _enter(endpoints, settings)
    except (DnsproxyError, OSError) as error:
        log.warning("existing connections to this host may be interrupted", error=str(error))
        return
    for address, port in list(strangers.items())[:WARNINGS]:
        from dnsproxy.explain.why import causes  # noqa: PLC0415 - it loads all advice

        log.warning(
            "a client on an inside interface has no endpoint: its current connection to this host stays "
            "open, but new ones will be refused",
            client=address,
            port=port,
            hint="add this document to the policies: {apiVersion: dnsproxy/v1, kind: Endpoint, "
            f"metadata: {{name: {causes.name_for(address)}}}, spec: {{addresses: ['{address}']}}}}",
        )


def _enter(endpoints: EndpointTable, settings: Settings) -> dict[str, int]:
    """Return the address of each stranger with a connection, and one port that it uses."""
    strangers = {}
    with conntrack.open_socket() as sock:
        for connection in sockets.accepted():
            endpoint = endpoints.find(connection.source)
            if endpoint is endpoints.host or str(connection.port) in intercept.ports(settings):
                continue
            flows.enter(sock, connection)
            if endpoint is None and interfaces.is_inside(connection.source, settings.inside):
                flows.set_mark(
                    sock, connection.reversed(), LOGIN
                )  # behind DNAT, only this direction is right
                strangers[to_text(connection.source)] = connection.port
    return strangers
