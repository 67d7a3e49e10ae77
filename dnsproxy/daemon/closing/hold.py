"""Holds DNS queries back from before the network is up until the daemon answers: `dnsproxy firewall hold`.

The rules are in firewall/hold.py. The daemon removes them when it is ready. If it does not get that far, the
process that has loaded them removes them, so that a failed start leaves the machine its DNS.
"""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.daemon import resolvconf
from dnsproxy.errors import DnsproxyError, KernelError
from dnsproxy.firewall import hold
from dnsproxy.firewall.chains import Queue
from dnsproxy.linux.systemd import notify
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.sources.files import load_documents

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.config import Config
    from dnsproxy.firewall.elements import TableId
    from dnsproxy.rules.endpoints import Endpoint

POLL: Final = 0.5  # seconds between two questions whether the daemon is still starting

log = structlog.get_logger("dnsproxy")


def run(config: Config, is_starting: Callable[[], bool]) -> str:
    """Hold queries while the daemon `is_starting`, and return the outcome in words."""
    firewall = config.firewall
    if not firewall.hold_dns_at_boot or not (firewall.inside or firewall.host):
        return (
            "no queries are held: this needs firewall.hold_dns_at_boot, and firewall.inside or firewall.host"
        )
    loaded = load_documents(config)
    endpoints, policy = loaded.endpoints, loaded.policy
    clients = [each for each in endpoints.endpoints if each is not endpoints.host and not each.is_local]
    held = {client for client in clients if firewall.inside and hold.is_selected(policy, client)}
    holds_host = firewall.host and hold.is_selected(policy, endpoints.host)
    if not held and not holds_host:
        return "no queries are held: no policy selects a device or the whole host"
    return asyncio.run(_hold(config, clients, held, holds_host=holds_host, is_starting=is_starting))


async def _hold(
    config: Config,
    clients: list[Endpoint],
    held: set[Endpoint],
    *,
    holds_host: bool,
    is_starting: Callable[[], bool],
) -> str:
    stopped = asyncio.Event()
    for number in signal.SIGTERM, signal.SIGINT:
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    sets = NftSets()
    kept = _kept(sets, config.sets.table)
    try:
        await kept.claim()
        wanted = hold.wanted(
            config.sets.table, await _unread_queue(kept), inside=config.firewall.inside, clients=clients,
            held=held, host=holds_host, resolver_users=resolvconf.resolver_users(config),
        )  # fmt: skip
        await kept.enforce(wanted)
        notify("READY=1")  # The network may come up now.
        return await _wait(config.firewall.hold_dns_at_boot, is_starting, stopped)
    finally:
        await release(sets, config.sets.table)
        await sets.close()


async def _wait(seconds: float, is_starting: Callable[[], bool], stopped: asyncio.Event) -> str:
    clock = asyncio.get_running_loop().time
    began = clock()
    while not stopped.is_set() and await asyncio.to_thread(is_starting):
        if clock() - began >= seconds:
            return (
                f"stopped holding queries, because the daemon has not started within {seconds:g} seconds: "
                "restart the programs that look a name up before it does, or raise firewall.hold_dns_at_boot"
            )
        with suppress(TimeoutError):
            await asyncio.wait_for(stopped.wait(), POLL)
    return f"held queries for {clock() - began:.1f} seconds"


async def _unread_queue(kept: NftFirewall) -> Queue:
    for queue in Queue(hold.UNREAD_QUEUE), Queue(hold.UNREAD_QUEUE, by_xtables=True):
        if await kept.takes((queue,)):
            return queue
    raise KernelError(
        "cannot hold queries, because this kernel cannot queue packets: use one with CONFIG_NFT_QUEUE, or "
        "set firewall.hold_dns_at_boot to 0"
    )


async def release(sets: NftSets, table: TableId) -> None:
    """Let the queries pass that are held for the daemon of a table, if there are any."""
    try:
        await _kept(sets, table).remove()
    except DnsproxyError as error:
        command = f"nft delete table {' '.join(hold.table_beside(table))}"
        log.warning(
            "cannot stop holding queries", error=str(error), hint=f"if it still exists, run: {command}"
        )


def _kept(sets: NftSets, table: TableId) -> NftFirewall:
    # Another process has to delete the table, so it has no owner.
    return NftFirewall(sets, hold.table_beside(table), owned=False, bridges=False)
