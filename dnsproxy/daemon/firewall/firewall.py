"""The firewall as the settings ask for it: for the daemon, and for `dnsproxy firewall`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from dnsproxy.daemon import build, resolvconf
from dnsproxy.daemon.firewall import boot, flowtables, gate, logins, midstream, revocation, switch
from dnsproxy.daemon.firewall.arrivals import ArrivalWatch
from dnsproxy.daemon.firewall.disguise import Disguise
from dnsproxy.daemon.firewall.interception import OwnPorts, dns_settings, transparent_ports
from dnsproxy.daemon.tasks import REFUSALS
from dnsproxy.errors import (
    DnsproxyError,
    DocumentError,
    FirewallError,
    KernelError,
    NetworkError,
    PartRefusedError,
)
from dnsproxy.firewall import assembly, checks, disguise, managed, ruleset
from dnsproxy.firewall.chains import PROHIBITED, Chain, Hook, Queue
from dnsproxy.firewall.closed import CONTAINERS, for_containers
from dnsproxy.firewall.common import COUNTED
from dnsproxy.firewall.maps import AUDITED_FLOWS, FLOODING, LINKED, neighbour_sets
from dnsproxy.firewall.settings import Settings
from dnsproxy.linux import cgroups, host, interfaces, version
from dnsproxy.linux.interfaces import numbers, problems
from dnsproxy.nftables import nflog
from dnsproxy.nftables.guard import NftGuard
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.observe.losses import Arrivals
from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.source import FormerFirewall
from dnsproxy.util.beat import beat
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping

    from dnsproxy.config import Config
    from dnsproxy.firewall.shares import Share
    from dnsproxy.namemanager.elements import SetSpec, TableId
    from dnsproxy.namemanager.manager import NameManager
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.observe.refused import RefusedConnections
    from dnsproxy.proxy.overload.floods import Floods
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.sources.rulebook import Rulebook
    from dnsproxy.wire.refused import Refused


CONTROL_GROUP = Path("/proc/self/cgroup")
SERVICE = "system.slice/dnsproxy.service"  # its control group, for people who read the rules
LIMIT_PERIOD = 2.0  # seconds between two renewals of a flood's limit, which lasts for five
COUNT_PERIOD = 2.0  # seconds between two readings of the counters
RELEASE_PERIOD = 2.0  # seconds between two looks for slices that a gate has closed
USERS_PERIOD = 2.0  # seconds between two lookups of the names in `firewall.resolver_users`
AUDIT_PERIOD = 86_400.0  # seconds between two reports of a lasting flow, whose record must not expire
NO_QUEUE = (
    "this kernel has no netfilter queue, so ports with a check stay closed; use one with "
    "CONFIG_NETFILTER_NETLINK_QUEUE and CONFIG_NFT_QUEUE"
)

log = structlog.get_logger("dnsproxy")


class Plane:
    """The firewall of the running daemon: `wanted` for the rules in force, put into the kernel."""

    def __init__(self, kept: NftFirewall, settings: Settings, sets: NftSets | None = None) -> None:
        self._kept = kept
        self._sets = sets
        self._settings = settings
        self._last = ruleset.Firewall(settings.table)  # without the neighbours
        self._force: InForce | None = None  # the last one that was enforced
        self._frozen: dict[SetSpec, str] = {}  # the sets whose copies are in use, each with its prefix
        self._macs: dict[bytes, bytes] = {}
        self._machines: Callable[[], dict[bytes, bytes]] = dict
        self._was_absent = True  # connections may have been picked up without our rules
        self._has_marking_failed = False  # Each repair then tries again to mark those connections.
        self.has_stored_rules = False  # The files have an error, and may restrict more units and users.
        self._has_opened_unknown = False
        self._confirms_off = False
        self.missing_users = ""  # the errors for the unknown names in `firewall.resolver_users`
        self._writing = asyncio.Lock()
        self._disguise = Disguise()
        self.arrivals = Arrivals()
        self._knows_queue = False  # the kernel is asked only when a policy has a check
        self._has_queue = asyncio.Event()
        self._with_checks, self._without_checks = asyncio.Event(), asyncio.Event()

    async def _compile(self, force: InForce) -> None:
        self._last = await asyncio.to_thread(self._wanted, force)
        has_checks = checks.ENFORCE in self._last.chains
        if has_checks and not self._knows_queue:
            await self._find_queue(force)
            self._last = await asyncio.to_thread(self._wanted, force)
        (self._with_checks if has_checks else self._without_checks).set()
        (self._without_checks if has_checks else self._with_checks).clear()

    async def _find_queue(self, force: InForce) -> None:
        """Find out in which way the kernel can queue packets."""
        if any(endpoint.is_command for endpoint in force.endpoints.endpoints):
            self._settings = replace(self._settings, queue="relay")
        elif await self._kept.takes((Queue(0),)):
            self._settings = replace(self._settings, queue="nft")
        elif await self._kept.takes((Queue(0, by_xtables=True),)):
            self._settings = replace(self._settings, queue="xtables")
        elif not self._knows_queue:
            self._settings = replace(self._settings, queue="")
            log.error("cannot check server names", reason=NO_QUEUE)
        self._knows_queue = True
        if checks.uses_queue(self._settings):
            self._has_queue.set()

    @property
    def check_problem(self) -> str:
        """Why checked ports are closed, or ""."""
        return NO_QUEUE if self._with_checks.is_set() and not self._settings.queue else ""

    async def check_names(self, plan: Plan, refused: RefusedConnections, floods: Floods) -> None:
        """Judge the packets of checked connections, whenever a policy has a check."""
        await self._has_queue.wait()
        while True:
            await self._with_checks.wait()
            # Most daemons never need this module, nor h11.
            await asyncio.to_thread(import_module, "dnsproxy.daemon.firewall.checks")
            from dnsproxy.daemon.firewall.checks import serve  # noqa: PLC0415

            await serve(self._settings.table, plan, refused, floods, self._without_checks)

    def _wanted(self, force: InForce) -> ruleset.Firewall:
        return assembly.wanted(force, self._disguise.applied_to(self._settings, force), self._last)

    def _goal(self, force: InForce) -> ruleset.Firewall:
        bindings = neighbour_sets(force.endpoints.endpoints, self._macs)
        goal = replace(self._last, maps={**self._last.maps, **bindings})
        if self._frozen:
            goal = assembly.with_copies(goal, self._frozen)
        if self._confirms_off:
            return replace(goal, chains={**goal.chains, switch.CONFIRMATION: Chain(())})
        return goal

    async def enforce(self, force: InForce) -> None:
        """Put the firewall for these rules in force; return when the kernel has it."""
        async with self._writing:
            opens_unknown = not self.has_stored_rules and self._force is None
            if self._force is None:
                await asyncio.to_thread(logins.keep, force.endpoints, self._settings)
            self._force, self._macs, self._frozen = force, self._machines(), {}
            await self._load(force)
            await self._take_units(force, opens_unknown=opens_unknown or force.switched_off)
            if self._confirms_off != force.switched_off:  # only now, when all other chains are written
                self._confirms_off = force.switched_off
                await self._kept.enforce(self._goal(force))
            if self._was_absent or self._kept.was_damaged:
                await self._mark_older_connections(force)
                self._was_absent = self._kept.was_damaged = False

    async def freeze(self, specs: Collection[SetSpec], prefix: str) -> None:
        """Until the next `enforce`, use the copies of some sets, whose names have `prefix` for `ep.`."""
        async with self._writing:
            assert self._force is not None, "only loaded chains are frozen"
            self._frozen = dict.fromkeys(specs, prefix)
            await self._kept.enforce(await asyncio.to_thread(self._goal, self._force))

    async def _mark_older_connections(self, force: InForce) -> None:
        try:
            await asyncio.to_thread(midstream.mark, force, self._settings)
        except (DnsproxyError, OSError) as error:
            if not self._has_marking_failed:
                message = "forbidden downloads that started before the rules were loaded may continue"
                log.warning(message, error=str(error))
            self._has_marking_failed = True
        else:
            self._has_marking_failed = False

    async def _take_units(self, force: InForce, *, opens_unknown: bool) -> None:
        """Open the clients that were closed until the kernel had these rules."""
        local = force.endpoints.local
        if local:
            gate.route_sources(present=True)
        if self._sets is not None and self._was_absent:
            await gate.open_machines(self._sets, self._settings.table)
        if self._sets is not None and (local or opens_unknown):
            await gate.release(self._sets, self._settings.table, local, unknown=opens_unknown)
        self._has_opened_unknown |= opens_unknown

    async def _keep_units(self, rules: Rulebook, manager: NameManager) -> None:
        """Repeat that, because a gate closes its slice whenever it cannot reach the daemon."""
        while True:
            await beat(RELEASE_PERIOD)
            async with self._writing:
                if manager.governor.follows(rules.force) and not manager.sharing.is_handed_over:
                    opens_unknown = not (self.has_stored_rules or self._has_opened_unknown)
                    await self._take_units(rules.force, opens_unknown=opens_unknown)

    async def follow_resolver_users(self, config: Config, manager: NameManager) -> None:
        """Exempt each resolver's user while it exists. With `DynamicUser=`, it ends with its service."""
        while True:
            users, unknown = await asyncio.to_thread(resolvconf.look_up_resolver_users, config)
            async with self._writing:
                if (
                    users != self._settings.resolver_users
                    and self._force
                    and not manager.sharing.is_handed_over
                ):
                    self._settings = replace(self._settings, resolver_users=users)
                    await self._load(self._force)
            self.missing_users = "; ".join(map(str, unknown))
            await beat(USERS_PERIOD)

    async def _load(self, force: InForce) -> None:
        """Write the firewall. Endpoints that need a part which the kernel refuses are closed instead."""
        loaded, has_notes = self._last.shares, AUDITED_FLOWS[4] in self._last.maps
        while True:
            await self._compile(force)
            if has_notes and self._begins_audit(loaded):
                await self._forget_audited_flows()
            try:
                await self._kept.enforce(self._goal(force))
            except PartRefusedError as error:
                dependents = self._last.dependents(error.part, loaded)
                closed = {endpoint: self._last.shares[endpoint].closed(str(error)) for endpoint in dependents}
                if not closed:  # all endpoints need this part
                    self.retry()
                    if advice := version.wsl_advice():
                        raise PartRefusedError(error.part, f"{error}. {advice}") from None
                    raise
                self._last = replace(self._last, shares={**self._last.shares, **closed})
            else:
                return

    def _begins_audit(self, former: Mapping[Endpoint, Share]) -> bool:
        """Tell whether a known endpoint enters an audit. It may have notes from an earlier one."""
        if self._last.shares is former:
            return False
        recorded_before = {endpoint.key: share.records_flows for endpoint, share in former.items()}
        shares = self._last.shares.items()
        return any(
            share.records_flows and recorded_before.get(endpoint.key) is False for endpoint, share in shares
        )

    async def _forget_audited_flows(self) -> None:
        """Have the kernel report the next packet of each audited flow."""
        if AUDITED_FLOWS[4] in self._last.maps:
            with suppress(DnsproxyError):  # The manager reports a table that is missing.
                await self._kept.flush(AUDITED_FLOWS.values())

    async def _repeat_audit_reports(self) -> None:
        """Do that now and then, and at the start: nobody has read the reports while the daemon was down."""
        while True:
            await self._forget_audited_flows()
            await asyncio.sleep(AUDIT_PERIOD)

    def closed(self) -> Mapping[str, str]:
        """Return the keys of the endpoints whose rules cannot be loaded, each with the reason."""
        return self._last.closed

    def retry(self) -> None:
        """Have the next `enforce` offer the kernel the rules again that it has refused."""
        shares = self._last.shares.items()
        kept = {endpoint: share for endpoint, share in shares if not share.problem or share.program is None}
        self._last = replace(self._last, shares=kept)

    async def prune(self, kept: Collection[str]) -> None:
        """Delete the sets of endpoints that no chain names, apart from those with these names."""
        await self._kept.prune(kept)

    async def remove(self) -> None:
        """Take the firewall out of the kernel, when the daemon ends."""
        await self._kept.remove()
        gate.route_sources(present=False)

    async def former(self) -> FormerFirewall:
        """Return what the firewall in the kernel knows of containers. Ask before the first `enforce`."""
        chains, keys = await self._kept.read(LINKED.values())
        had_sources = managed.CHAIN in chains or CONTAINERS in chains
        return FormerFirewall(had_sources, frozenset(address for address, _ in keys))

    async def last_uses(self, endpoint_key: str, addresses: Collection[bytes]) -> Mapping[bytes, float]:
        """Return the seconds since an endpoint last connected to each of these addresses that has a note."""
        return await self._kept.last_uses(endpoint_key, addresses)

    async def rehearse(self, force: InForce) -> None:
        """Do the slow work of the first `enforce` while another instance still keeps the firewall."""
        with suppress(DnsproxyError, OSError):  # `enforce` reports it
            await self.check(force)
        self._kept.doubt()

    async def check(self, force: InForce) -> list[str]:
        """Read the firewall back; return a sentence for each part that is not in force.

        FirewallError if all is there, but clients behind one of the interfaces are not governed.
        """
        async with self._writing:
            if self.check_problem:  # The trial also fails while our table is missing, or memory is short.
                await self._find_queue(force)
                await self._compile(force)
            elif force is not self._force:
                await self._compile(force)
            missing = await self._kept.check(self._goal(force))
            self._was_absent |= bool(missing)
            if self._has_marking_failed and not missing:
                await self._mark_older_connections(force)
        if not missing and (found := await asyncio.to_thread(problems, self._settings.inside)):
            raise FirewallError("; ".join(found))
        if not missing and not self._kept.supports_bridges:
            governed = *self._settings.inside, *(interface.name for interface in force.interfaces)
            if bridges := await asyncio.to_thread(interfaces.bridges_among, governed):
                raise FirewallError(
                    f"clients are behind the bridge {bridges[0]}, which this kernel cannot filter: "
                    "use one with CONFIG_NF_TABLES_BRIDGE"
                )
        return missing

    def companions(
        self,
        rules: Rulebook,
        plan: Plan,
        manager: NameManager,
        refused: RefusedConnections,
        answer: Callable[[Refused, float], bool] = lambda *_: False,
    ) -> dict[str, Callable[[], Awaitable[None]]]:
        """Return the tasks that belong to the firewall, by name. Only one instance may run them.

        `answer` gives the proxy a query that the firewall has dropped, and tells whether it was taken.
        """
        self._machines = rules.machines.present

        def report(packet: Refused, now: float) -> None:
            if packet.query and rules.machines.mac_of(packet.source) == packet.mac and answer(packet, now):
                return  # the address has a new owner, whose query was faster than our sets
            if packet.sender == "forged":  # or the address has a new owner that has not said so by ARP
                rules.machines.verify(packet.source)
            refused.add(packet, now)

        async def repair() -> None:
            with suppress(DnsproxyError, OSError):  # the manager reports it
                macvlans = await asyncio.to_thread(interfaces.macvlans, self._settings.inside)
                if macvlans != self._settings.macvlans:
                    self._settings = replace(self._settings, macvlans=macvlans)
                    await rewrite()
                await manager.resync()

        async def rewrite() -> None:
            async with self._writing:
                if self._force is not None and not manager.sharing.is_handed_over:
                    await self._load(self._force)

        def settings() -> Settings:
            return replace(self._settings, managed=rules.force.interfaces)

        def checks_forwarded() -> bool:
            has_clients = bool(self._settings.inside or rules.force.interfaces)
            return has_clients and self._with_checks.is_set() and checks.uses_queue(self._settings)

        return {
            "lost queries": ArrivalWatch(
                self._kept, settings, self._disguise, rewrite, self.arrivals, rules.units.with_dns_filter
            ).run,
            REFUSALS: partial(nflog.follow, report, table=self._settings.table),
            "audited flows": self._repeat_audit_reports,
            "flowtables": partial(flowtables.watch, checks_forwarded, rules.set_gaps),
            "packet counters": partial(self._count, refused),
            "revocation of UDP flows": partial(revocation.follow, plan, self._settings, manager.rejudge),
            "interfaces": partial(interfaces.watch, self._settings.inside, repair),
            "gates": partial(self._keep_units, rules, manager),
            "neighbours": partial(self._bind, rules, manager),
        }

    async def limit_floods(self, floods: Floods) -> None:
        """Have the kernel drop the excess of each address that floods the proxy or the name checks."""
        flooding: set[tuple[str, bytes]] = set()
        clock = asyncio.get_running_loop().time
        has_news = asyncio.Event()

        def on_queries(address: bytes) -> None:
            flooding.add((FLOODING[version_of(address)], address))
            has_news.set()

        def on_checks(endpoint_key: str, address: bytes) -> None:
            flooding.update(checks.flood_elements(endpoint_key, address))
            has_news.set()

        floods.on_queries, floods.on_checks = on_queries, on_checks
        try:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(LIMIT_PERIOD if floods.recent(clock()) else None):
                        await has_news.wait()
                floods.renew_limits(clock())
                has_news.clear()
                elements = list(flooding)
                flooding.clear()
                if not elements:
                    continue
                with suppress(DnsproxyError):  # The manager reports a table that is missing.
                    await self._kept.limit(elements)
        finally:
            floods.on_queries, floods.on_checks = lambda _: None, lambda _key, _address: None

    async def _count(self, refused: RefusedConnections) -> None:
        while True:
            with suppress(DnsproxyError):  # without the table there is nothing to count
                refused.packets.update(await self._kept.refused())
            await beat(COUNT_PERIOD)

    async def _bind(self, rules: Rulebook, manager: NameManager) -> None:
        """Give the kernel the neighbour table by which the proxy tells machines apart."""
        while True:
            await rules.machines.neighbours_changed.wait()
            rules.machines.neighbours_changed.clear()
            async with self._writing:
                former, self._macs = self._macs, rules.machines.present()
                if self._force is not None and former != self._macs and not manager.sharing.is_handed_over:
                    await self._kept.enforce(self._goal(self._force))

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
    if config.firewall.host and (reason := version.too_old("host")):
        raise KernelError(f"{reason}: upgrade the kernel, or remove the setting")
    if config.firewall.units and (reason := cgroups.unsupported()):
        raise KernelError(reason)
    if reason := version.too_old("inside"):  # a vendor's kernel may have all that it takes
        log.warning("the kernel may refuse the firewall", reason=reason)
    settings, kept = settings_of(config, own=ports), NftFirewall(sets, config.sets.table)
    if not await kept.claim():
        log.warning(
            "this kernel cannot stop other programs from removing the firewall; if they do, it is restored "
            "within a second",
            hint="Linux 6.9 or newer protects it",
        )
    # These ports are bound, so the firewall has to guard them even if it cannot use them.
    settings = replace(settings, transparent_ports=ports.transparent if ports else ())
    if await kept.takes(disguise.SAMPLE):
        settings = replace(settings, rewrites=True)
    elif config.firewall.transparent:
        log.warning("firewall.transparent has no effect, because the kernel does not allow rewriting packets")
    else:
        log.info(
            "the kernel does not allow rewriting packets, so other firewalls see the redirected ports",
            ports=settings.redirect_ports,
        )
    await asyncio.to_thread(boot.record, config)
    return Plane(kept, settings, sets)


