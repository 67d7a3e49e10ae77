"""Finds the queries that are lost between the firewall and the proxy, and the cause.

The kernel counts queries at both ends of that way (firewall/arrivals.py). While the counts agree, nothing
else is read. When they differ, the kernel's sets tell on which ways queries were lost, and the rules of the
other firewalls tell why.
"""

from __future__ import annotations

import asyncio
import shlex
import socket
import time
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.why import firewall_commands, other_firewalls
from dnsproxy.firewall.arrivals import ARRIVAL, DIRECT, SENT_BY_CLIENTS, SENT_BY_HOST, Way, way_of
from dnsproxy.firewall.maps import ARRIVED, SENT, WAY_SECONDS
from dnsproxy.firewall.settings import HOST_INTERFACE
from dnsproxy.linux import interfaces
from dnsproxy.namemanager.elements import PROTOCOLS
from dnsproxy.nftables.evaluation import Packet
from dnsproxy.observe.losses import ASK_FOR_POD, Loss
from dnsproxy.util.beat import until_beat
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from dnsproxy.daemon.firewall.disguise import Disguise
    from dnsproxy.explain.why.other_firewalls import Blocker, OtherFirewalls
    from dnsproxy.firewall.settings import Settings
    from dnsproxy.nftables.ruleset import NftFirewall
    from dnsproxy.observe.losses import Arrivals

PERIOD: Final = 1.0  # seconds between two readings of the counters
TOLERANCE: Final = 0.02  # seconds; the kernel keeps these times in ticks of up to 10 ms
# If no rule drops every query of an interface, one client may just be blocked on purpose. Then the loss is
# reported only if no query has arrived from that interface in so many seconds before it.
SILENCE: Final = 60.0
PAUSE_FACTOR: Final = 30  # reading large rulesets again and again takes at most this share of the time
LONGEST_PAUSE: Final = 10.0  # seconds; a reading that was slow only once must not leave a stale report

log = structlog.get_logger("dnsproxy")


