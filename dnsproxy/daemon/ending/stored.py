"""The two memos of state.db that let the next process go on ending connections. Both are JSON."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.daemon.ending.fillers import Filler
from dnsproxy.daemon.ending.losses import Doubt, Losses
from dnsproxy.linux.flows import Direction, Tracked
from dnsproxy.wire.addresses import from_text, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

FILLERS: Final = "fillers"  # A start needs them if an endpoint was removed or freed meanwhile.
WITHDRAWN: Final = "withdrawn"


def pack_fillers(fillers: Iterable[Filler]) -> bytes | None:
    """Return the value of the memo FILLERS, or None if it would be empty."""
    rows = sorted(fillers)
    return json.dumps(rows).encode() if rows else None


def unpack_fillers(value: bytes) -> list[Filler]:
    """Read the value of the memo FILLERS."""
    return list(map(_filler, json.loads(value)))


def pack_withdrawn(losses: Losses, ended: Mapping[Tracked, float]) -> bytes | None:
    """Return the value of the memo WITHDRAWN, or None if it would be empty."""
    if not losses:
        return None
    by_filler: dict[Filler, dict[str, str]] = {}
    for address, doubts in losses.items():
        for filler, doubt in doubts.items():
            by_filler.setdefault(filler, {})[to_text(address)] = doubt.value
    flows = [(_as_row(flow.original), _as_row(flow.reply), until) for flow, until in ended.items()]
    return json.dumps({"addresses": list(by_filler.items()), "ended": flows}).encode()


def unpack_withdrawn(value: bytes) -> tuple[Losses, dict[Tracked, float]]:
    """Read the value of the memo WITHDRAWN."""
    content, losses = json.loads(value), Losses()
    for row, addresses in content["addresses"]:
        filler = _filler(row)
        for address, doubt in addresses.items():
            losses.setdefault(from_text(address), {})[filler] = Doubt(doubt)
    ended = {}
    for original, reply, until in content["ended"]:
        ended[Tracked(_direction(original), _direction(reply), mark=0, zone=b"")] = float(until)
    return losses, ended


def _filler(row: list[Any]) -> Filler:
    key, sets, is_enforced, is_host, networks, macs = row
    set_ids = tuple((family, table, name) for family, table, name in sets)
    return Filler(key, set_ids, is_enforced, is_host, tuple(networks), tuple(macs))


def _as_row(packets: Direction) -> tuple[int, str, int, str, int]:
    protocol, source, source_port, target, port = packets
    return protocol, to_text(source), source_port, to_text(target), port


def _direction(row: list[Any]) -> Direction:
    protocol, source, source_port, target, port = row
    return Direction(protocol, from_text(source), source_port, from_text(target), port)
