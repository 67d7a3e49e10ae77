"""The settings that the rules depend on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from dnsproxy.firewall.chains import Match

if TYPE_CHECKING:
    from dnsproxy.firewall.elements import TableId
    from dnsproxy.rules.endpoints import ManagedInterface

EVENTS = 5  # refused packets a second that an endpoint may report
# Below 1024, so that no ordinary user can take them while the proxy is down.
SERVER_PORT: Final = 335
SPARE_PORT: Final = 336
TRANSPARENT_PORTS: Final = (338, 339)  # their twins for `firewall.transparent`
HOST_INTERFACE: Final = "lo"  # by which the intercepted queries of this host arrive
# Each endpoint with units or users has a conntrack zone of each of these two kinds (units.py). Queries in the
# first go to `server_port`, and those in the second to `spare_port`.
KEEPING_ZONES: Final = 0x6000
PROXY_ZONES: Final = 0x7000
ZONES_OF_A_KIND: Final = 0x1000


@dataclass(frozen=True, slots=True)
class Settings:
    """The operator's wishes: where clients are, and whether this host is one.

    `inside` are names of interfaces; `veth*` means all that begin so. The proxy listens on `port` at the
    addresses `listeners`. `cgroup` is its control group, as in /proc/self/cgroup: with `host`, it is exempt.
    So is the DNS of `resolver_users`. Redirected queries also arrive at `server_port` and `spare_port`, see
    intercept.py.

    If the kernel `rewrites` packets for us, other firewalls see port 53 instead (disguise.py), except for the
    pairs of an interface and a port in `undisguised`. With `transparent_ports`, which are two like
    `server_port` and `spare_port`, the queries of clients come without NAT (transparent.py), except on the
    interfaces in `nat_only`.
    """

    inside: tuple[str, ...] = ()
    host: bool = False
    port: int = 53
    listeners: tuple[str, ...] = ("0.0.0.0", "::")
    cgroup: str = ""
    table: TableId = ("inet", "dnsproxy")
    log_rate: int = EVENTS
    server_port: int = SERVER_PORT
    spare_port: int = SPARE_PORT
    resolver_users: tuple[int, ...] = ()
    managed: tuple[ManagedInterface, ...] = ()  # those of `inside` that sources have added
    rewrites: bool = False
    undisguised: frozenset[tuple[str, int]] = frozenset()
    transparent_ports: tuple[int, ...] = ()
    nat_only: tuple[str, ...] = ()
    ipvs: bool = False  # kube-proxy translates the Services of the managed interfaces with IPVS
    # How the kernel queues checked packets: "" if it cannot, and "relay" if `exec` reads them instead.
    queue: Literal["nft", "xtables", "relay", ""] = "nft"
    notes_use: bool = False  # the kernel notes new connections to learned addresses (usage.py)
    has_units: bool = False  # an endpoint has units or users
    other_sockets: tuple[tuple[str, int], ...] = ()  # the listeners that are not on port 53
    macvlans: tuple[tuple[str, str], ...] = ()  # each with its parent, if both are inside

    @property
    def judges_programs(self) -> bool:
        """Whether the rules look at the packets that programs of this host send."""
        return self.host or self.has_units

    def unit_zones(self, port: int) -> list[Match]:
        """Return the test for the zones in which units and users send queries to a port, if there are any."""
        kind = {self.server_port: KEEPING_ZONES, self.spare_port: PROXY_ZONES}.get(port)
        if kind is None or not self.has_units:
            return []
        return [Match(f"ct original zone & {0x10000 - ZONES_OF_A_KIND}", str(kind))]

    def zones(self, port: int) -> list[Match]:
        """Return the tests for all zones whose queries go to a port."""
        return [Match("ct original zone", str(port)), *self.unit_zones(port)]

    @property
    def has_pods(self) -> bool:
        """Whether pods are behind one of the managed interfaces."""
        return any(interface.between_ports for interface in self.managed)

    @property
    def redirect_ports(self) -> list[int]:
        """The ports of this host to which queries are redirected."""
        return sorted({self.port, self.server_port, self.spare_port})
