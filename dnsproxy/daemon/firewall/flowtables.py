"""Watches for flowtables of other firewalls that would take connections past the name checks."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.errors import DnsproxyError
from dnsproxy.firewall.checks import ASKING
from dnsproxy.nftables.flowtables import offloading_chains
from dnsproxy.util.beat import beat

if TYPE_CHECKING:
    from collections.abc import Callable

PERIOD: Final = 5.0  # seconds between two looks
CONDITION: Final = f"ct mark & 0x{ASKING:08x} == 0"

log = structlog.get_logger("dnsproxy")


async def watch(has_checks: Callable[[], bool], set_gaps: Callable[[tuple[str, ...]], None]) -> None:
    """Report a gap for each such chain, for as long as forwarded connections are checked."""
    gaps: tuple[str, ...] = ()
    while True:
        with suppress(DnsproxyError, OSError):  # A dump fails while another program changes the ruleset.
            chains = await asyncio.to_thread(offloading_chains, ASKING) if has_checks() else []
            former, gaps = gaps, tuple(map(_gap, chains))
            for gap in set(gaps).difference(former):
                log.error("not enforcing", reason=gap)
            set_gaps(gaps)
        await beat(PERIOD)


def _gap(chain: str) -> str:
    return (
        f"a flowtable takes connections past the checks of /TLS and /HTTP: in the chain {chain}, "
        f"put `{CONDITION}` before `flow add`"
    )
