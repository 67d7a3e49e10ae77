"""What `learn` makes of the answers that enforcing would change (proxy/records/audit.py)."""

from __future__ import annotations

from dataclasses import dataclass, field
from socket import IPPROTO_UDP
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.learn import learn
from dnsproxy.explain.learn.learn import DNS_SERVER, Need, Observation
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT, from_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.explain.learn.learn import Lines
    from dnsproxy.explain.learn.rows import ChangedAnswerRow
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy
    from dnsproxy.wire.addresses import Network

SHOWN: Final = 5  # servers that a warning names


@dataclass(slots=True)
class ChangedAnswers:
    """The rows of `/v1/seen/answers` for one endpoint."""

    stripped: list[Observation] = field(default_factory=list)
    # The names of each server by its address. An empty name means that it was used as a resolver.
    servers: dict[str, list[str]] = field(default_factory=dict)

    @classmethod
    def from_rows(cls, rows: Iterable[ChangedAnswerRow]) -> ChangedAnswers:
        """Sort the rows by their kind."""
        found = cls()
        for row in rows:
            if row.is_stripped:
                found.stripped.append(Observation((row.name,), 0, stripped=(row.address,)))
            else:
                found.servers.setdefault(row.address, []).append(row.name)
        return found

    def add_zone_servers(
        self, lines: Lines, policy: Policy, endpoint: Endpoint, permitted: Sequence[Network]
    ) -> list[str]:
        """Add a line for each server of a zone. Return the addresses of the servers that no line can keep.

        Answers of a server that is allowed by its name open nothing, so that is no way to keep a resolver.
        """
        replaced = []
        addresses_by_name: dict[str, list[str]] = {}
        for address, server_names in self.servers.items():
            if "" in server_names or not _can_be_allowed(address, server_names, policy, endpoint):
                replaced.append(address)
                continue
            for name in server_names:
                addresses_by_name.setdefault(name, []).append(address)

        for name, addresses in addresses_by_name.items():
            private = [text for text in addresses if not name_may_open(from_text(text), tuple(permitted))]
            need = Need(name, DNS_SERVER, 0, tuple(private))
            has_entry = names.from_text(name) in policy.selection(endpoint).dns_server_names
            if has_entry and learn.allows(policy, endpoint, need):
                continue
            # The new line also lets the name resolve.
            for lookup in lines.pop((name, ()), ()):
                need = need._replace(private=(*need.private, *lookup.private))
            lines[name, DNS_SERVER] = [need]
        return replaced


def _can_be_allowed(address: str, server_names: list[str], policy: Policy, endpoint: Endpoint) -> bool:
    """Tell whether each name of a server may get an entry `NAME:53`, being neither denied nor suspicious."""
    query = Observation(tuple(server_names), 1, address, (IPPROTO_UDP, DNS_PORT))
    _, denied = learn.without_denied([query], policy, endpoint)
    return not denied and not learn.doubts([Need(name, DNS_SERVER, 1) for name in server_names])


def server_warnings(addresses: Sequence[str]) -> Iterator[str]:
    """Yield lines about the servers that an endpoint has asked, and that enforcing replaces."""
    if not addresses:
        return
    more = f" and {len(addresses) - SHOWN} more" if len(addresses) > SHOWN else ""
    yield f"It has asked DNS servers that you have not named: {', '.join(addresses[:SHOWN])}{more}."
    yield "  Once it is enforced, the upstream servers answer in their place, and may know other names."
    yield "  To keep a server that you trust, add its address to `dns.servers` in the settings."
