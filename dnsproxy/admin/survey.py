"""The evidence for findings that has to be read from the kernel or from files.

It is read when somebody asks for the state, so an idle daemon reads nothing.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.enforcement import Mode, enforcement
from dnsproxy.explain.outsiders import Outsider, find_outsiders

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon


@dataclass
class Survey:
    """What was read last."""

    taken_at: float = field(default=-inf, compare=False)
    rules: int | None = None  # the rules of others that use the sets, if the daemon keeps none itself
    outsiders: dict[str, Outsider] = field(default_factory=dict)  # by the keys of their endpoints


async def take_survey(state: Daemon) -> Survey:
    """Read all evidence now."""
    survey = Survey(state.clock())
    with suppress(DnsproxyError, OSError):  # The state is shown also while the kernel does not answer.
        if enforcement(state).mode is Mode.SETS_ONLY:
            survey.rules = await state.sets.count_rules()
        survey.outsiders = await find_outsiders(state)
    return survey
