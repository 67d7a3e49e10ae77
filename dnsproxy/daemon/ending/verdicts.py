"""What the user's rules would do with a tracked connection if its client opened it now.

The rules are read once for all connections, and run for the first packet of each (nftables/foreign.py).
Conntrack has its addresses and ports. The routes, the neighbours and the sockets tell the rest.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import closing
from functools import cache, cached_property
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon.ending.losses import PING_TYPES, Ruling
from dnsproxy.errors import KernelError
from dnsproxy.linux import conntrack, interfaces, sock_diag
from dnsproxy.nftables.connection import Connection, Refusal
from dnsproxy.nftables.evaluation import DROP, NO_INTERFACE, Packet
from dnsproxy.nftables.foreign import Passage, Ruleset, has_legacy_tables
from dnsproxy.rules.compiled import version_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.daemon.ending.fillers import SetId
    from dnsproxy.daemon.ending.losses import Rulings, Suspect
    from dnsproxy.linux.flows import Tracked


_STEP: Final = 0.002  # seconds of CPU time before queries have their turn


def judge(suspects: Sequence[Suspect], sets: Iterable[SetId] = ()) -> Rulings:
    """Run the rules for some connections, and find which of some `sets` they read. This blocks."""
    try:
        with closing(Connection()) as connection, conntrack.open_socket(sock_diag.NETLINK_SOCK_DIAG) as diag:
            generation = connection.generation()
            reading = _RuleReading(connection, diag)
            rulings = [(suspect, reading.ruling(suspect)) for suspect in suspects]
            read_sets = set(filter(reading.looks_into, sets))
            if connection.generation() != generation:
                # During a load, we may have read a chain without its rules. So only a refusal that a second
                # reading confirms counts. The load is followed by another review anyway.
                reading = _RuleReading(connection, diag)
                for index, (suspect, ruling) in enumerate(rulings):
                    if not ruling.is_admitted:
                        rulings[index] = suspect, max(ruling, reading.ruling(suspect), key=_mildness)
            return rulings, read_sets
    except Refusal as refusal:
        raise KernelError(f"cannot read your firewall rules: {os.strerror(refusal.number)}") from None


def _mildness(ruling: Ruling) -> int:
    return (False, None, True).index(ruling.is_admitted)


class _RuleReading:
    """The rules, routes and neighbours at one moment."""

    def __init__(self, connection: Connection, diag: socket.socket) -> None:
        self._ruleset = Ruleset(connection, ours=None)
        self._diag = diag
        self._pause_at = 0.0  # in the CPU time of this thread
        self._interface_towards = cache(interfaces.towards)
        self._has_legacy_tables = cache(has_legacy_tables)

    def looks_into(self, set_id: SetId) -> bool:
        """Tell whether a rule looks into a set."""
        family, table, name = set_id
        return name in self._ruleset.table((family, table)).used_sets

    def ruling(self, suspect: Suspect) -> Ruling:
        """Run the rules for one connection."""
        if time.thread_time() >= self._pause_at:
            time.sleep(conntrack.SWITCH)  # Otherwise the event loop would wait 5 ms for each of its turns.
            self._pause_at = time.thread_time() + _STEP
        packet = self._first_packet(suspect)
        # Conntrack has told us the result of NAT, so such a chain matters only if it can drop the packet.
        outcomes = self._ruleset.passage(packet).outcomes
        filters = [each for each in outcomes if not each.chain.is_nat or DROP in each.verdicts]
        if Passage(packet, filters).refusals:
            return Ruling(is_admitted=False, mac=packet.mac)
        is_certain = Passage(packet, filters).passes
        return Ruling(is_admitted=True if is_certain else None, mac=packet.mac)

    def _first_packet(self, suspect: Suspect) -> Packet:
        """Return the first packet of a connection, as the filters see it after DNAT."""
        flow = suspect.flow
        protocol, source, source_port, _, sent_to_port = flow.original
        target, port = flow.reply.source, flow.reply.source_port
        is_translated = flow.translated is not None
        packet = Packet(
            hook="forward",
            version=version_of(source),
            protocol=protocol,
            port=port,
            source=source,
            source_port=source_port,
            target=target,
            icmp_type=PING_TYPES.get(protocol),
            redirected=is_translated,
            untranslated=not is_translated,
            sent_to_port=sent_to_port if is_translated else 0,
            remote=True,
            connection_mark=0,
            listed_in=suspect.listed_in,
        )
        packet = self._sent_by_host(packet, flow) if suspect.is_from_host else self._forwarded(packet)
        if self._has_legacy_tables(packet.version):  # We cannot read these rules, and they may set marks.
            return packet._replace(mark=None, connection_mark=None)
        return packet

    def _sent_by_host(self, packet: Packet, flow: Tracked) -> Packet:
        # The user and the mark stay unknown for a ping, and for a socket of the kernel such as WireGuard's.
        has_socket = packet.protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
        owner = sock_diag.owner_of(self._diag, flow.original) if has_socket else None
        user, mark = (owner.uid, owner.mark) if owner else (None, None)
        outgoing = self._interface_towards(packet.target, mark=mark or 0)
        return packet._replace(hook="output", incoming=NO_INTERFACE, outgoing=outgoing, user=user, mark=mark)

    def _forwarded(self, packet: Packet) -> Packet:
        incoming = self._interface_towards(packet.source)
        outgoing = self._interface_towards(packet.target, source=packet.source, incoming=incoming)
        mac = self._macs.get(packet.source, b"")
        return packet._replace(incoming=incoming, outgoing=outgoing, mac=mac, mark=0)

    @cached_property
    def _macs(self) -> dict[bytes, bytes]:
        return {address: entry.mac for address, entry in interfaces.neighbours(inside=()).items()}
