"""`state.preload`: names from Cilium's cache, as `cilium-dbg fqdn cache list -o json` prints them.

Cilium's endpoint numbers mean nothing here, so each entry goes to the endpoints whose policies open its name.
Times stay as they are: an expired entry becomes a zombie, and serves the connections that exist already.
"""

from __future__ import annotations

import asyncio
import time
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Final

from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    Field,
    IPvAnyAddress,
    TypeAdapter,
    ValidationError,
)

from dnsproxy.cache.leases import Lookup, Record
from dnsproxy.errors import DocumentError, Problem
from dnsproxy.util import files
from dnsproxy.util.yaml import yamldoc
from dnsproxy.wire import names

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.state.keeper import Keeper

MEMO: Final = "preload"  # the key of the digest of what was loaded last
MAX_ERRORS: Final = 100


class Entry(BaseModel):
    """One lookup. Other keys are ignored."""

    name: Annotated[bytes, AfterValidator(lambda text: names.from_text(text.decode()))] = Field(alias="fqdn")
    looked_up: AwareDatetime = Field(alias="lookup-time")
    expiry: AwareDatetime = Field(alias="expiration-time")
    ttl: int | None = Field(None, ge=0, lt=2**31)
    ips: list[IPvAnyAddress] | None = None


def read(path: Path) -> tuple[list[Entry], bytes]:
    """Return the entries of a file and its digest. DocumentError names the wrong entries."""
    text = files.read_text(path)
    try:
        return TypeAdapter(list[Entry]).validate_json(text, strict=True), sha256(text.encode()).digest()
    except ValidationError as error:
        details = error.errors()[:MAX_ERRORS]
        problems = [
            Problem(str(path), 0, 0, yamldoc.path_text(wrong["loc"]), wrong["msg"]) for wrong in details
        ]
        raise DocumentError(problems) from None


async def load(path: Path, plan: Plan, keeper: Keeper | None) -> None:
    """Learn the entries of a file, once for each content of it."""
    entries, digest = await asyncio.to_thread(read, path)
    if keeper is not None and keeper.recall(MEMO) == digest:
        return
    now = asyncio.get_running_loop().time()
    offset = time.time() - now
    for entry in entries:
        looked_up = min(entry.looked_up.timestamp() - offset, now)
        lookup = Lookup(entry.expiry.timestamp() - offset, looked_up, entry.ttl or 0)
        record = Record(entry.name, lookup, tuple(address.packed for address in entry.ips or ()))
        for place in plan.places.values():
            if place.view.grants(entry.name).grants:
                place.cache.load([record])
        await asyncio.sleep(0)
    if keeper is not None:
        await keeper.remember_with_batch(MEMO, digest)
