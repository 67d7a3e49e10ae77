"""All checked connections: from a queued packet to its verdict, within the limits of each endpoint.

A connection is known from the server's SYN-ACK until both sides are released, it is refused, or it expires.
One that is not known is refused, so no limit can let a name pass. Each refusal is reported once.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from dnsproxy.firewall.name_checks import protocols, segment
from dnsproxy.firewall.name_checks.flow import HISTORY, Action, Flow, ForgottenError
from dnsproxy.firewall.name_checks.reader import UnreadableError
from dnsproxy.firewall.name_checks.segment import ACK, FIN, RST, SYN, URG
from dnsproxy.rules.checks import Outcome
from dnsproxy.rules.ports import Check

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable

    from dnsproxy.firewall.name_checks.segment import Segment

IDLE_SECONDS: Final = 7200.0  # a client may download for long before its next request
CLOSED_SECONDS: Final = 60.0  # for the retransmissions of a client that has closed its side
LATE_SECONDS: Final = 5.0  # a repeated SYN-ACK can arrive so long after data that its server has taken
_REASONS_KEPT: Final = 16_384  # of forgotten connections, which are reset only at their next data

# Why a connection is reset although the policy may allow it.
EVICTED: Final = "there was no room for it among the checked connections"
FORGOTTEN: Final = "it repeats lost data, and there was no room to keep the original"
EXPIRED: Final = "it had sent nothing for two hours"
UNKNOWN: Final = "the daemon does not know its beginning, as after a restart"


class Limits(NamedTuple):
    """What one endpoint may take, and all of them together."""

    flows: int = 4096
    memory: int = 16 * 1024 * 1024
    total_flows: int = 65_536
    total_memory: int = 128 * 1024 * 1024
    cpu_share: float = 0.25  # of one core
    cpu_burst: float = 1.0  # seconds


class Connection(NamedTuple):
    """A connection as its client sees it."""

    client: bytes
    client_port: int
    server: bytes
    port: int


class Packet(NamedTuple):
    """A queued packet from its IP header on. `owner` is the key of its client's endpoint, or ""."""

    octets: bytes
    from_client: bool
    audited: bool = False
    owner: str = ""
    is_translated: bool = False  # its destination may be changed on its way


class Verdict(NamedTuple):
    """What happens to a packet. If there is a `replacement`, that goes on instead."""

    action: Action
    replacement: bytes | None = None
    is_excess: bool = False  # its endpoint has no CPU time left


def instead_of_dropping(packet: Packet) -> Action:
    """Return the action for an audited packet. There, a refusal only ends the reading of the connection."""
    return Action.REFUSE if packet.from_client else Action.FORWARD


class Judge(Protocol):
    """The policy for one connection."""

    @property
    def checks(self) -> Collection[Check]:
        """The checks that its port has."""

    def judge(self, check: Check, name: bytes | None, problem: str = "") -> Outcome:
        """Judge and record a name, or the `problem` for which there is none."""

    def passed(self) -> None:
        """Note that the kernel lets the server's packets pass from now on."""


class Policies(Protocol):
    """The rules in force."""

    def judge_for(self, owner: str, connection: Connection, *, is_translated: bool) -> Judge | None:
        """Return the judge of a connection; None if its client has no endpoint."""

    def interrupted(self, owner: str, connection: Connection, reason: str) -> None:
        """Record a connection that is reset for another reason than a name."""


@dataclass(slots=True)
class _Share:
    """The connections of one endpoint, those first that were used least recently, and its CPU time."""

    key: str
    credit: float
    credited_at: float
    open: OrderedDict[Connection, _Entry] = field(default_factory=OrderedDict)
    closed: OrderedDict[Connection, _Entry] = field(default_factory=OrderedDict)
    memory: int = 0

    def __len__(self) -> int:
        return len(self.open) + len(self.closed)


@dataclass(slots=True)
class _Entry:
    flow: Flow
    share: _Share
    used_at: float = 0.0
    memory: int = 0  # as its share has counted it
    is_closed: bool = False
    is_exempt: bool = False  # a rule without a check has come to open it
    judge: Judge | None = None
    check: Check = Check.TLS


class _Recent:
    """The keys that were added within the last LATE_SECONDS, or up to twice as long ago."""

    def __init__(self) -> None:
        self._newer: set[int] = set()
        self._older: set[int] = set()
        self._aged_at = 0.0

    def add(self, key: Hashable) -> None:
        self._newer.add(hash(key))

    def __contains__(self, key: Hashable) -> bool:
        hashed = hash(key)
        return hashed in self._newer or hashed in self._older

    def age(self, now: float) -> None:
        if now >= self._aged_at + LATE_SECONDS:
            self._older, self._newer, self._aged_at = self._newer, set(), now


