"""The `Reach` of each grant in the state on disk: three memos, each by the number of the grant.

They are apart because each began in another release, and an earlier release has to find its own unchanged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from pydantic import TypeAdapter

from dnsproxy.rules.clients import from_text
from dnsproxy.sources.reach import Grantees, Reach
from dnsproxy.util.stored import skipping_unreadable

if TYPE_CHECKING:
    from collections.abc import Mapping

CONTAINERS_MEMO: Final = "grant-holders"
CLIENTS_MEMO: Final = "grant-clients"
REACH_MEMO: Final = "grant-reach"  # all other fields
MEMOS: Final = CONTAINERS_MEMO, CLIENTS_MEMO, REACH_MEMO


class RestoredReaches(NamedTuple):
    """The reaches that could be read, by the number of their grant."""

    by_number: dict[int, Reach]
    is_complete: bool


def pack(reaches: Mapping[int, Reach]) -> dict[str, dict[int, object]]:
    """Return the value of each memo, ready for JSON."""
    memos: dict[str, dict[int, object]] = {key: {} for key in MEMOS}
    for number, reach in reaches.items():
        if reach.container:
            memos[CONTAINERS_MEMO][number] = reach.container
        if reach.grantees:
            holder, clients, is_part = reach.grantees
            memos[CLIENTS_MEMO][number] = holder, sorted(clients), is_part
        if (rest := reach._replace(container="", grantees=None)) != Reach():
            memos[REACH_MEMO][number] = rest
    return memos


def unpack(memo: Mapping[str, bytes]) -> RestoredReaches:
    """Read the memos. One that is damaged leaves the others usable."""
    reaches: dict[int, Reach] = {}
    unread = set(MEMOS)
    with skipping_unreadable(REACH_MEMO):
        stored = TypeAdapter(dict[int, Reach]).validate_json(memo.get(REACH_MEMO, b"{}"))
        for reach in stored.values():
            for client in filter(None, (reach.machine, reach.mac)):
                from_text(client)  # An invalid one would otherwise fail in each change of the rules.
        reaches = stored
        unread.remove(REACH_MEMO)
    with skipping_unreadable(CONTAINERS_MEMO):
        containers = TypeAdapter(dict[int, str]).validate_json(memo.get(CONTAINERS_MEMO, b"{}"))
        for number, container in containers.items():
            reaches[number] = reaches.get(number, Reach())._replace(container=container)
        unread.remove(CONTAINERS_MEMO)
    with skipping_unreadable(CLIENTS_MEMO):
        clients = TypeAdapter(dict[int, Grantees]).validate_json(memo.get(CLIENTS_MEMO, b"{}"))
        for number, grantees in clients.items():
            reaches[number] = reaches.get(number, Reach())._replace(grantees=grantees)
        unread.remove(CLIENTS_MEMO)
    return RestoredReaches(reaches, is_complete=not unread)
