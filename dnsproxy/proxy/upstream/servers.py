"""Upstream servers: their order for each name, and the channels to them.

A name belongs to the route with the longest matching suffix, else to the default servers. The servers of a
route are asked in their written order, unless schedule.py ranks them. A server that is down is asked last.

A query without an answer does not prove that a server is down: the servers of that *name* may be, and any
client can ask for such names. So the server then gets a *probe* for a domain that it must know. The server is
down if that is not answered either. It is asked again with growing pauses, and any answer brings it back.

Some servers answer the questions on a TCP stream one after the other. So a stream is for one endpoint at a
time, and no endpoint waits for the slow names of another. HTTP/2 has no such order, so all endpoints share
one connection until it is full.

A server over HTTPS can *decline* a query because it gets too many. That query is not sent to it again, and no
other one is either, for as long as the server has asked us to pause.
"""

from __future__ import annotations

from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Any, Literal

from dnsproxy.errors import Finding
from dnsproxy.proxy.upstream.pace import Pace
from dnsproxy.proxy.upstream.round_trips import RoundTrips
from dnsproxy.wire.addresses import DNS_PORT, ServerAddress, from_text, inside, network
from dnsproxy.wire.names import ROOT, is_public, labels

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.wire.actions import Sink

Health = Literal["ok", "not asked yet", "no answer yet", "failing"]

FAILURES = 4  # A server is down when a query and two probes have got no answer, and a third probe has left.
_CHECK_NETWORK = "check the network, or correct `upstream.servers` and run `dnsproxy reload`"
FIRST_PAUSE = 0.3  # seconds between two probes
LONGEST_PAUSE = 16.0
DECLINED_PAUSE = 1.0  # seconds from a declined query to the next probe
LIMITED_FOR = 60.0  # seconds after a declined query in which we report that a server limits us
FAILED_DOMAINS = 3  # If names fail in so many domains in a row, the server is to blame and not the names.
FAILING_FOR = 300.0  # seconds after the last of those failures in which we report that
HTTP_CAPACITY = 100  # requests at once, until a server tells its limit (RFC 9113 section 6.5.2)
LOCAL_NETWORKS = tuple(map(network, (
    "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16",
    "::1", "fc00::/7", "fe80::/10",
)))  # fmt: skip


def wants_random_case(address: str, chosen: Mapping[str, bool]) -> bool:
    """Tell whether to ask a server in random letter case; `chosen` is the setting `upstream.random_case`.

    Forgers on the internet cannot reach a local server's path, and some local servers look names up by case.
    """
    return chosen.get(address.partition("%")[0], not inside(from_text(address), LOCAL_NETWORKS))


