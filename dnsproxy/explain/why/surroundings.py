"""What this host does with a connection beside our firewall: forwarding, other tables, DNAT."""

from __future__ import annotations

import asyncio
import fnmatch
import shlex
import socket
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DnsproxyError, Finding
from dnsproxy.explain.why.firewall_commands import WHOLE_INTERFACE, Scope
from dnsproxy.explain.why.judge import ANY_PUBLIC, HTTPS
from dnsproxy.firewall.settings import HOST_INTERFACE, SPARE_PORT
from dnsproxy.linux import flows, interfaces, ruleset_files
from dnsproxy.namemanager.elements import PROTOCOLS
from dnsproxy.observe.losses import ASK_FOR_POD, Arrivals
from dnsproxy.rules import icmp
from dnsproxy.rules.compiled import Destination, version_of
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.config import SocketAddress
    from dnsproxy.namemanager.elements import TableId
    from dnsproxy.nftables.evaluation import Packet
    from dnsproxy.rules.compiled import Flow
    from dnsproxy.wire.refused import Refused

SAVED: Final = ("nftables.conf", "sysconfig/nftables.conf", "nftables.nft", "nftables/*.nft", "nftables.d/*")
CONNECTION, QUERIES = "the connection", "its DNS queries"  # what the problem of an obstacle is about
_ADMIT_YOURSELF: Final = (
    "if it should admit only the addresses in your sets, change it yourself. "
    'Otherwise, follow "Beside another firewall" in docs/dns-servers.md'
)


class Obstacle(NamedTuple):
    """Something outside of the policy that stops packets, or that may unless it is `certain`; and the fix."""

    problem: str
    fix: str
    certain: bool = True
    subject: str = ""  # the packets that are stopped, such as CONNECTION or QUERIES
    is_unconfirmed_policy: bool = False  # a NetworkPolicy refuses them, but no rule of this node shows that

    def finding(self) -> Finding:
        """Return the finding for an obstacle to the connections of all clients."""
        return Finding("forwarding-blocked", "warning", "forwarding", self.problem, self.fix)


def forwarding_off(version: int, interface: str) -> Iterator[Obstacle]:
    """Yield the setting that keeps this host from routing the packets that come in by an interface."""

    def is_on(key: str) -> bool | None:
        with suppress(OSError):  # a hardened service may not see /proc/sys
            return Path("/proc/sys", key).read_text().strip() != "0"
        return None

    global_key = "net/ipv4/ip_forward" if version == 4 else "net/ipv6/conf/all/forwarding"
    link_key = f"net/ipv{version}/conf/{interface}/{'forwarding' if version == 4 else 'force_forwarding'}"
    # For IPv4, the interface's setting decides. For IPv6, the global one does, unless the interface forces
    # forwarding. If the deciding setting cannot be read, nothing is reported.
    if is_on(link_key if version == 4 else global_key) is False and not is_on(link_key):
        key = link_key if is_on(global_key) else global_key.replace("/", ".")
        fix = f"sysctl -w {shlex.quote(key)}=1   # and keep it in /etc/sysctl.d"
        yield Obstacle(f"IPv{version} forwarding is off on this host", fix)


def other_tables(
    packet: Packet,
    ours: TableId,
    what: str,
    ports: Sequence[int] = (),
    scope: Scope = WHOLE_INTERFACE,
    *,
    spares_sets: bool = False,
) -> Iterator[Obstacle]:
    """Yield the chains of other tables that drop a packet; `what` are the words for it.

    With `ports`, the fix opens those for UDP and TCP, instead of the port of the packet. It is limited to
    the addresses in `scope`. With `spares_sets`, no fix opens anything, since the table may be the only check
    of the addresses, even if it lacks the rule for a set so far.
    """
    from dnsproxy.explain.why import other_firewalls  # noqa: PLC0415 - it loads pyroute2

    with suppress(DnsproxyError), other_firewalls.read(ours) as firewalls:
        for chain, certain, command in firewalls.blockers(packet, ports, scope=scope):
            family, table, _ = chain.split(" ", 2)
            listing = f"nft list table {family} {shlex.quote(table)}"
            if certain:
                fix = f"{listing}   # {_ADMIT_YOURSELF}" if spares_sets else command
                yield Obstacle(f"another table drops {what}: chain {chain}", fix, subject=what)
            else:
                problem = f"dnsproxy cannot tell what another table does with {what}: chain {chain}"
                yield Obstacle(problem, listing, certain=False, subject=what)


def query_port(listen: Iterable[SocketAddress]) -> int:
    """Return the port at which the queries of clients arrive, after the firewall's redirect."""
    return min((port for address, port in listen if not ip_address(address).is_loopback), default=SPARE_PORT)


