"""The firewall as the settings ask for it: for the daemon, and for `dnsproxy firewall`."""

from __future__ import annotations

import asyncio
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import structlog

from dnsproxy.daemon import build, resolvconf
from dnsproxy.daemon.interception import OwnPorts, dns_settings, resolver_users
from dnsproxy.errors import FirewallError, NetworkError
from dnsproxy.firewall import ruleset
from dnsproxy.linux import host
from dnsproxy.linux.interfaces import numbers, problems
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.rules.policy import load
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.files import load_documents
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from dnsproxy.config import Config
    from dnsproxy.firewall.elements import TableId

T = TypeVar("T")

CONTROL_GROUP = Path("/proc/self/cgroup")
SERVICE = "system.slice/dnsproxy.service"  # its control group, for people who read the rules

log = structlog.get_logger("dnsproxy")


class Plane:
    """The firewall of the running daemon: `wanted` for the rules in force, put into the kernel."""

    def __init__(self, kept: NftFirewall, settings: ruleset.Settings) -> None:
        self._kept = kept
        self._settings = settings
        self._last: ruleset.Firewall | None = None

    def _wanted(self, force: InForce) -> ruleset.Firewall:
        self._last = ruleset.wanted(force, self._settings, self._last)
        return self._last

    async def enforce(self, force: InForce) -> None:
        """Put the firewall for these rules in force; return when the kernel has it.

        FirewallError if it governs nobody behind one of the interfaces.
        """
        await self._kept.enforce(self._wanted(force))
        if found := await asyncio.to_thread(problems, self._settings.inside):
            raise FirewallError("; ".join(found))

    async def check(self, force: InForce) -> list[str]:
        """Read the firewall back; return a sentence for each part that is not in force."""
        missing = await self._kept.check(self._wanted(force))
        return missing + await asyncio.to_thread(problems, self._settings.inside)

    def interfaces(self) -> list[int]:
        """Return the numbers of the interfaces behind which clients are, 0 for a missing one."""
        return numbers(self._settings.inside)


async def open_plane(config: Config, sets: NftSets, ports: OwnPorts | None = None) -> Plane | None:
    """Claim the table of our sets for the firewall; FirewallError says why it cannot be had.

    Without settings for it there is none. That of former settings is removed: it would follow no change.
    """
    if not config.firewall.governs:
        await leave(sets, config.sets.table)
        return None
    settings, kept = settings_of(config, own=ports), NftFirewall(sets, config.sets.table)
    if not await kept.claim():
        log.warning(
            "this kernel lets every program remove the firewall; it is repaired within a second",
            hint="Linux 6.9 or newer keeps it",
        )
    return Plane(kept, settings)


async def leave(sets: NftSets, table: TableId) -> None:
    """Remove the firewall that former settings have kept in a table."""
    try:
        if await NftFirewall(sets, table).remove():
            log.warning("the settings keep no firewall there any more: it is removed", table=" ".join(table))
    except FirewallError as error:
        log.warning("the firewall of former settings stays, and follows no change", reason=str(error))


def settings_of(config: Config, cgroup: str | None = None, own: OwnPorts | None = None) -> ruleset.Settings:
    """Return the settings of the firewall; `cgroup` is that of this process unless it is given.

    FirewallError if this process has none for itself, and the programs of this host are clients.
    """
    cgroup = _control_group() if cgroup is None else cgroup
    if config.firewall.host and not cgroup.strip("/"):
        raise FirewallError(
            "firewall.host needs a control group for the proxy alone, or its own queries would be refused: "
            "start it as a systemd service"
        )
    own = own or OwnPorts()
    ports = [address.port for address in config.listen if not ip_address(address.address).is_loopback]
    port = DNS_PORT if DNS_PORT in ports else (ports or [config.listen[0].port])[0]
    return ruleset.Settings(
        inside=tuple(config.firewall.inside),
        host=config.firewall.host,
        port=port,
        listeners=tuple(address.address for address in config.listen if address.port == port),
        cgroup=cgroup,
        server_port=own.server,
        spare_port=own.spare,
        resolver_users=resolver_users(config),
        log_rate=config.firewall.log_rate,
        table=config.sets.table,
    )


def _control_group() -> str:
    """Return the control group (version 2) of this process, empty if there is none."""
    lines = CONTROL_GROUP.read_text().splitlines() if CONTROL_GROUP.exists() else []
    return next((line.removeprefix("0::") for line in lines if line.startswith("0::")), "")


def text(config: Config) -> str:
    """Return the firewall that settings and documents ask for, as nft writes it."""
    loaded = load_documents(config)
    local = host.read()
    upstreams = (server.address for server in resolvconf.all_servers(config, local))
    of_resolved = resolvconf.default_servers(config, local).of_resolved
    dns = dns_settings(config, config.listen, upstreams, of_resolved=of_resolved)
    force = InForce(loaded.policy, loaded.endpoints.with_host_addresses(local), dns=dns)
    return ruleset.text(ruleset.wanted(force, settings_of(config, cgroup=SERVICE)))


def remove(config: Config) -> bool:
    """Remove our firewall from the kernel; tell whether there was one. NetworkError while a daemon runs."""
    try:
        lock = build.lock_table(config, ())
    except NetworkError:
        raise NetworkError(
            f"the daemon keeps the table {config.sets.table} while it runs: stop it first"
        ) from None
    with lock:
        return asyncio.run(_with_firewall(config, NftFirewall.remove))


def close(config: Config) -> None:
    """Refuse every sender from inside, until a daemon starts and knows its endpoints."""

    async def close_all(kept: NftFirewall) -> None:
        await kept.claim()
        endpoints, policy = load([])
        await kept.enforce(
            ruleset.wanted(
                InForce(policy, endpoints, dns=dns_settings(config, config.listen, ())), settings_of(config)
            )
        )

    asyncio.run(_with_firewall(config, close_all))


async def _with_firewall(config: Config, use: Callable[[NftFirewall], Awaitable[T]]) -> T:
    sets = NftSets()
    try:
        return await use(NftFirewall(sets, config.sets.table))
    finally:
        await sets.close()