class ArrivalWatch:
    """Keeps `arrivals` current. `rewrite` puts another choice of `disguise` in force.

    `filtered_units` returns the services whose IPAddressDeny= drops their queries.
    """

    def __init__(
        self,
        firewall: NftFirewall,
        settings: Callable[[], Settings],
        disguise: Disguise,
        rewrite: Callable[[], Awaitable[None]],
        arrivals: Arrivals,
        filtered_units: Callable[[], list[str]],
    ) -> None:
        self._filtered_units = filtered_units
        self._firewall, self._settings, self._arrivals = firewall, settings, arrivals
        self._disguise, self._rewrite = disguise, rewrite
        self._started = time.monotonic()
        self._missing = inf  # the difference of the two counts that is accounted for
        self._is_estimate = False
        self._lost: dict[Way, float] = {}  # the ways whose last query was lost, with its monotonic time
        self._arrived: dict[Way, float] = {}  # when a query last arrived on each way
        self._blockers: dict[Way, Blocker] = {}  # the chains that were last found to drop the queries
        self._settled: dict[Way, float] = {}  # queries that were lost before this time do not count

    async def run(self) -> None:
        """Compare the counts until this is cancelled."""
        while True:
            began = time.monotonic()
            with suppress(DnsproxyError, OSError):  # without the table there is nothing to count
                if await self._may_have_lost() or self._lost:
                    await self._investigate()
            pause = (time.monotonic() - began) * PAUSE_FACTOR
            await asyncio.sleep(min(max(until_beat(PERIOD), pause), LONGEST_PAUSE))

    async def _may_have_lost(self) -> bool:
        """Read the counters, and tell whether queries may have been lost since the last reading."""
        # Arrivals are read last, so a query that passes between the readings is never missing.
        by_clients, by_host, arrived = await self._firewall.counted(SENT_BY_CLIENTS, SENT_BY_HOST, ARRIVAL)
        sent = by_clients + by_host
        if sent < self._arrivals.sent:  # the rules have been written anew
            self._missing = inf
        self._arrivals.sent = sent
        known, was_estimate = self._missing, self._is_estimate
        if sent - arrived >= known:
            self._missing = sent - arrived
            self._arrivals.lost += int(self._missing - known)
        else:
            # The difference falls when another program redirects queries to a listener. For a new value to
            # start from, the other order of reading is the safe one. It may be too high, and so hide a loss.
            sent_later = sum(await self._firewall.counted(SENT_BY_CLIENTS, SENT_BY_HOST))
            self._missing = min(known, sent_later - arrived)
        self._is_estimate = self._missing < known
        return self._missing != known or was_estimate

    async def _investigate(self) -> None:
        # A reading takes time. Err towards early sending and late arrival, so that it cannot make a gap.
        before = time.monotonic()
        sent_ages, arrived_ages = await self._ages(SENT), await self._ages(ARRIVED)
        after = time.monotonic()
        sent = {way: before - age for way, age in sent_ages.items()}
        self._arrived = {way: after - age for way, age in arrived_ages.items()}
        self._settled = {way: moment for way, moment in self._settled.items() if way in sent}
        self._lost = {
            way: moment
            for way, moment in sent.items()
            if moment > max(self._arrived.get(way, -inf) + TOLERANCE, self._settled.get(way, self._started))
        }
        self._blockers = {way: blocker for way, blocker in self._blockers.items() if way in self._lost}
        chosen = self._disguise.choice
        losses = await asyncio.to_thread(self._find_losses) if self._lost else []
        if self._disguise.choice != chosen:
            await self._rewrite()
        self._report(losses)

    async def _ages(self, sets: Mapping[int, str]) -> dict[Way, float]:
        """Return the seconds since the last query on each way."""
        ages: dict[Way, float] = {}
        for version, name in sets.items():
            remaining = await self._firewall.remaining(name)
            ages |= {way_of(key, version): WAY_SECONDS - seconds for key, seconds in remaining.items()}
        return ages

    def _find_losses(self) -> list[Loss]:
        """Explain the lost queries by the rules of other firewalls, and adapt the disguise to them."""
        present = {name for _, name in socket.if_nameindex()}
        with other_firewalls.read(self._settings().table) as firewalls:
            chosen = self._disguise.choice
            self._disguise.choose(firewalls)
            if self._disguise.choice != chosen:  # the next query shows whether that has helped
                self._settled |= dict.fromkeys(self._lost, time.monotonic())
                return []
            ways = [way for way in self._lost if way.interface in present]
            losses = [self._loss(firewalls, way) for way in ways]
            for way in ways:
                self._try_other_port(way)
            return _merged(filter(None, losses))
        return self._arrivals.losses

    def _loss(self, firewalls: OtherFirewalls, way: Way) -> Loss | None:
        """Return the loss on one way; None if it has been repaired, or may concern a single client."""
        settings, interface = self._settings(), way.interface
        queries = self._queries(firewalls, way)
        managed = [known for known in settings.managed if interfaces.matches(interface, [known.name])]
        # An engine's bridge gets another name whenever its network is made anew. So open all of its kind.
        pattern = next((known.name for known in managed if known.others is not None), "")
        former, blocker = self._blockers.get(way), _blocker(firewalls, queries, pattern)
        if former is not None and (blocker is None or (former.certain and not blocker.certain)):
            self._settled[way] = time.monotonic()  # the rule that dropped them is gone
            return None
        has_pods = any(known.between_ports for known in managed)
        filtered = self._filtered_units() if interface == HOST_INTERFACE else []
        if filtered and not (blocker and blocker.certain):
            cause = f"IPAddressDeny= of {', '.join(filtered)} drops them"
            cause += " (`dnsproxy doctor` names the addresses to allow)"
            command = f"systemctl edit {shlex.join(filtered)}"
        elif blocker is None:
            cause, command = _other_cause(firewalls, interface, queries, settings.redirect_ports)
        else:
            self._blockers[way] = blocker
            cause, command = f"another firewall drops them in the chain {blocker.chain}", blocker.command
        # A NetworkPolicy names single pods, and does not mean to take their DNS away.
        if blocker is None or not (blocker.certain or has_pods):
            if blocker and _spares_others(firewalls, interface, queries):
                return None
            if self._arrived_lately(way, (other for other in self._arrived if other.interface == interface)):
                return None
        # Unless the rule is known to be for all pods, a command for the interface may lift NetworkPolicies.
        if has_pods and not (blocker.certain if blocker else _lacks_address(firewalls, interface, queries)):
            command = ASK_FOR_POD
        if has_pods and not settings.transparent_ports:
            cause += " (if that is a NetworkPolicy, set firewall.transparent)"
        transports, versions = frozenset([PROTOCOLS[way.protocol].upper()]), frozenset([way.version])
        return Loss(interface, transports, versions, cause, command, bool(managed))

    def _queries(self, firewalls: OtherFirewalls, way: Way) -> list[Packet]:
        """Return the packets that other firewalls see of the queries on a way."""
        settings, interface = self._settings(), way.interface
        if way.port in settings.transparent_ports:
            hooks = "prerouting", "input"
            return [
                Packet(hook, way.version, way.protocol, DNS_PORT, interface, diverted=True) for hook in hooks
            ]
        if way.port == DIRECT:
            queries = firewalls.queries(interface, way.version, way.protocol, settings.port)
            return [query._replace(redirected=False, sent_to_port=0, untranslated=True) for query in queries]
        port = self._disguise.visible_port(interface, way.port)
        return firewalls.queries(interface, way.version, way.protocol, port)

    def _try_other_port(self, way: Way) -> None:
        """Switch the port that other firewalls see, if no query arrives by it and no rule tells why."""
        alike = (
            other for other in self._arrived if (other.interface, other.port) == (way.interface, way.port)
        )
        if way in self._blockers:
            if self._blockers[way].certain:
                self._disguise.end_trial(way.interface, way.port)
        elif not self._arrived_lately(way, alike):
            self._disguise.try_other_port(way.interface, way.port, self._lost[way], time.monotonic())

    def _arrived_lately(self, way: Way, others: Iterable[Way]) -> bool:
        """Tell whether a query has arrived on one of the `others`, around the time of the loss on `way`."""
        return any(self._arrived[other] > self._lost[way] - SILENCE for other in others)

    def _report(self, losses: list[Loss]) -> None:
        known = {loss.problem for loss in self._arrivals.losses}
        for loss in losses:
            if loss.problem not in known:
                log.error("DNS queries are lost", problem=loss.problem, fix=loss.command)
        if known and not losses:
            log.info("DNS queries are no longer lost")
        self._arrivals.losses = losses