class Table:
    """Judges packets. It counts the packets that it has `dropped` and the connections `ended`, by reason."""

    def __init__(
        self, policies: Policies, dropped: Counter[str], ended: Counter[str], limits: Limits | None = None
    ) -> None:
        self._policies, self._limits = policies, limits or Limits()
        self._entries: dict[Connection, _Entry] = {}
        self._shares: dict[str, _Share] = {}
        self._last_share: _Share | None = None
        self._recent = _Recent()  # the streams that were read, each as its connection and its start
        self._settled = _Recent()  # the connections that have passed, or whose refusal was reported
        self._reasons: OrderedDict[Connection, str] = OrderedDict()  # why others were forgotten
        self.memory = 0
        self.dropped, self.ended = dropped, ended

    def __len__(self) -> int:
        return len(self._entries)

    def judge(self, packet: Packet, now: float) -> Verdict:
        """Return the verdict on a packet. Call `charge` afterwards."""
        self._last_share = share = self._share(packet.owner, now)
        found = segment.read(packet.octets)
        if found is None:
            verdict = self._drop("malformed")
        elif not self._has_credit(share, found, packet, now):
            verdict = self._drop("cpu")._replace(is_excess=True)
        elif found.flags & (SYN | ACK) == SYN:
            # TCP Fast Open: the client sends the data again after the handshake.
            verdict = Verdict(Action.EMPTY, segment.without_data(found))
        elif packet.from_client:
            verdict = self._from_client(found, packet, share, now)
        else:
            verdict = self._from_server(found, share, now)
        if packet.audited and verdict.action is Action.DROP:
            return verdict._replace(action=instead_of_dropping(packet))
        return verdict

    def charge(self, seconds: float) -> None:
        """Take the CPU time of the last packet from the credit of its endpoint."""
        if self._last_share is not None:
            self._last_share.credit -= seconds

    def has_allowed_name(self, packet: Packet) -> bool:
        """Tell whether a client's packet continues a connection that has shown an allowed name."""
        found = segment.read(packet.octets)
        if found is None:
            return False
        entry = self._entries.get(Connection(found.source, found.source_port, found.target, found.port))
        reader = entry.flow.reader if entry else None
        return reader is not None and reader.names > 0

    def expire(self, now: float) -> None:
        """Forget the connections that have been idle for too long."""
        self._recent.age(now)
        self._settled.age(now)
        for share in list(self._shares.values()):
            for entries, seconds in (share.closed, CLOSED_SECONDS), (share.open, IDLE_SECONDS):
                while entries and next(iter(entries.values())).used_at + seconds <= now:
                    self._give_up(next(iter(entries)), EXPIRED)
            if not share and self._refill(share, now) == self._limits.cpu_burst:
                del self._shares[share.key]

    def _drop(self, reason: str) -> Verdict:
        self.dropped[reason] += 1
        return Verdict(Action.DROP)

    def _from_server(self, found: Segment, share: _Share, now: float) -> Verdict:
        connection = Connection(found.target, found.port, found.source, found.source_port)
        entry = self._entries.get(connection)
        if found.flags & SYN:
            return self._open(connection, entry, found, share, now)
        if entry is None or not found.flags & ACK:
            return Verdict(Action.FORWARD)  # the client's next data is refused
        action = Action.PASS_BOTH
        if not entry.is_exempt:
            action = entry.flow.from_server(found.number, found.acknowledged, found.data)
        if action is Action.DROP:
            return self._drop("order")
        if action is not Action.FORWARD and entry.judge is not None:
            entry.judge.passed()
        if action is Action.PASS_BOTH:
            self._forget(connection)
            self._settled.add(connection)
        return Verdict(action)

    def _open(
        self, connection: Connection, entry: _Entry | None, found: Segment, share: _Share, now: float
    ) -> Verdict:
        starts = found.acknowledged, (found.number + 1) % 2**32
        if entry is not None and (entry.flow.start, entry.flow.server_start) != starts:
            self._forget(connection)
        # If a forgotten stream could begin again, we would read other octets than the server has.
        if connection not in self._entries and (connection, found.acknowledged) not in self._recent:
            self._reasons.pop(connection, None)
            self._file(connection, _Entry(Flow(*starts), share), now)
        # Multipath TCP could give the server the octets of this connection in another order than we read.
        return Verdict(Action.FORWARD, segment.without_multipath(found))

    def _from_client(self, found: Segment, packet: Packet, share: _Share, now: float) -> Verdict:
        if found.flags & SYN:
            return self._drop("malformed")
        connection = Connection(found.source, found.source_port, found.target, found.port)
        entry = self._entries.get(connection)
        if entry is None:
            if not (found.data or found.flags & URG):
                return Verdict(Action.FORWARD)
            # The kernel ignores the refusal of a packet that has waited while its connection passed.
            if connection in self._reasons or connection not in self._settled:
                self._interrupt(connection, packet, self._reasons.pop(connection, UNKNOWN))
            return Verdict(Action.REFUSE)
        self._forget(connection)  # it stays forgotten if anything below fails
        if entry.judge is None:
            # Only now is the MAC address known, by which the firewall has chosen the endpoint.
            entry.share = share
        action = Action.FORWARD
        if (found.data or found.flags & URG) and not entry.is_exempt:
            action = self._read(connection, entry, found, packet)
        if action is Action.REFUSE:
            self._settled.add(connection)
        else:
            entry.is_closed |= bool(found.flags & (FIN | RST))
            self._file(connection, entry, now)
        if action is Action.DROP:
            return self._drop("order")
        return Verdict(action, segment.without_data(found) if action is Action.EMPTY else None)

    def _read(self, connection: Connection, entry: _Entry, found: Segment, packet: Packet) -> Action:
        if entry.judge is None:
            if found.number != entry.flow.start or not found.data:
                return Action.DROP
            entry.judge = self._policies.judge_for(
                entry.share.key, connection, is_translated=packet.is_translated
            )
            if entry.judge is None:
                self._interrupt(connection, packet, UNKNOWN)
                return Action.REFUSE
            entry.check, entry.flow.reader = protocols.choose(entry.judge.checks, found.data[0])
        judge = entry.judge
        self._recent.add((connection, entry.flow.start))

        def admits(name: bytes | None, problem: str = "") -> bool:
            outcome = judge.judge(entry.check, name, problem)
            # The policy is in audit mode a moment before the kernel is.
            return outcome is Outcome.ALLOWED or (outcome is Outcome.AUDITED and not packet.audited)

        problem = "it has urgent data"  # the server would take one octet out of the stream
        if not found.flags & URG:
            try:
                return entry.flow.from_client(found, admits)
            except ForgottenError:
                self.ended["evicted"] += 1
                self._interrupt(connection, packet, FORGOTTEN)
                return Action.REFUSE
            except UnreadableError as error:
                problem = str(error)
        entry.is_exempt = admits(None, problem)
        return Action.FORWARD if entry.is_exempt else Action.REFUSE

    def _interrupt(self, connection: Connection, packet: Packet, reason: str) -> None:
        self._settled.add(connection)
        if not packet.audited:  # there, a refusal resets nothing
            self._policies.interrupted(packet.owner, connection, reason)

    # --- Limits ---

    def _share(self, key: str, now: float) -> _Share:
        if key not in self._shares:
            self._shares[key] = _Share(key, self._limits.cpu_burst, now)
        return self._shares[key]

    def _has_credit(self, share: _Share, found: Segment, packet: Packet, now: float) -> bool:
        """Tell whether an endpoint has CPU time left for a packet. If not, dropping it costs nothing."""
        # A server's answer usually ends the work on its connection, so it may overdraw the credit.
        is_answer = not (packet.from_client or found.flags & SYN)
        if self._refill(share, now) > (-self._limits.cpu_burst if is_answer else 0):
            return True
        self._last_share = None
        return False

    def _refill(self, share: _Share, now: float) -> float:
        earned = (now - share.credited_at) * self._limits.cpu_share
        share.credit, share.credited_at = min(share.credit + earned, self._limits.cpu_burst), now
        return share.credit

    def _file(self, connection: Connection, entry: _Entry, now: float) -> None:
        """Enter a connection as the last one used, and make room for it."""
        share, limits = entry.share, self._limits
        entry.used_at, entry.memory = now, entry.flow.memory
        self._entries[connection] = (share.closed if entry.is_closed else share.open)[connection] = entry
        share.memory += entry.memory
        self.memory += entry.memory
        if len(share) > limits.flows:
            self._evict(share)
        if len(self._entries) > limits.total_flows:
            self._evict(max(self._shares.values(), key=len))
        if share.memory > limits.memory:
            self._shrink(share)
        if self.memory > limits.total_memory:
            self._shrink(max(self._shares.values(), key=lambda other: other.memory))

    def _shrink(self, share: _Share) -> None:
        """Free a quarter of an endpoint's memory: first the old part of long histories, then connections.

        The last octets of each connection stay longest, because only those can still be under way.
        """
        goal, kept = share.memory * 3 // 4, HISTORY
        entries = *share.closed.values(), *share.open.values()
        while kept and share.memory > goal:
            kept //= 2
            for entry in entries:
                if entry.memory > kept:
                    entry.flow.history.keep_last(kept)
                    freed, entry.memory = entry.memory - entry.flow.memory, entry.flow.memory
                    share.memory -= freed
                    self.memory -= freed
        while share.memory > goal:
            self._evict(share)

    def _evict(self, share: _Share) -> None:
        self.ended["evicted"] += not share.closed
        self._give_up(next(iter(share.closed or share.open)), EVICTED)

    def _give_up(self, connection: Connection, reason: str) -> None:
        """Forget a connection, and keep the reason for its next data."""
        if not self._entries[connection].is_closed:
            self._reasons[connection] = reason
            if len(self._reasons) > _REASONS_KEPT:
                self._reasons.popitem(last=False)
        self._forget(connection)

    def _forget(self, connection: Connection) -> None:
        entry = self._entries.pop(connection)
        share = entry.share
        del (share.closed if entry.is_closed else share.open)[connection]
        share.memory -= entry.memory
        self.memory -= entry.memory
