"""The state of one question on its way upstream: who was asked, and who may still answer."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dnsproxy.proxy.queries import Answer, Query
    from dnsproxy.proxy.upstream.servers import Channel, Server


@dataclass(slots=True, eq=False)
class Flight:
    """One question on its way, and the queries that wait for its answer, the oldest first."""

    queries: list[Query]
    question: bytes  # name in lower case, type and class; before them the query's own server, if it has one
    wire: bytes  # the query as it is sent; the ID changes if a channel has it in use
    servers: tuple[Server, ...]  # in the order in which they are asked
    stream: bool  # over TCP
    sent: list[tuple[Channel, bytes]]  # channels and IDs under which an answer may come
    open: bool = True  # further queries may join
    attempts: int = 0  # also chooses the next server; after the last one, the first comes again
    retry_at: float = 0.0  # when the last attempt is over
    fallback: Answer | None = None  # an error of a server: better than no answer
    mixed: bool = False  # `wire` has the name in random case
    is_second_round: bool = False  # a failed connection has made it start again at the first server
    deadline: float = 0.0  # the earliest one of its queries
    early_step_at: float = inf  # when to ask the schedule for an early step
    transmissions: list[tuple[Channel, float]] = field(default_factory=list)  # with their times; also repeats
    error_channels: tuple[Channel, ...] = ()  # the channel of each unusable reply
    # It has come back to us in a DNS loop, so its answer may be our own denial.
    is_denied_by_us: bool = False

    @property
    def has_asked_all(self) -> bool:
        """Whether each server has had its turn."""
        return self.attempts >= len(self.servers)

    @property
    def is_pending(self) -> bool:
        """Whether any server may still answer."""
        return any(channel.pending.get(ident) is self for channel, ident in self.sent)

    def has_id(self, ident: bytes) -> bool:
        """Tell whether the question was sent with this ID."""
        return any(used_id == ident for _, used_id in self.sent)

    def awaits(self, server: Server) -> bool:
        """Tell whether a server may still answer."""
        return any(used.server is server and used.pending.get(ident) is self for used, ident in self.sent)

    def last_awaited(self) -> Server | None:
        """Return the server that was asked last, of those that may still answer."""
        asked = (channel.server for channel, _ in reversed(self.transmissions))
        return next(filter(self.awaits, asked), None)

    def awaited_servers(self, *, asked_by: float) -> set[Server]:
        """Return the servers that have had the question since a moment or longer, and may still answer."""
        asked = (channel.server for channel, sent_at in self.transmissions if sent_at <= asked_by)
        return set(filter(self.awaits, asked))

    def times_on(self, channel: Channel) -> list[float]:
        """Return when the question was sent on a channel."""
        return [sent_at for used, sent_at in self.transmissions if used is channel]

    def datagrams_to(self, server: Server) -> int:
        """Count the datagrams that a server has got for the oldest query that still waits."""
        channels = (channel for channel, sent_at in self.transmissions if sent_at >= self.queries[0].started)
        return sum(channel.server is server and not channel.stream for channel in channels)

    def note_error(self, channel: Channel, *, is_refusal: bool = False) -> None:
        """Stop waiting for a server whose reply is unusable, unless it may only have refused a repeat."""
        self.error_channels += (channel,)
        # A server with a limit on its queries refuses a repeat at once, and still answers the first datagram.
        # That one may have left on a socket that was replaced since.
        awaited = [used for used, ident in self.sent if used.pending.get(ident) is self]
        sockets = [used for used in awaited if used.server is channel.server and not used.stream]
        owes_reply = any(len(self.times_on(used)) > self.error_channels.count(used) for used in sockets)
        if channel.stream or not (is_refusal and owes_reply):
            self.stop_awaiting(channel.server)

    def stop_awaiting(self, server: Server) -> None:
        """Take no further reply to what a server has been sent so far."""
        for channel, ident in self.sent:
            if channel.server is server and channel.pending.get(ident) is self:
                del channel.pending[ident]

    def turn_back_to(self, server: Server) -> bool:
        """Make a server the next one to be asked. Return False if a reload has removed it."""
        if server not in self.servers:
            return False
        self.attempts = self.servers.index(server)
        return True

    def replace_servers(self, servers: tuple[Server, ...]) -> None:
        """Go on with other servers. An answer of a former one still counts."""
        if self.last_awaited() not in servers:  # So it is too while a flight waits for resolv.conf.
            self.retry_at = 0.0
        asked = [server for server in self.servers[: self.attempts] if server in servers]
        not_asked = [server for server in servers if server not in asked]
        self.servers = (*asked, *not_asked)
        self.attempts = len(asked)
