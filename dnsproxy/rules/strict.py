"""The names that are left of a rule for every name under `dns.strict`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.rules.listed import Listed, expanded, list_entries, no_rows
from dnsproxy.rules.matcher import Matcher
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.peers import Access, Connections
    from dnsproxy.rules.query_limits import QueryLimits
    from dnsproxy.rules.selection import Selection

STRICT_REASON: Final = "dns.strict allows only the names that are listed or that the endpoint may connect to"


class StrictNames:
    """The names that an endpoint keeps although no DNS rule lists them, and they open no address."""

    def __init__(self, selection: Selection, limits: QueryLimits) -> None:
        self._selection = selection
        self._limits = limits
        checked = selection.connections.checked
        self._server_names = [pattern for access in checked for pattern in access.server_names]
        self._match_server_name = Matcher(self._server_names).match

    @classmethod
    def of(cls, selection: Selection, limits: QueryLimits | None) -> StrictNames | None:
        """Return the names of some endpoints; None if they keep all."""
        if limits is None or not limits.strict or access_to_world(selection.connections):
            return None
        return cls(selection, limits)

    def has(self, name: bytes) -> bool:
        """Tell whether a wire name is in one of the operator's domains, or among the `serverNames`."""
        return self._limits.is_internal(name) or bool(self._match_server_name(name))

    def patterns(self) -> list[Pattern]:
        """Return the patterns of these names, and of those that open addresses, apart from the `lists`."""
        statements = self._selection.deciding
        opening = [pattern for statement in statements for pattern, _ in expanded(statement.grants, no_rows)]
        return opening + self._server_names + self._limits.internal_patterns()

    def lists(self) -> list[Listed]:
        """Return the lists whose names open addresses."""
        statements = self._selection.deciding
        return [entry.listed for statement in statements for entry in list_entries(statement.grants)]


def access_to_world(connections: Connections) -> Access | None:
    """Return a rule by which an endpoint may connect to any name, so that `strict` leaves it all names."""
    for merged in connections.opened:
        if all(ports.first == ports.last == DNS_PORT for ports in merged.ports):
            continue  # this only says which DNS servers it may ask
        for access in merged.parts or (merged,):
            peers = access.peers
            has_world = any(entity.startswith("world") for entity in peers.entities)
            if peers.anyone or has_world or any(network.prefixlen == 0 for network, _ in peers.networks):
                return access
    return None
