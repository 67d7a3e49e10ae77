"""The names and connections that endpoints were refused lately, or would have been without audit mode."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Literal, TypeAlias

from dnsproxy.admin.state import TEXT_COST, Row, State, Steps, Time, in_steps, names_as_text
from dnsproxy.firewall.elements import PROTOCOLS
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from dnsproxy.proxy.seen import SeenConnection, SeenName

Outcome: TypeAlias = Literal["denied", "audited"]


@dataclass
class CauseRow(Row):
    """The rule that denies a name, and its place as `file:line`."""

    policy: str
    path: str
    text: str
    at: str


@dataclass
class SeenNameRow(Row):
    """A name that an endpoint asked for; `audited`: it was answered. `rule` null: no rule is about it."""

    type: Literal["name"]
    endpoint_id: str
    name: str
    verdict: Outcome
    count: int
    first_time: Time | None
    last_time: Time | None
    reason: str
    rule: CauseRow | None


@dataclass
class SeenConnectionRow(Row):
    """A connection that an endpoint tried to make, with names that it knew for the address.

    `port` is 0 where the protocol has none.
    """

    type: Literal["connection"]
    endpoint_id: str
    address: str
    protocol: str
    port: int
    names: list[str]
    verdict: Outcome
    count: int
    first_time: Time | None
    last_time: Time | None


def seen(state: State, endpoint: str | None = None, most: int | None = None) -> Steps:
    """List `most` names of each endpoint and then as many connections, the last ones first."""
    memory = state.exchange.seen
    return in_steps(
        chain.from_iterable(
            chain(
                ((2 * TEXT_COST, [_name(state, key, each)]) for each in memory.names(key)[:most]),
                (
                    ((2 + len(each.names)) * TEXT_COST, [_connection(state, key, each)])
                    for each in memory.connections(key)[:most]
                ),
            )
            for key in state.keys(endpoint)
        )
    )


def _name(state: State, key: str, each: SeenName) -> SeenNameRow:
    rule = each.verdict.rule
    return SeenNameRow(
        type="name",
        endpoint_id=key,
        name=names.to_text(each.name),
        verdict=_outcome(each),
        count=each.times,
        first_time=state.time(each.first),
        last_time=state.time(each.last),
        reason=each.verdict.reason,
        rule=None
        if rule is None
        else CauseRow(rule.policy, rule.path, rule.text, f"{rule.file}:{rule.line}"),
    )


def _connection(state: State, key: str, each: SeenConnection) -> SeenConnectionRow:
    return SeenConnectionRow(
        type="connection",
        endpoint_id=key,
        address=addresses.to_text(each.address),
        protocol=PROTOCOLS.get(each.protocol, str(each.protocol)),
        port=each.port,
        names=names_as_text(each.names),
        verdict=_outcome(each),
        count=each.times,
        first_time=state.time(each.first),
        last_time=state.time(each.last),
    )


def _outcome(each: SeenName | SeenConnection) -> Outcome:
    return "audited" if each.audited else "denied"
