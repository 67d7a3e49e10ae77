"""What `status` and `why` say about addresses that we cannot take out of the user's sets."""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import Finding
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.namemanager.plan import Plan


SHOWN: Final = 10


class Leftover(NamedTuple):
    """An address that no name needs any more. `name` has brought it, and has a final dot."""

    address: bytes
    name: str
    text: str
    command: str  # that removes the address


def findings(plan: Plan) -> Iterator[Finding]:
    """Yield a warning for each of the first leftovers, and one for the rest."""
    found = list(leftovers(plan))
    for leftover in found[:SHOWN]:
        yield Finding("set-warning", "warning", "sets", leftover.text, leftover.command)
    if len(found) > SHOWN:
        message = f"{len(found)} merged addresses stay in all; remove these to see the next ones"
        yield Finding("set-warning", "warning", "sets", message, "dnsproxy status")


def leftovers(plan: Plan) -> Iterator[Leftover]:
    """Yield the addresses that would have left their sets if they had not been merged into ranges."""
    for spec, merged in plan.kernel.merged.items():
        by_range: dict[str, list[bytes]] = {}
        for address, (_, around) in merged.items():
            by_range.setdefault(around, []).append(address)
        for around, ours in by_range.items():
            command = _split_command(spec, around, ours)
            for address in ours:
                if plan.is_wanted(spec, address):
                    continue
                name, _ = merged[address]
                text = (
                    f"{to_text(address)} ({name.removesuffix('.')}) stays in the set {spec}, because it was "
                    f"merged into the range {around}; to remove it, run `{command}`"
                )
                yield Leftover(address, name, text, command)


def _split_command(spec: SetSpec, around: str, ours: list[bytes]) -> str:
    """Return the command that takes our addresses out of a range. We then add those that are still needed.

    It replaces the whole range, because older versions of nft cannot delete a part of one.
    """
    first, last = map(ip_address, around.split("-"))
    as_address = type(first)
    start, rest = int(first), []
    # Collect the pieces between our addresses. The address behind the range ends the last piece.
    for gap in (*sorted(map(int.from_bytes, ours)), int(last) + 1):
        if gap == start + 1:
            rest.append(str(as_address(start)))
        elif gap > start:
            rest.append(f"{as_address(start)}-{as_address(gap - 1)}")
        start = gap + 1
    command = f"nft delete element {spec} '{{ {around} }}'"
    if rest:
        command += f" && nft add element {spec} '{{ {', '.join(rest)} }}'"
    return command