def _dropped_queries(query: Packet, ours: TableId, what: str) -> Iterator[Obstacle]:
    """Yield the chains that surely drop a query. The daemon's count of lost queries shows the others."""
    ways = [query]
    if query.port != DNS_PORT:
        # Queries are redirected to this port, but firewall/disguise.py can make other tables see port 53
        # instead. So a query is certainly lost only if they drop it with both ports.
        ways = [query._replace(port=port, redirected=True) for port in (DNS_PORT, query.port)]
    found = [
        [
            obstacle
            for obstacle in other_tables(way, ours, what, [way.port], Scope(query.source))
            if obstacle.certain
        ]
        for way in ways
    ]
    if all(found):
        yield from found[0]


def saved_table(folder: Path = Path("/etc")) -> Iterator[Finding]:
    """Yield the files of nftables.service that have a copy of our firewall, under any name."""
    for path, command in saved_copies(folder):
        problem = f"{path} has a saved copy of dnsproxy's table, so nft may refuse the whole file"
        fix = f"{command}   # if nftables.service has failed, then run: systemctl restart nftables"
        yield Finding("saved-ruleset", "warning", str(path), problem, fix)


def saved_copies(folder: Path) -> Iterator[tuple[Path, str]]:
    """Yield each file with a copy of our tables, and the command that removes the copy."""
    for path in (path for pattern in SAVED for path in sorted(folder.glob(pattern))):
        if path.name.startswith("."):  # nft does not include hidden files, such as the backup below.
            continue
        with suppress(OSError):
            if names := ruleset_files.our_table_names(path.read_bytes()):
                script = "; ".join(f"/^table (inet|bridge) {name} [{{]/,/^}}/d" for name in names)
                # The backup is hidden, because `include "*"` would load it otherwise.
                file = path.resolve()
                backup = shlex.join(["cp", str(file), str(file.with_name(f".{file.name}.bak"))])
                yield path, f"{backup} && {shlex.join(['sed', '-Ei', script, str(file)])}"


def of_interfaces(
    table: TableId, inside: Iterable[str], dns_port: int = 53, *, has_user_sets: bool = False
) -> Iterator[Obstacle]:
    """Yield what stops DNS and HTTPS of the clients behind `firewall.inside`. Of a pattern, one is tried."""
    from dnsproxy.nftables.evaluation import Packet  # noqa: PLC0415 - it loads pyroute2

    for name in _one_of_each(inside):
        query = Packet("input", 4, socket.IPPROTO_UDP, dns_port, name)
        dropped = list(_dropped_queries(query, table, f"DNS queries from {name}"))
        yield from dropped
        if not dropped:  # otherwise the same command opens TCP, too
            what = f"DNS queries over TCP from {name}, which long answers need"
            over_tcp = _dropped_queries(query._replace(protocol=socket.IPPROTO_TCP), table, what)
            yield from (obstacle._replace(certain=False) for obstacle in over_tcp)  # most queries pass
        yield from of_forwarding(table, [name], has_user_sets=has_user_sets)


def _one_of_each(patterns: Iterable[str]) -> list[str]:
    present = [name for _, name in socket.if_nameindex()]
    return [name for pattern in patterns for name in fnmatch.filter(present, pattern)[:1]]


def of_forwarding(
    table: TableId, inside: Iterable[str], *, has_user_sets: bool = False
) -> Iterator[Obstacle]:
    """Yield what stops HTTPS of the clients behind some interfaces.

    `has_user_sets` tells whether their policies name sets of the user's.
    """
    from dnsproxy.nftables.evaluation import Packet  # noqa: PLC0415 - it loads pyroute2

    for name in _one_of_each(inside):
        for version, address in ANY_PUBLIC.items():
            outgoing = interfaces.towards(address)
            if version == 6 and not outgoing:  # This host has no IPv6 route to the internet.
                continue
            packet = Packet("forward", version, *HTTPS, name, outgoing, untranslated=True)
            for found in (
                *forwarding_off(version, name),
                *other_tables(packet, table, f"connections from {name}", spares_sets=has_user_sets),
            ):
                if found.certain:
                    yield found._replace(certain=version == 4)  # many clients have no IPv6