class Server:
    """One upstream server. The transport keeps `udp` and `tcp` filled with usable channels."""

    def __init__(
        self, address: str, port: int = 53, certificate: str = "", *, random_case: bool = True, path: str = ""
    ) -> None:
        """Take the parts of a ServerAddress. Over TLS, `random_case` would gain nothing."""
        self.address = address
        self.port = port
        self.certificate = certificate
        self.path = path  # of its URL; empty unless it is asked over HTTPS
        self.problem = ""  # why the last connection failed
        self.udp: list[Channel] = []
        self.tcp: list[Channel] = []
        self.random_case = random_case and not certificate
        self.loops = False  # it sends our questions back to us
        self.may_loop = False  # our probe has come back, but maybe a client has only asked the same
        self.exact = self.random_case  # its answers have to repeat the letter case of the question
        self.failures = 0  # questions in a row without an answer
        self.doubted_since = -inf  # when the first of those failed
        self.has_answered = False  # with more than an error, at any time
        self.errors = 0  # the error replies before its first real answer
        self.is_tested = False  # `doctor` waits for the result of a probe
        self.test_result: Literal["answer", "error", "loop", "silence"] = "silence"
        self.retry_at = 0.0  # when to send the next probe
        self.declined_at = -inf  # when it last declined a query
        self.paused_until = 0.0  # It has asked us to send nothing before that.
        self.probed_at = 0.0  # when we last sent a probe
        self.pace = Pace()
        self.round_trips = RoundTrips()
        self.repeat_debt = 0.0  # the early repeats that its answers have not yet paid for
        self.repeated_at = -inf  # when it got the last early repeat
        self.has_open_repeat = False  # It has answered no repeated query since then.
        self.overtaken_at = -inf  # when another server last answered a query that this one had got first
        self.heard_at = -inf  # when it last replied to a probe, or to a query that nobody waited for any more
        self.on_dead_flow: Callable[[Server], None] = lambda _: None  # The transport renews its sockets.
        self.sockets_renewed_at = -inf
        # The domains that have failed here since this server last answered. If it is in only one list, an
        # answer of an earlier server clears them too.
        self.failed_domains: set[tuple[bytes, ...]] = set()
        self._name_failed_at = -inf
        self._turn = 0
        self._turned_at = 0.0

    def __str__(self) -> str:
        return str(ServerAddress(self.address, self.port, self.certificate, self.path))

    @property
    def is_private(self) -> bool:
        """Whether it has a private, link-local or loopback address."""
        return inside(from_text(self.address), LOCAL_NETWORKS)

    @property
    def is_down(self) -> bool:
        """Tell whether this server does not even answer what it must know."""
        return self.failures >= FAILURES

    @property
    def health(self) -> Health:
        """What is known of this server. Only an answer makes it `ok`."""
        if self.is_down:
            return "failing"
        if self.has_answered:
            return "ok"
        return "no answer yet" if self.pace.sent or self.failures or self.errors else "not asked yet"

    def is_limiting(self, now: float) -> bool:
        """Tell whether it has declined a query lately. Such a server answers too often to count as down."""
        return now - self.declined_at < LIMITED_FOR

    def is_silent_since(self, moment: float) -> bool:
        """Tell whether it is down, and has owed a reply since a moment without sending any."""
        return self.is_down and max(self.doubted_since, self.heard_at, self.declined_at) <= moment

    def fails_names(self, now: float) -> bool:
        """Tell whether all names seem to fail there. It may still answer our probes, from its cache."""
        return len(self.failed_domains) >= FAILED_DOMAINS and now - self._name_failed_at < FAILING_FOR

    def note_failed_name(self, name: bytes, now: float) -> None:
        """Note that it has given an error for a wire name, or no reply in time."""
        if now - self._name_failed_at >= FAILING_FOR:
            self.failed_domains.clear()
        self._name_failed_at = now
        if len(self.failed_domains) < FAILED_DOMAINS:
            # `example.com` is a domain, but `printer.lan` and `printer` are only hosts.
            domain_labels = labels(name) if is_public(name) else labels(name)[1:]
            self.failed_domains.add(tuple(domain_labels[-2:]))

    def socket(self, now: float) -> Channel:
        """Return the UDP channel for a question; there has to be one. The questions of a batch share it."""
        if now != self._turned_at:  # A new time means a new batch, which gets the next socket.
            self._turned_at = now
            self._turn += 1
        return self.udp[self._turn % len(self.udp)]

    def stream(
        self, owner: object, avoided: Collection[Channel] = (), *, alive_since: float = 0.0, load: int = 0
    ) -> Channel | None:
        """Return the stream for a question of an endpoint (`owner`), None if there are no streams.

        An endpoint keeps to the stream on which its questions wait, and else takes one on which none waits.
        If the last question on a stream was given up, the server may still work on it.

        A NAT may have forgotten all connections at once. So a retry passes `alive_since`, and prefers a new
        connection to one that has been quiet since then. `load` counts the endpoint's queries in flight.
        """

        # A rank lists what speaks against a stream, with the gravest reason first. Among equals, the stream
        # that brought the latest message wins, so that the others can close.
        def rank(channel: Channel) -> tuple[float, ...]:
            may_be_dead = channel.is_quiet_since(alive_since)
            if channel.pending and channel.owner is owner:
                delays_others = owes_answer = False
                queue_place = 0
            else:
                delays_others = bool(alive_since and channel.pending)  # A retry may be for a slow name.
                owes_answer = channel.answered_at < channel.asked_at and channel.heard_at < channel.asked_at
                queue_place = 1 + len(channel.pending)
            is_unfit = may_be_dead or delays_others
            is_unusable = channel in avoided or channel.is_silent
            return is_unusable, is_unfit, owes_answer, queue_place, -channel.heard_at

        def rank_for_https(channel: Channel) -> tuple[float, ...]:
            is_unusable = channel in avoided or channel.is_silent or not channel.capacity
            may_be_dead = channel.is_quiet_since(alive_since)
            # An endpoint that fills a connection by itself queues there, and the others move on.
            is_full = len(channel.pending) >= channel.capacity
            must_queue = load >= channel.capacity
            is_for_others = is_full != must_queue
            needs_handshake = not channel.opened_at
            return is_unusable, may_be_dead, is_for_others, -channel.heard_at, needs_handshake

        found = min(self.tcp, key=rank_for_https if self.path else rank, default=None)
        if found is not None:
            found.owner = owner
        return found

    def accept_any_case(self) -> None:
        """Take answers with other letters than the question from now on."""
        self.exact = False
        for channel in self.udp:
            channel.exact = False

    def worked(self) -> None:
        """Note an answer."""
        if self.is_down:  # Its absence explains the names that have failed.
            self.failed_domains.clear()
        self.loops = self.may_loop = False
        self.failures = 0

    def replied(self, *, with_error: bool) -> None:
        """Note a reply, which usually shows that the server is alive.

        If the server may forward to us, no reply counts as its first answer. An error then shows nothing at
        all: it is our own, or the server has waited for us in vain.
        """
        if not (self.may_loop or self.has_answered):
            self.has_answered = not with_error
            self.errors += with_error
        if not (with_error and self.may_loop):
            self.worked()

    def replied_to_probe(self, *, with_error: bool) -> None:
        """Note the reply to a probe."""
        if self.test_result == "silence":  # A loop that the probe has revealed remains the result.
            self.test_result = "error" if with_error else "answer"
        self.replied(with_error=with_error)

    def failed(self, now: float) -> None:
        """Note a query without an answer, so that the server gets a probe."""
        self.pace.failed += 1
        if not self.failures:
            self.failures, self.retry_at = 1, now
            self.doubted_since = now

    def declined(self, now: float, pause: float) -> None:
        """Note that the server wants fewer queries, and none for `pause` seconds."""
        self.declined_at = now
        self.paused_until = max(self.paused_until, now + pause)
        # Unlike silence, this cannot be the fault of the name, so no probe has to confirm it.
        self.failures += 1
        self.retry_at = max(self.retry_at, self.paused_until, now + DECLINED_PAUSE)

    def asked(self, now: float, attempt: float = 1.0) -> None:
        """Note a probe. It counts as a failure until an answer comes."""
        first_pause = FIRST_PAUSE
        if (self.round_trips.probed or 0.0) < attempt:
            # A server is down after two pauses. One that is far, but answers within its turn, needs longer.
            round_trip = self.round_trips.usual or 0.0
            first_pause = max(FIRST_PAUSE, min(round_trip, attempt / 2))
        # The pause doubles from the third probe on. The exponent is limited so that it cannot overflow.
        doublings = min(max(self.failures - 2, 0), 10)
        self.retry_at = now + min(first_pause * 2.0**doublings, LONGEST_PAUSE)
        self.probed_at = now
        self.failures += 1