def _blocker(firewalls: OtherFirewalls, queries: list[Packet], pattern: str = "") -> Blocker | None:
    """Return the chain that most likely drops a query. Among equals that is the last, the usual filter."""
    blockers = [blocker for query in queries for blocker in firewalls.blockers(query, [query.port], pattern)]
    return max(reversed(blockers), key=lambda blocker: blocker.certain, default=None)


def _spares_others(firewalls: OtherFirewalls, interface: str, queries: list[Packet]) -> bool:
    """Tell whether only single clients are blocked. The interface's own address stands for the others."""
    if interface == HOST_INTERFACE:
        return False
    source = firewalls.address_of(interface, queries[0].version)
    return _blocker(firewalls, [query._replace(source=source) for query in queries]) is None


def _lacks_address(firewalls: OtherFirewalls, interface: str, queries: list[Packet]) -> bool:
    """Tell whether queries are redirected to an address of their interface, which has none."""
    query = next(query for query in queries if query.hook != "prerouting")
    return query.redirected and not firewalls.address_of(interface, query.version)


def _other_cause(
    firewalls: OtherFirewalls, interface: str, queries: list[Packet], redirect_ports: list[int]
) -> tuple[str, str]:
    """Return the likely cause of a loss that no rule in nftables explains, and the command against it."""
    query = next(query for query in queries if query.hook != "prerouting")
    if _lacks_address(firewalls, interface, queries):
        cause = f"the interface has no IPv{query.version} address to which they could be redirected"
        return cause, f"ip address add ADDRESS dev {shlex.quote(interface)}"
    tool = "iptables-legacy" if query.version == 4 else "ip6tables-legacy"
    cause = "an iptables-legacy rule drops them, or another program's NAT rule redirects them"
    if interface == HOST_INTERFACE:
        cause += " (if only one service lacks DNS, see whether its IPAddressDeny= covers the loopback)"
    ports = sorted({DNS_PORT, *redirect_ports})  # so that it helps whichever of them is being tried
    return cause, firewall_commands.iptables(
        tool, query.hook.upper(), firewall_commands.Opening(query, ports)
    )


def _merged(losses: Iterable[Loss]) -> list[Loss]:
    """Return one loss for each interface and command."""
    merged: dict[tuple[str, str], Loss] = {}
    for loss in losses:
        first = merged.get((loss.interface, loss.command), loss)
        merged[loss.interface, loss.command] = first._replace(
            transports=first.transports | loss.transports, versions=first.versions | loss.versions
        )
    return list(merged.values())
