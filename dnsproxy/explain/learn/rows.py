"""The rows of `/v1/seen` and `/v1/seen/answers`, with the fields that `learn` needs."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from dnsproxy.explain.learn.learn import Observation, read_ports
from dnsproxy.proxy.records.senders import Sender
from dnsproxy.rules import icmp

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordRow:
    """The lookups of one name, or the connections to one port of an address, and what became of them."""

    observation: Observation
    was_refused: bool = False  # This is the last verdict. Otherwise it passed, because of an audit.
    in_timed_audit: bool = False  # It was needed during a timed audit, whatever its last verdict is.
    senders: tuple[Sender, ...] = ()  # They are known only for the programs of this host.
    may_be_variant: bool = False  # The search list of a resolver seems to have made this name.
    port_number: int = 0  # of a connection; 0 where the protocol has no ports
    icmp_type: int | None = None  # of the last ICMP message, if that was no ping

    @classmethod
    def from_json(cls, row: Mapping[str, Any]) -> RecordRow:
        """Read a row of `/v1/seen`."""
        return cls(
            observation=_read_lookup(row) if row["type"] == "name" else _read_connection(row),
            was_refused=row["verdict"] == "denied",
            in_timed_audit="in-audit" in row,
            senders=tuple(map(Sender.from_json, row.get("senders", ()))),
            may_be_variant="wanted-name" in row,
            port_number=row.get("port", 0),
            icmp_type=row.get("icmp-type"),
        )

    @property
    def is_lookup(self) -> bool:
        """Whether it is about lookups, and not about connections."""
        return self.observation.port is None

    @property
    def is_from_audit(self) -> bool:
        """Whether `learn` can take it. A row from a timed audit may have been refused then, or since."""
        return not self.was_refused or self.in_timed_audit

    @property
    def names(self) -> tuple[str, ...]:
        """The name of a lookup, or the names that have led to the address of a connection."""
        return self.observation.names

    def with_names(self, names: Iterable[str]) -> RecordRow:
        """Return the same connections, as if other names had led to their address."""
        return replace(self, observation=self.observation._replace(names=tuple(names)))


def _read_lookup(row: Mapping[str, Any]) -> Observation:
    return Observation(
        names=(row["name"],),
        times=row["count"],
        denial=row.get("denied-by") or "",
        open_ports=tuple(row.get("open-ports") or ()),
    )


def _read_connection(row: Mapping[str, Any]) -> Observation:
    (port,) = read_ports(f"{row['port']}/{row['protocol'].upper()}")
    # Of all ICMP messages, an entry can allow only a ping, which is the only request in common use.
    port = next((ping for ping in icmp.PINGS if ping[0] == port[0]), port)
    return Observation(
        names=tuple(row["names"]),
        times=row["count"],
        address=row["address"],
        port=port,
        denial=row.get("denied-by") or "",
        checks=tuple(row.get("checks") or ()),
    )


class ChangedAnswerRow(NamedTuple):
    """An answer that an endpoint got in audit mode, and would not get in this form once it is enforced.

    If it `is_stripped`, the answers for the name would lose the address. Otherwise the upstream servers would
    answer in place of the DNS server at the address. Then the name is that of the server, or empty if the
    endpoint has used it as a resolver.
    """

    name: str
    address: str
    is_stripped: bool

    @classmethod
    def from_json(cls, row: Mapping[str, Any]) -> ChangedAnswerRow:
        """Read a row of `/v1/seen/answers`."""
        return cls(row["name"] or "", row["address"], is_stripped=row["change"] == "stripped")
