"""The state of each record, noted in an annotation of its object: `HOST WRITER ROW`.

It is not in the status, because the original's CRD drops unknown fields there. A note is replaced only by a
leader that knows it, and with the resource version as a guard. So of two controllers, one gets to send.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from dataclasses import replace
from datetime import datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from pydantic import TypeAdapter

from dnsproxy.dyndns import plan
from dnsproxy.dyndns.plan import Clock, RecordState, Target
from dnsproxy.dyndns.states import KEY_PREFIX
from dnsproxy.kubernetes.api.client import ApiError, Client
from dnsproxy.kubernetes.dyndns.objects import ANNOTATION, DomainObject, note_of
from dnsproxy.wire.addresses import from_text, to_text

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from dnsproxy.dyndns.domain import Domain

VERSION: Final = "v1"  # It stands in front of WRITER, where release 0.2.0 accepts any word.
TRIES: Final = 5  # of a write that collides with other changes of the object
MAX_ROW: Final = 8192  # characters

_UNCHECKED_FIELDS: Final = TypeAdapter(tuple[int, int, str, dict[str, str]])


class Notes:
    """The `Storage` of one term as leader. `owners` has the object of each host."""

    def __init__(self, client: Client, is_leader: Callable[[], bool]) -> None:
        self.owners: dict[str, DomainObject] = {}
        self._client = client
        self._is_leader = is_leader
        self._slots = asyncio.Semaphore(4)  # each write at a time needs a connection
        self._writer = f"{VERSION}:{secrets.token_hex(8)}"
        self._adopted: dict[str, str] = {}
        self._rows: dict[str, str] = {}

    async def load(self) -> Mapping[str, bytes]:
        """Return the rows that are known so far."""
        return {KEY_PREFIX + host: row.encode() for host, row in self._rows.items()}

    async def remember(self, key: str, value: bytes | None) -> None:
        """Note a row on the object of its host. A note is deleted only with its object."""
        if value is not None:
            host = key.removeprefix(KEY_PREFIX)
            self._rows[host] = value.decode()
            await self._write(host)

    def is_news(self, host: str, note: str) -> bool:
        """Tell whether the host is new to us, or somebody else has written this note about it."""
        if host not in self._adopted:
            return True
        ours = note.startswith(f"{host} {self._writer} ")
        return note.startswith(f"{host} ") and not ours and note != self._adopted[host]

    def adopt(self, host: str, note: str, row: bytes) -> None:
        """Allow a note to be replaced, since `row` takes account of it."""
        self._adopted[host], self._rows[host] = note, row.decode()

    async def repair(self, item: DomainObject) -> None:
        """Put back a note that was removed, as by `kubectl replace`; remove one whose host has moved on."""
        host = item.domain.hostname if item.domain else ""
        if self.owners.get(host) is item:
            if item.noted_host != host:
                await self._write(host)
        elif item.noted_host in self.owners:
            await self._client.request("PATCH", item.path, {"metadata": {"annotations": {ANNOTATION: None}}})

    async def _write(self, host: str) -> None:
        for tries_left in reversed(range(TRIES)):
            try:
                async with self._slots:
                    await self._write_once(host)
            except ApiError as error:
                if error.status != HTTPStatus.CONFLICT or not tries_left:
                    raise
            else:
                return

    async def _write_once(self, host: str) -> None:
        if host not in self.owners:
            raise ApiError(f"the Domain for {host} no longer exists")
        path = self.owners[host].path
        current = await self._client.request("GET", path)
        if not self._is_leader():
            raise ApiError("this replica has lost the Lease")
        if self.is_news(host, note_of(current)):
            raise ApiError(f"the annotation {ANNOTATION} was changed by another writer")
        metadata = {
            "resourceVersion": current["metadata"]["resourceVersion"],
            "annotations": {ANNOTATION: f"{host} {self._writer} {self._rows[host]}"},
        }
        await self._client.request("PATCH", path, {"metadata": metadata})


def state_in(note: str, clock: Clock) -> RecordState | None:
    """Return the state in a note; None if it is damaged. The object's author can write anything there."""
    try:
        _, writer, row = note.split(" ", 2)
        if writer.rpartition(":")[0] not in ("", VERSION):  # A later release has written it.
            return None
        state = plan.parse_row(row[:MAX_ROW].encode(), clock)
        _UNCHECKED_FIELDS.validate_python(
            (state.failures, state.strikes, state.text, state.told), strict=True
        )
        json.dumps(json.loads(plan.to_row(state, clock)), allow_nan=False)
    except (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError):
        return None
    hold = state.hold
    return None if hold and hold.until is not None and hold.until > clock.now + 2 * plan.DAY else state


def state_of_original(item: DomainObject, domain: Domain, clock: Clock) -> RecordState:
    """Return what the original controller's status tells. Its last run may have been a request.

    Its address is in doubt, and is sent once: after a change of `fqdn` it reports success without an update.
    """
    state = RecordState()
    try:
        age = clock.wall - datetime.fromisoformat(item.status["lastLoop"]).timestamp() - 1  # whole seconds
        state = RecordState(attempt_at=clock.now - max(age, 0))
        address = to_text(from_text(item.status["ipAddress"]))
    except (KeyError, ValueError):
        return state
    accepted = Target(domain.endpoint, domain.hostname, domain.username, (address,))
    return replace(state, accepted=accepted, doubtful=True)
