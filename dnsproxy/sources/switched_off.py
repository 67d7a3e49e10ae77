"""The rules of a daemon while all restrictions are switched off.

Each policy is put into audit mode and loses its denials. So clients keep the DNS server that they had, and
the addresses of allowed names are still open when the restrictions come back.
"""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.rules.policy import Policy

if TYPE_CHECKING:
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.statements import Statement

# This endpoint has the clients that have no other.
_STRANGERS: Final = Endpoint(
    "dnsproxy", "other-clients", {}, (ip_network("0.0.0.0/0"), ip_network("::/0")), declared=False
)


class Unrestricted:
    """Derives rules that refuse nothing. With `admits_strangers`, clients without an endpoint pass too."""

    def __init__(self, *, admits_strangers: bool) -> None:
        self._admits_strangers = admits_strangers
        self._originals: tuple[Statement, ...] = ()
        self._policy: Policy | None = None

    def rules(self, endpoints: EndpointTable, policy: Policy) -> tuple[EndpointTable, Policy]:
        """Return the endpoints and the policy to put in force instead of these."""
        # If endpoints already have 0.0.0.0/0 and ::/0, no client is without one.
        if self._admits_strangers and not all(claim in endpoints.claims for claim in _STRANGERS.prefixes):
            endpoints = endpoints.beside([_STRANGERS])
        if self._policy is None or policy.statements != self._originals:
            self._originals = policy.statements
            self._policy = Policy(list(map(_refusing_nothing, policy.statements)), endpoints, "default")
        return endpoints, self._policy


def _refusing_nothing(statement: Statement) -> Statement:
    return replace(statement, audit=True, denials=[], denied_names=[], query_limits=None)
