"""Who has sent a refused query or connection on this host. `observe/senders.py` asks the kernel."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.endpoints import HOST_KEY
from dnsproxy.util.text import printable

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from dnsproxy.rules.snapshot import InForce

SENDERS: Final = 32  # of one name or connection
FORWARDED_NAMES: Final = 1_000  # whose forwarder is remembered
SHOWN: Final = 5  # in one line
# Queries of one endpoint in a second whose sender is looked for. A flood of one name leaves room for others.
LOOKUPS: Final = 1_000
LOOKUPS_OF_NAME: Final = 100

# A socket with Accept=yes names each instance by a counter, and the addresses or the process of its peer.
_INSTANCE_OF_CONNECTION: Final = re.compile(r"@\d+(-([\d_]+|[^-]+:\d+)){2,}\.service$")
# Each login has a scope of its own, and systemd-run makes up a new name for each command.
_TRANSIENT: Final = re.compile(r".*\.scope|run-[pru][\da-f]+(-i\d+)?\.service")


class Sender(NamedTuple):
    """A systemd unit and a user. Each is empty if it is not known."""

    unit: str = ""
    user: str = ""

    def __str__(self) -> str:
        if self.unit and self.user:
            return printable(f"{self.unit} ({self.user})")
        if self.user:
            return printable(f"the user {self.user}")
        return printable(self.unit) or "an unknown sender"

    @classmethod
    def from_json(cls, row: Mapping[str, str | None]) -> Sender:
        """Read a sender in an event, or in an answer of the admin API."""
        return cls(row["unit"] or "", row["user"] or "")


class Forwarder(Sender):
    """A resolver of this host. It asks for somebody else, who stays unknown."""

    __slots__ = ()


UNKNOWN: Final = Sender()


def in_words(senders: Iterable[Sender]) -> str:
    """Return some senders as a part of one line."""
    listed = list(dict.fromkeys(senders))
    more = f" and {len(listed) - SHOWN} more" if len(listed) > SHOWN else ""
    shown = listed[:SHOWN]
    if any(sender.unit for sender in shown):
        return ", ".join(map(_beside_units, shown)) + more
    return ", ".join(map(str, shown)) + more


def _beside_units(sender: Sender) -> str:
    """Return a sender for a list with units, in which "the user root" would seem to describe the next one."""
    if sender.user and not sender.unit:
        return printable(f"an unknown program ({sender.user})")
    return str(sender)


def remember(senders: dict[Sender, float], sender: Sender, now: float) -> None:
    """Note when a sender was last seen. Beyond the limit, the oldest one goes, a transient unit first."""
    if "@" in sender.unit:  # The instances that a socket starts for its connections count as one unit.
        sender = Sender(_INSTANCE_OF_CONNECTION.sub("@.service", sender.unit), sender.user)
    senders[sender] = now
    if len(senders) > SENDERS:
        del senders[min(senders, key=lambda each: (not _TRANSIENT.fullmatch(each.unit), senders[each]))]


class QuerySenders:
    """Limits the search for the senders of queries, which costs more than the queries themselves.

    `endpoints` are the keys of those whose programs run on this host. `find` takes the sink and the peer of a
    query, and returns None for a query of the daemon itself.
    """

    def __init__(self) -> None:
        self.endpoints: Collection[str] = ()
        self.find: Callable[[object, object, float], Sender | None] = lambda _sink, _peer, _now: None
        self.on_rules: Callable[[InForce], None] = lambda _force: None
        self.forwarders: dict[bytes, Forwarder] = {}  # by name, if a resolver was the last to ask for it
        self._of_endpoint: Counter[str] = Counter()  # the lookups in this second
        self._of_name: Counter[tuple[str, bytes]] = Counter()
        self._second_ends = 0.0

    def has_room(self, endpoint: str, name: bytes, now: float) -> bool:
        """Tell whether the sender of one more query for a name would be looked for."""
        if now >= self._second_ends:
            self._of_endpoint.clear()
            self._of_name.clear()
            self._second_ends = now + 1.0
        return self._of_endpoint[endpoint] < LOOKUPS and self._of_name[endpoint, name] < LOOKUPS_OF_NAME

    def of(self, endpoint: str, name: bytes, sink: object, peer: object, now: float) -> Sender | None:
        """Return the sender of a query that has no reply yet; None if its endpoint is not on this host."""
        if endpoint not in self.endpoints:
            return None
        if not self.has_room(endpoint, name, now):
            return UNKNOWN
        self._of_endpoint[endpoint] += 1
        self._of_name[endpoint, name] += 1
        sender = self.find(sink, peer, now)
        if endpoint == HOST_KEY and sender not in (None, UNKNOWN):
            self.forwarders.pop(name, None)
            if isinstance(sender, Forwarder):
                self.forwarders[name] = sender
            if len(self.forwarders) > FORWARDED_NAMES:
                del self.forwarders[next(iter(self.forwarders))]
        return UNKNOWN if isinstance(sender, Forwarder) else sender
