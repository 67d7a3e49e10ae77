"""Chooses, for each interface, the port that other firewalls see on an intercepted query.

They see port 53 (firewall/disguise.py), unless their rules accept the real port where they would drop port
53. The rules of iptables-legacy cannot be read, so the other port is tried when queries are lost for no known
reason.

With `firewall.transparent`, it also chooses the interfaces on which other firewalls let only NAT through.
"""

from __future__ import annotations

import socket
from dataclasses import replace
from itertools import product
from math import inf
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.why import other_firewalls
from dnsproxy.explain.why.other_firewalls import TRANSPORTS, samples
from dnsproxy.firewall.settings import HOST_INTERFACE
from dnsproxy.linux import interfaces
from dnsproxy.namemanager.elements import VERSIONS
from dnsproxy.nftables.evaluation import Packet
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from dnsproxy.explain.why.other_firewalls import OtherFirewalls
    from dnsproxy.firewall.settings import Settings
    from dnsproxy.rules.snapshot import InForce

REST: Final = 60.0  # seconds without a further trial, after both ports have been tried


class Disguise:
    """The choice for a running daemon. Its methods read other tables, so call them in a thread."""

    def __init__(self) -> None:
        self._patterns: tuple[str, ...] = ()
        self._ports: list[int] = []
        self._is_transparent = False
        self._nat_only: tuple[str, ...] = ()
        self._preferred: frozenset[tuple[str, int]] = frozenset()
        self._on_trial: frozenset[tuple[str, int]] = frozenset()
        self._switched: dict[tuple[str, int], tuple[float, float]] = {}  # the times of the last two trials

    @property
    def undisguised(self) -> frozenset[tuple[str, int]]:
        """The pairs of an interface and a port for which other firewalls see that port."""
        return self._preferred | self._on_trial

    @property
    def choice(self) -> object:
        """A value that changes whenever the rules have to."""
        return self.undisguised, self._nat_only

    def applied_to(self, settings: Settings, force: InForce) -> Settings:
        """Return the settings with the choice. It is made again if there are other interfaces."""
        if not settings.rewrites:
            return settings
        managed = (interface.name for interface in force.interfaces)
        loopback = [HOST_INTERFACE] if settings.host or force.endpoints.local else []
        patterns = (*settings.inside, *managed, *loopback)
        ports = [port for port in settings.redirect_ports if port != DNS_PORT]
        if (patterns, ports) != (self._patterns, self._ports):
            self._patterns, self._ports = patterns, ports
            self._is_transparent = bool(settings.transparent_ports)
            with other_firewalls.read(settings.table) as firewalls:
                self.choose(firewalls)
        return replace(settings, undisguised=self.undisguised, nat_only=self._nat_only)

    def choose(self, firewalls: OtherFirewalls) -> None:
        """Choose by the rules that other firewalls have now."""
        pairs = ((pattern, port) for pattern in self._patterns for port in self._ports)
        self._preferred = frozenset(pair for pair in pairs if _prefer_real_port(firewalls, *pair))
        if self._is_transparent:
            clients = (pattern for pattern in self._patterns if pattern != HOST_INTERFACE)
            self._nat_only = tuple(pattern for pattern in clients if _need_nat(firewalls, pattern))

    def visible_port(self, interface: str, port: int) -> int:
        """Return the port that other firewalls see on a query that is redirected to `port`."""
        exceptions = (pattern for pattern, real_port in self.undisguised if real_port == port)
        is_disguised = port in self._ports and not interfaces.matches(interface, exceptions)
        return DNS_PORT if is_disguised else port

    def try_other_port(self, interface: str, port: int, lost_at: float, now: float) -> None:
        """React to a lost query that no rule explains: switch between the real port and port 53."""
        before_last, last = self._switched.get((interface, port), (-inf, -inf))
        if port in self._ports and lost_at > last and now - before_last > REST:
            self._switched[interface, port] = last, now
            self._on_trial ^= {(interface, port)}

    def end_trial(self, interface: str, port: int) -> None:
        """Leave the choice to the rules that can be read, since one of them drops the queries."""
        self._on_trial -= {(interface, port)}


def _prefer_real_port(firewalls: OtherFirewalls, pattern: str, port: int) -> bool:
    """Tell whether a firewall lets queries in by the port that they are redirected to, but not by 53."""
    for interface, version, protocol in product(samples(pattern), VERSIONS, TRANSPORTS):
        for query in firewalls.queries(interface, version, protocol, port):
            if firewalls.ruleset.favours(query, query._replace(port=DNS_PORT)):
                return True
    return False


def _need_nat(firewalls: OtherFirewalls, pattern: str) -> bool:
    """Tell whether a firewall drops every query that keeps its address, but not every redirected one.

    ufw does so: no rule of the user comes before its chain ufw-not-local.
    """
    for interface, version in product(samples(pattern), VERSIONS):
        diverted = Packet("input", version, socket.IPPROTO_UDP, DNS_PORT, interface, diverted=True)
        *_, redirected = firewalls.queries(interface, version, socket.IPPROTO_UDP, DNS_PORT)
        if _always_drop(firewalls, diverted) and not _always_drop(firewalls, redirected):
            return True
    return False


def _always_drop(firewalls: OtherFirewalls, packet: Packet) -> bool:
    return any(dropper.certain for dropper in firewalls.ruleset.droppers(packet))
