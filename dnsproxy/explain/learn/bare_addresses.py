"""What `learn` says about the destinations that no name leads to, under the user's own firewall rules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dnsproxy.explain.own_rules.accepting import accepting_rule
from dnsproxy.explain.status.findings import BYPASSED, UNRECORDED
from dnsproxy.proxy.records.senders import UNKNOWN, in_words
from dnsproxy.util.text import printable
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.explain.learn.rows import RecordRow

_LISTED: Final = 100
_HEADING: Final = (
    "Warning: no name led to these destinations, so your sets will not have them. Add the rules that you "
    "want to your firewall, before it refuses the rest:"
)
_REFUSED_HEADING: Final = (
    "Warning: your firewall rules have refused these destinations, to which no name led. Add a rule only "
    "for those that you trust, unless you have done so since:"
)
_ADD_SENDER: Final = "  These rules admit every sender, so begin each with a match for this client."
_RESTART: Final = (
    "  A service that looked up its name before dnsproxy started needs a restart instead of a rule. "
    "Then learn again, to get its name."
)


class HostWatch(NamedTuple):
    """Whether the daemon records the connections of the host, and what it knows to be missing."""

    is_on: bool = False
    gaps: Sequence[str] = ()

    @classmethod
    def of(cls, findings: Iterable[Mapping[str, Any]], *, is_on: bool) -> HostWatch:
        """Take the gaps from the findings of `/v1/status`."""
        gaps: list[str] = []
        for finding in findings:
            if finding["code"] in (BYPASSED, UNRECORDED):
                gaps += f"Warning: {finding['message']}.", f"  Fix: {finding['fix']}"
        return cls(is_on, gaps)


def is_bare(row: RecordRow) -> bool:
    """Tell whether a row is of a connection to which no name has led, and that no policy denies."""
    return not (row.is_lookup or row.names or row.observation.denial)


def warnings(rows: Sequence[RecordRow], *, is_host: bool) -> Iterator[str]:
    """Yield a rule for each of some bare connections."""
    passed = [row for row in rows if not row.was_refused]
    refused = [row for row in rows if row.was_refused]
    if servers := sorted({row.observation.address for row in passed if row.port_number == DNS_PORT}):
        yield (
            f"Some queries went directly to {', '.join(servers[:_LISTED])}, so their names were not "
            "recorded. Such a server needs no rule once the queries come to the proxy."
        )
    lines = [*_rules(_HEADING, passed), *_rules(_REFUSED_HEADING, refused)]
    if lines:
        yield from lines
        if not is_host:  # The host's packets have a hook of their own.
            yield _ADD_SENDER
        yield _RESTART


def _rules(heading: str, rows: Sequence[RecordRow]) -> Iterator[str]:
    # A rule for another DNS server would open a way around the proxy.
    rows = [row for row in rows if row.port_number != DNS_PORT]
    if not rows:
        return
    yield heading
    for row in sorted(rows[:_LISTED], key=lambda row: (row.observation.address, row.port_number)):
        port = row.observation.port
        if port and row.icmp_type is not None:
            # Unlike an entry, a rule can admit other messages than a ping.
            port = port[0], row.icmp_type
        rule = accepting_rule(row.observation.address, port)
        senders = sorted(set(row.senders) - {UNKNOWN})
        yield f"  {rule}   # by {printable(in_words(senders))}" if senders else f"  {rule}"
    if len(rows) > _LISTED:
        yield f"  These are the last {_LISTED} of {len(rows):,} destinations."