async def leave(sets: NftSets, table: TableId) -> None:
    """Remove the firewall that former settings have kept in a table."""
    try:
        await gate.open_machines(sets, table)
        if await NftFirewall(sets, table).remove():
            await _free_units(sets, table)
            log.warning(
                "removed the firewall, because the settings no longer enable it in this table",
                table=" ".join(table),
            )
    except FirewallError as error:
        log.warning(
            "cannot remove the firewall of the previous settings; it stays, but is no longer updated",
            reason=str(error),
        )


def settings_of(config: Config, cgroup: str | None = None, own: OwnPorts | None = None) -> Settings:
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
    return Settings(
        inside=tuple(config.firewall.inside),
        macvlans=interfaces.macvlans(config.firewall.inside),
        host=config.firewall.host,
        port=port,
        listeners=tuple(address.address for address in config.listen if address.port == port),
        other_sockets=tuple((each.address, each.port) for each in config.listen if each.port != DNS_PORT),
        cgroup=cgroup,
        server_port=own.server,
        spare_port=own.spare,
        resolver_users=resolvconf.resolver_users(config),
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
    dns = dns_settings(config, config.listen, ())
    with suppress(DocumentError):  # the rules can be shown on a machine without any server, too
        upstreams = (server.address for server in resolvconf.all_servers(config, local))
        of_resolved = resolvconf.default_servers(config, local).of_resolved
        dns = dns_settings(config, config.listen, upstreams, of_resolved=of_resolved)
    loaded.policy.limit_queries(dns.limits)
    # The text has the path of each slice, whether that has a number yet or not.
    endpoints = [replace(each, cgroup=1) if each.units else each for each in loaded.endpoints.endpoints]
    force = InForce(loaded.policy, EndpointTable(endpoints, loaded.endpoints.host, local), dns=dns)
    settings = replace(
        settings_of(config, cgroup=SERVICE), rewrites=True, transparent_ports=transparent_ports(config)
    )
    return ruleset.text(assembly.wanted(force, Disguise().applied_to(settings, force)))


def remove(config: Config, *, with_unused_sets: bool = False) -> bool:
    """Remove our firewall from the kernel; tell whether there was one. NetworkError while a daemon runs.

    A table that has only our sets stays, unless `with_unused_sets` is true.
    """
    try:
        lock = build.lock_table(config, ())
    except NetworkError:
        raise NetworkError(
            f"cannot remove the table {config.sets.table} while the daemon is running: stop it first, or "
            "lift all restrictions with `dnsproxy firewall off --all`"
        ) from None
    with lock:
        return asyncio.run(_remove(config.sets.table, with_unused_sets=with_unused_sets))


async def _remove(table: TableId, *, with_unused_sets: bool) -> bool:
    sets = NftSets()
    try:
        in_kernel = NftFirewall(sets, table)
        found = await in_kernel.remove()
        found |= await gate.open_machines(sets, table)
        if with_unused_sets:
            await in_kernel.remove_unused_sets()
        await _free_units(sets, table)
        await NftGuard(sets, table).remove()
        return found
    finally:
        await sets.close()


async def _free_units(sets: NftSets, table: TableId) -> None:
    await gate.release(sets, table, (), unknown=True)
    gate.route_sources(present=False)


def close(config: Config, machines: ruleset.Firewall) -> None:
    """Block the containers and load the firewall for `machines`, until a daemon starts."""
    with build.lock_table(config, ()):
        gate.close_machines(machines)
        bridges = boot.engine_bridges(config)
        # Without containers, this only marks the packets between the neighbours on a bridge.
        if bridges or (machines.chains and config.firewall.inside):
            asyncio.run(_load_until_start(for_containers(config.sets.table, bridges)))


def close_forwarding(config: Config) -> None:
    """Forward nothing at all until a daemon starts: for a boot at which the interfaces are not known."""
    chain = Chain(((PROHIBITED,),), hook=Hook("filter", "forward", 0))
    with build.lock_table(config, ()):
        asyncio.run(_load_until_start(ruleset.Firewall(config.sets.table, {"dnsproxy/closed": chain})))


async def _load_until_start(firewall: ruleset.Firewall) -> None:
    """Load some rules into the daemon's table, or beside it if a stopped daemon has left its rules there."""
    sets = NftSets()
    try:
        kept = NftFirewall(sets, firewall.table)
        await kept.claim()
        chains, _ = await kept.read(())
        # Only a daemon writes this chain. Its rules stay, since nothing else restricts services and users.
        if COUNTED["refused"] in chains:
            await gate.close_forwarding(sets, firewall)
        else:
            await kept.enforce(firewall)
    finally:
        await sets.close()
