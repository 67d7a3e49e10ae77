"""What an endpoint was refused lately, as `why` reads and shows it."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.explain.why.causes import on_port
from dnsproxy.explain.why.evidence import Evidence
from dnsproxy.explain.why.targets import Target
from dnsproxy.proxy.records.seen_entries import SeenConnection, SeenName, subject_of
from dnsproxy.proxy.records.senders import in_words
from dnsproxy.rules import icmp
from dnsproxy.sources.clients.singling import is_one_machine
from dnsproxy.util.times import relative
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.proxy.records.machines import MachineRecord
    from dnsproxy.rules.compiled import Port


Refusal: TypeAlias = SeenName | SeenConnection

RECENT: Final = 3_600.0  # seconds in which a refusal counts for the answer
SHOWN: Final = 8  # lines of one kind, and endpoints that are looked at
NAMED: Final = 3  # machines in one line


def refusals_of(state: Daemon, key: str) -> list[Refusal]:
    """Return the names and connections that an endpoint was refused, the last one first.

    In audit mode nothing is refused.
    """
    seen = state.seen
    found: list[Refusal] = [*seen.names(key), *seen.connections(key)]
    return sorted((each for each in found if not each.audited), key=lambda each: -each.last)


def target_of(state: Daemon, refusal: Refusal) -> Target:
    """Return a refusal as a target."""
    if isinstance(refusal, SeenName):
        return Target(name=refusal.name)
    if refusal.server_name:
        return Target(name=refusal.server_name, port=port_of(state, refusal))
    return Target(address=refusal.address, port=port_of(state, refusal))


def port_of(state: Daemon, refusal: SeenConnection) -> Port:
    """Return the port of a refused connection, or its ICMP type."""
    if refusal.protocol in icmp.TYPES:
        return refusal.protocol, state.surroundings.icmp_type(refusal.address, refusal.protocol)
    return refusal.protocol, refusal.port


def same_port(refusal: SeenConnection, port: Port | None) -> bool:
    """Tell whether a refusal is about a port. None matches any port, and all ICMP messages count as equal."""
    return (
        port is None
        or port == (refusal.protocol, refusal.port)
        or {port[0], refusal.protocol} <= icmp.TYPES.keys()
    )


def is_about(refusal: Refusal, target: Target) -> bool:
    """Tell whether a refusal is about a target."""
    if isinstance(refusal, SeenName):
        return refusal.name == target.name
    same = refusal.address == target.address or target.name in (*refusal.names, refusal.server_name or None)
    return same and same_port(refusal, target.port)


def crowds(state: Daemon) -> dict[str, list[MachineRecord]]:
    """Return the records of the machines that share an endpoint with others, by the key of that."""
    table = state.endpoints()
    by_endpoint = state.seen.machines.by_endpoint(table)
    return {key: records for key, records in by_endpoint.items() if not is_one_machine(table.claims[key])}


def times_of(records: Sequence[MachineRecord], entry: Refusal) -> dict[bytes, float]:
    """Return the addresses of the machines that have a share in an entry, each with its last time."""
    subject = subject_of(entry)
    if isinstance(entry, SeenName) and entry.audited:
        return {each.address: each.asked[entry.name] for each in records if entry.name in each.asked}
    return {each.address: each.refusals[subject].last for each in records if subject in each.refusals}


def machines_of(records: Sequence[MachineRecord], entry: Refusal) -> list[str]:
    """Return the addresses of the machines that have a share in an entry, the last one first."""
    return last_first(times_of(records, entry))


def last_first(times: Mapping[bytes, float]) -> list[str]:
    """Return some packed addresses as text, in the order of their times."""
    return [addresses.to_text(address) for address in sorted(times, key=times.__getitem__, reverse=True)]


def refusal_evidence(state: Daemon, key: str, refusals: Iterable[Refusal]) -> Iterator[Evidence]:
    """Yield a line for each of the first few among some refusals of an endpoint."""
    records = crowds(state).get(key, [])
    for each in islice(refusals, SHOWN):
        told = refusal_text(state, each)
        if senders := state.seen.senders(key, each):
            told += f" from {in_words(senders)}"
        if not state.machine_in_question and (machines := machines_of(records, each)):
            others = f" and {len(machines) - NAMED} more" if len(machines) > NAMED else ""
            told += f" from {', '.join(machines[:NAMED])}{others}"
        times = "once," if each.times == 1 else f"{each.times} times, last"
        reason = f": {each.reason}" if isinstance(each, SeenConnection) and each.reason else ""
        yield Evidence("refused", f"{told}, {times} {relative(state.clock() - each.last)}{reason}")


def shared_address_lines(attempt: SeenConnection | None, name: bytes) -> Iterator[Evidence]:
    """Yield a line if a refused connection may have been for another name. Only a check sees the name."""
    others = [plain(other) for other in attempt.names if other != name] if attempt else []
    if others:
        yield Evidence(
            "shared", f"the connection may have been for another name there: {', '.join(others[:SHOWN])}"
        )


def refusal_text(state: Daemon, refusal: Refusal) -> str:
    """Return what was refused, in words."""
    if isinstance(refusal, SeenName):
        return plain(refusal.name)
    text = f"{addresses.to_text(refusal.address)} {on_port(port_of(state, refusal))}"
    if refusal.server_name is None:  # No check has refused its name. An empty name means that it had none.
        return text
    return (
        f"{text} as {plain(refusal.server_name)}" if refusal.server_name else f"{text} without a server name"
    )


def plain(name: bytes) -> str:
    """Return a wire name as people write it."""
    return "." if name == names.ROOT else names.to_text(name).removesuffix(".")