class Surroundings:
    """The host around our firewall's `table`, and its `latest` reports. Without a table nothing is known.

    With `has_kernel`, the sets are in the kernel, so the user's own rules can be run even without a table.
    """

    def __init__(
        self,
        table: TableId | None = None,
        latest: Iterable[Refused] = (),
        dns_port: int = 53,
        arrivals: Arrivals | None = None,
        *,
        has_kernel: bool = False,
    ) -> None:
        self.has_kernel = has_kernel
        self.arrivals = arrivals or Arrivals()
        self._dns_port = dns_port
        self._table = table
        self._latest = latest

    def icmp_type(self, address: bytes, protocol: int) -> int:
        """Return the type of the last ICMP message to an address that was refused; else that of a ping."""
        types = (
            packet.icmp_type
            for packet in self._latest
            if (packet.target, packet.protocol) == (address, protocol)
        )
        return next(types, dict(icmp.PINGS)[protocol])

    async def translation(self, original: Destination) -> Destination | None:
        """Return where DNAT has sent a connection to a destination lately; None if it is not known to."""
        if self._table is None or original.port is None:
            return None
        protocol, number = original.port
        port = number if protocol in PROTOCOLS else 0  # For ICMP, the number is a type and not a port.
        attempts = [
            packet.translated
            for packet in self._latest
            if (packet.target, packet.protocol, packet.port) == (original.address, protocol, port)
        ]
        # Conntrack knows the connections that have passed. The reports of refused packets are the fallback.
        with suppress(DnsproxyError, OSError):
            tracked = await asyncio.to_thread(lambda: list(flows.tracked(protocol, original.address)))
            attempts = [
                flow.translated for flow in tracked if flow.original.port == port and flow.translated
            ] or attempts
        final = attempts[0] if attempts else None  # the address and the port after DNAT
        return Destination(final[0], (protocol, final[1] or number)) if final else None

    async def obstacles(
        self, source: bytes, flow: Flow, *, from_host: bool, asks: bool, scope: Scope | None = None
    ) -> list[Obstacle]:
        """Return what stands in the way of a client's connection and of its queries.

        `asks` means that its queries are known to arrive, so the rules need not be tried for them. The fixes
        open the connection for the addresses in `scope`, by default for those of the flow.
        """
        if self._table is None:
            return []
        lost = self.lost_queries(source, from_host=from_host)
        if lost:  # If a loss has no command of its own, the rules may still show one for this client.
            asks = all(obstacle.fix != ASK_FOR_POD for obstacle in lost)
        scope = scope or Scope(source, ((flow.translated or flow.original).address,))
        steps = _obstacles(self._table, self._dns_port, source, flow, scope, from_host=from_host, asks=asks)
        return lost + await asyncio.to_thread(lambda: list(steps))

    def lost_queries(self, source: bytes, *, from_host: bool) -> list[Obstacle]:
        """Return the losses of queries on the interface of a client.

        A loss is not a certain obstacle if it affects only TCP, or if it may concern only some of the pods.
        """
        if not self.arrivals.losses or not (source or from_host):
            return []
        interface = HOST_INTERFACE if from_host else interfaces.towards(source)
        losses = (loss for loss in self.arrivals.losses if loss.interface == interface)
        return [
            Obstacle(
                loss.problem, loss.command, "UDP" in loss.transports and loss.command != ASK_FOR_POD, QUERIES
            )
            for loss in losses
        ]

    def saved(self) -> Finding | None:
        """Return a file that has a copy of our table."""
        return next(saved_table(), None) if self._table else None


def _obstacles(
    table: TableId, dns_port: int, source: bytes, flow: Flow, scope: Scope, *, from_host: bool, asks: bool
) -> Iterator[Obstacle]:
    """Run the other tables for the first packet of a flow, and for a query unless the client `asks`."""
    from dnsproxy.nftables.evaluation import Packet  # noqa: PLC0415 - it loads pyroute2

    target, port = flow.translated or flow.original
    (protocol, number), version = port or HTTPS, version_of(target)
    incoming, outgoing = interfaces.towards(source) if source else "", interfaces.towards(target)
    hook = "output" if from_host else "input" if flow.local else "forward"
    if not (incoming or from_host):  # Without a route to the client, we cannot tell where its packets arrive.
        return
    if hook == "forward":
        yield from forwarding_off(version, incoming)

    # The client's address is used only if it has the target's IP version. ICMP gets the port 0.
    sender = scope.source if len(scope.source) == len(target) and not from_host else b""
    packet = Packet(
        hook, version, protocol, number * (protocol in PROTOCOLS), incoming, outgoing, sender, target
    )
    is_redirected = flow.local and flow.translated is not None
    packet, scope = packet._replace(redirected=is_redirected), scope._replace(source=sender)
    yield from other_tables(packet, table, CONNECTION, scope=scope)
    if incoming and not asks:
        query = Packet("input", version_of(source), socket.IPPROTO_UDP, dns_port, incoming)
        # If a rule blocks just some clients, the fix must not let the others in.
        for_everybody = list(_dropped_queries(query, table, QUERIES))
        yield from for_everybody or _dropped_queries(query._replace(source=source), table, QUERIES)
