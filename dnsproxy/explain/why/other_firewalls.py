"""What other firewalls on this host do with DNS queries for the proxy, and the commands that let them in."""

from __future__ import annotations

import fnmatch
import socket
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.why import firewall_commands
from dnsproxy.explain.why.firewall_commands import WHOLE_INTERFACE, Opening, Scope
from dnsproxy.explain.why.judge import ANY_PUBLIC, HTTPS
from dnsproxy.firewall.settings import HOST_INTERFACE, SERVER_PORT, SPARE_PORT
from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.namemanager.elements import VERSIONS
from dnsproxy.nftables.connection import Connection, Refusal
from dnsproxy.nftables.evaluation import Packet
from dnsproxy.nftables.foreign import Ruleset
from dnsproxy.nftables.packing import HOOKS
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.namemanager.elements import TableId

TRANSPORTS: Final = (socket.IPPROTO_UDP, socket.IPPROTO_TCP)
_TABLES_OF_IPTABLES: Final = "filter", "mangle", "nat", "raw", "security"
_SAMPLES: Final = 8  # interfaces that are tried for a pattern such as `veth*`


class Blocker(NamedTuple):
    """A chain that drops a packet, or only may unless it is `certain`, and the command that opens it."""

    chain: str
    certain: bool
    command: str


@contextmanager
def read(ours: TableId | None = None) -> Iterator[OtherFirewalls]:
    """Look at all tables but ours. If they cannot be read, the rest of the block is skipped.

    That happens without CAP_NET_ADMIN, and when another program changes them meanwhile.
    """
    connection = Connection()
    try:
        with suppress(Refusal, DnsproxyError, OSError):
            yield OtherFirewalls(Ruleset(connection, ours))
    finally:
        connection.close()


def opening_commands(inside: Sequence[str]) -> list[str]:
    """Return the commands that let the DNS and the connections of clients pass the other firewalls."""
    # In a user namespace, the kernel may not let us disguise the ports that queries are redirected to.
    ports = [DNS_PORT, SERVER_PORT, SPARE_PORT] if _in_user_namespace() else [DNS_PORT]
    commands: list[str] = []
    with suppress(DnsproxyError), read() as firewalls:
        for pattern in inside:
            commands += firewalls.openings(pattern, ports)
    return list(dict.fromkeys(commands))


class OtherFirewalls:
    """The tables of other programs at one moment."""

    def __init__(self, ruleset: Ruleset) -> None:
        self.ruleset = ruleset
        self._addresses = _first_addresses()

    def address_of(self, interface: str, version: int) -> bytes:
        """Return a packed address of an interface, or b"" if it has none of that IP version."""
        return self._addresses.get((interface, version), b"")

    def queries(self, interface: str, version: int, protocol: int, port: int) -> list[Packet]:
        """Return an intercepted query from an interface, as the filters at each hook on its way see it."""
        target = self.address_of(interface, version)
        arriving = Packet("input", version, protocol, port, interface, target=target)
        arriving = arriving._replace(redirected=True, sent_to_port=DNS_PORT)
        way = [arriving._replace(hook="prerouting"), arriving]
        if interface != HOST_INTERFACE:
            return way
        # The filters on output still see the interface that was chosen before NAT.
        outgoing = interfaces.towards(ANY_PUBLIC[version])
        return [arriving._replace(hook="output", incoming="", outgoing=outgoing), *way]

    def blockers(
        self, packet: Packet, ports: Sequence[int] = (), pattern: str = "", scope: Scope = WHOLE_INTERFACE
    ) -> Iterator[Blocker]:
        """Yield the chains that drop a packet, or may.

        With `ports`, the command opens those for UDP and TCP instead of the packet's port. With `pattern`, it
        opens those interfaces instead of the packet's. It is limited to the addresses in `scope`.
        """
        opening = Opening(packet._replace(incoming=pattern or packet.incoming), ports, scope)
        for chain, certain in self.ruleset.droppers(packet):
            # In this chain, Calico drops the packets from pods to their own node.
            if any(name.endswith("cali-wl-to-host") for name in self.ruleset.final_drops(packet, chain)):
                yield Blocker(chain, certain, firewall_commands.CALICO_TO_HOST)
            else:
                yield Blocker(chain, certain, self.command(chain, opening))

    def openings(self, pattern: str, ports: Sequence[int]) -> Iterator[str]:
        """Yield the commands for the interfaces of a pattern, which need not exist yet."""
        for interface in samples(pattern):
            for version, protocol, port in product(VERSIONS, TRANSPORTS, ports):
                # The interface's own address stands for those of its clients.
                address = self.address_of(interface, version)
                query = Packet("input", version, protocol, port, interface, source=address, target=address)
                if interface == HOST_INTERFACE:  # The host's own queries begin at the output hook.
                    query = query._replace(hook="output", incoming="", redirected=True)
                opened = pattern if query.incoming else ""
                yield from (blocker.command for blocker in self.blockers(query, ports, opened))
        # A container engine opens the way out itself, when it creates a bridge.
        if pattern != HOST_INTERFACE and (source := self.address_of(pattern, 4)):
            outgoing = interfaces.towards(ANY_PUBLIC[4])
            connection = Packet("forward", 4, *HTTPS, pattern, outgoing, source, untranslated=True)
            yield from (blocker.command for blocker in self.blockers(connection) if blocker.certain)

    def command(self, chain: str, opening: Opening) -> str:
        """Return the command that opens a chain, for the program that keeps it."""
        family, table, name = chain.split(" ", 2)
        if self.is_plain_nft(chain):
            return firewall_commands.nft(chain, opening)
        if table == "firewalld":
            return firewall_commands.firewalld(opening)
        # iptables cannot read its table after a rule from nft, and ufw would forget a rule from iptables.
        has_ufw = self.ruleset.has_chain((family, table), f"ufw{'6' if family == 'ip6' else ''}-user-input")
        if has_ufw and not opening.is_established:  # ufw has no command for a state.
            return firewall_commands.ufw(opening)
        return firewall_commands.iptables("iptables" if family == "ip" else "ip6tables", name, opening, table)

    def is_plain_nft(self, chain: str) -> bool:
        """Tell whether a base chain, as `FAMILY TABLE CHAIN`, is neither of firewalld nor of iptables."""
        family, table, name = chain.split(" ", 2)
        if family != "inet" and table in _TABLES_OF_IPTABLES and name in map(str.upper, HOOKS):
            # People also keep these names when they translate their rules for nft.
            return not self.ruleset.table((family, table)).is_written_by_iptables
        return table != "firewalld"


def samples(pattern: str) -> Iterable[str]:
    """Return some interfaces that a pattern matches. If there is none yet, return a name that it would."""
    present = fnmatch.filter((name for _, name in socket.if_nameindex()), pattern)
    return present[:_SAMPLES] or [pattern.replace("*", "0")]


def _first_addresses() -> dict[tuple[str, int], bytes]:
    """Return the first address of each interface and IP version. NAT redirects queries to that one."""
    names = dict(socket.if_nameindex())
    addresses: dict[tuple[str, int], bytes] = {}
    for entry in rtnetlink.addresses():
        version = 4 if len(entry.address) == 4 else 6
        addresses.setdefault((names.get(entry.link, ""), version), entry.address)
    return addresses


def _in_user_namespace() -> bool:
    with suppress(OSError):
        # The initial namespace maps all user IDs, starting at 0, to themselves.
        return Path("/proc/self/uid_map").read_text().split() != ["0", "0", "4294967295"]
    return False
