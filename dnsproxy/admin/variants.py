"""The answer of `/v1/seen/variants`. The search is in `explain/why/variants.py`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dnsproxy.admin.state import Row, State
from dnsproxy.explain.why import variants
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator


@dataclass
class VariantRow(Row):
    """A name that an endpoint was refused and does not need: its resolver tried it beside `wanted-name`."""

    endpoint_id: str
    name: str
    wanted_name: str


async def needless_variants(state: State, endpoint: str | None = None) -> AsyncGenerator[list[VariantRow]]:
    """List the names that `learn` leaves out. This looks up those that have passed in audit mode."""
    for key in list(state.keys(endpoint)):
        if (place := state.plan.places.get(key)) is not None:
            found = await variants.needless_variants(state, place.view.endpoint)
            yield [VariantRow(key, names.to_text(name), names.to_text(found[name])) for name in found]
        await asyncio.sleep(0)