def is_only_for_containers(server: object, servers: Iterable[object]) -> bool:
    """Tell whether this is Docker's resolver ahead of other servers, so that its errors are expected.

    The rules of the dev container keep it from forwarding, and the next server answers all other names.
    """
    first, *others = map(str, servers)
    return str(server) == first == "127.0.0.11:53" and any(other != first for other in others)


class Channel:
    """One upstream socket or stream, with the flights on it by their IDs of two octets.

    With `exact`, an answer counts only if it repeats the letter case of its question.
    """

    __slots__ = (
        "answered_at", "asked_at", "capacity", "connected_at", "exact", "heard_at", "is_silent",
        "is_superseded", "open_probes", "opened_at", "owner", "pending", "probe", "server", "sink", "stream",
    )  # fmt: skip

    def __init__(self, server: Server, sink: Sink, *, stream: bool) -> None:
        self.server = server
        self.sink = sink
        self.stream = stream
        self.exact = server.exact and not stream
        self.pending: dict[bytes, Any] = {}
        self.open_probes: dict[bytes, float] = {}  # when the latest probes without a reply left, by ID
        self.owner: object = None  # of a stream: the endpoint whose questions wait on it
        self.asked_at = 0.0  # for streams
        self.answered_at = 0.0  # 0: not since it was opened
        self.heard_at = 0.0  # when it last brought a message; over UDP, one that answered no flight
        self.opened_at = 0.0  # when its handshake began, or 0 without a connection
        self.connected_at = 0.0  # when its last handshake ended
        self.capacity = HTTP_CAPACITY  # over HTTPS; 0 while the server ends the connection
        self.is_silent = False  # The stream may be dead, and stays open only for its present questions.
        self.is_superseded = False  # Its way to the server may be dead, so a new socket takes its questions.

    def note_probe(self, ident: bytes, now: float) -> None:
        """Note that a probe leaves on this channel. A far server may still answer the ones before it."""
        self.open_probes[ident] = now
        if len(self.open_probes) > FAILURES:
            del self.open_probes[next(iter(self.open_probes))]
        self.server.probed_at = now
        self.server.round_trips.note_probe(ident, now)

    def note_probe_reply(self, ident: bytes, now: float, *, with_error: bool) -> None:
        """Note the reply to one of the open probes."""
        sent_at = self.open_probes.pop(ident)
        self.answered_at = now
        server = self.server
        server.round_trips.note_probe_reply(ident, now, connected_at=self.connected_at, with_error=with_error)
        # A very slow server is still answering old probes while it leaves new queries waiting.
        if sent_at >= server.doubted_since or server.is_tested:
            server.replied_to_probe(with_error=with_error)

    def supersede(self) -> None:
        """Have its questions sent on a new socket too, because the way to the server has changed."""
        self.is_superseded = True
        self.server.round_trips.clear()
        self.server.retry_at = 0.0  # If it counts as down, it is probed at once.
        for flight in self.pending.values():  # They stay pending, since the old way may still work.
            # If the ways to several of its servers have changed, the flight goes back to the first of them.
            if self.server in flight.servers[: flight.attempts]:
                flight.turn_back_to(self.server)
                flight.retry_at = 0.0

    def is_quiet_since(self, moment: float) -> bool:
        """Tell whether the stream has a connection from before a moment, and no message since."""
        return 0 < self.opened_at < moment and self.heard_at < moment


class Routes:
    """The servers for each name. A change of the servers makes a new object."""

    def __init__(
        self, default: Sequence[Server], routes: Mapping[bytes, Sequence[Server]], awaited: str = ""
    ) -> None:
        self.awaited = awaited  # why there is no default server yet, if one may come at any moment
        self._default = tuple(default)
        self._routes = {suffix: tuple(servers) for suffix, servers in routes.items()}

    def __iter__(self) -> Iterator[Server]:
        """Yield every server once."""
        return iter(dict.fromkeys(chain(self._default, *self._routes.values())))

    def same_as(self, other: Routes) -> bool:
        """Tell whether the same servers are asked for every name."""
        return vars(self) == vars(other)

    def absence(self) -> str:
        """Return why we are waiting for a default server, or "" if we are not.

        A local address on which no program listens can still answer, because NAT may lead it elsewhere.
        """
        return "" if any(map(self._is_present, self._default)) else self.awaited

    def _is_present(self, server: Server) -> bool:
        return server.has_answered and not server.failures

    def is_vacant(self, server: Server) -> bool:
        """Tell whether nothing listens at a server's address. Only then is a default server still awaited."""
        return bool(self.absence()) and server in self.of(ROOT)

    def outage(self) -> str:
        """Return the problem if no server answers, or ""."""
        if not all(server.is_down or self.is_vacant(server) for server in self):
            return ""
        named = [f"{server} ({server.problem})" if server.problem else str(server) for server in self]
        return self.absence() or f"no upstream server answers: {', '.join(named)}"

    def findings(self, now: float) -> Iterator[Finding]:
        """Yield one finding if no server answers, and otherwise one for each server that fails."""
        if outage := self.outage():
            yield Finding("no-upstream", "critical", "upstream", outage, _CHECK_NETWORK)
            return
        if awaited := self.absence():  # The servers of `upstream.routes` work.
            yield Finding("no-upstream", "error", "upstream", awaited, _CHECK_NETWORK)
        for server in self:
            fix = _CHECK_NETWORK
            if server.is_limiting(now):
                problem = "has declined queries in the last minute, as with a rate limit"
                fix = "have its operator raise the limit, or add another server to `upstream.servers`"
            elif server.is_down or (server.problem and not server.has_answered):
                problem = f"fails: {server.problem or 'it does not answer'}"
            elif is_only_for_containers(server, self):
                continue
            elif server.errors and not server.has_answered:
                problem = "has replied only with errors so far"
            elif server.fails_names(now):
                problem = "replies, but has failed names in three different domains in a row"
                fix = (
                    "check that server's own connection to the internet, and read its log; if it has only "
                    "inner names, move it to `upstream.routes`"
                )
            else:
                continue
            yield Finding("upstream-failing", "warning", str(server), f"upstream {server} {problem}", fix)

    def are_silent(self, name: bytes) -> bool:
        """Tell whether all servers for a name are down."""
        return all(server.is_down for server in self.configured_for(name))

    def has(self, address: bytes, name: bytes) -> bool:
        """Tell whether port 53 of a packed address is a default server, or one of the route for a name."""
        servers = *self._default, *self.configured_for(name)
        return any(server.port == DNS_PORT and from_text(server.address) == address for server in servers)

    def of(self, name: bytes) -> tuple[Server, ...]:
        """Return the servers for a name, in the order in which to ask them now."""
        servers = self.configured_for(name) if self._routes else self._default
        for server in servers:
            if server.failures:  # This is rare, so most queries are spared the sorting.
                return tuple(sorted(servers, key=lambda each: each.is_down))
        return servers

    def is_in_several_lists(self, server: Server) -> bool:
        """Tell whether different lists have a server, such as the default servers and those of a route."""
        different_lists = {self._default, *self._routes.values()}
        return sum(server in servers for servers in different_lists) > 1

    def known_to(self, server: Server) -> bytes:
        """Return a domain that a server must know: the root, or the first one that is routed to it."""
        routed = (suffix for suffix, servers in self._routes.items() if server in servers)
        return ROOT if server in self._default else next(routed, ROOT)

    def configured_for(self, name: bytes) -> tuple[Server, ...]:
        """Return the servers of the longest suffix, in their written order."""
        if not self._routes:
            return self._default
        at = 0
        while (found := self._routes.get(name[at:])) is None and name[at]:
            at += 1 + name[at]
        return self._default if found is None else found
