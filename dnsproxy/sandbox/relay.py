"""The only way out of a sandbox: from sockets in its namespaces to ordinary sockets of the host."""

from __future__ import annotations

import asyncio
import os
import resource
from socket import AF_INET, SOCK_DGRAM, SOCK_STREAM, socket
from typing import TYPE_CHECKING

from dnsproxy.firewall.chains import ACCEPT, DROP, PROHIBITED, RESET, Chain, Hook, Log, Mark, Match, Tproxy
from dnsproxy.linux import netlink
from dnsproxy.nftables import nflog, packing
from dnsproxy.nftables.connection import Connection, Refusal
from dnsproxy.sandbox.network import FROM_GATEWAY
from dnsproxy.sandbox.sockets import REFUSE, Poller, bound
from dnsproxy.sandbox.stream import reset_on_close
from dnsproxy.sandbox.tcp import TcpRelay, read_syn
from dnsproxy.sandbox.udp import UdpRelay

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.linux.netns import Namespace
    from dnsproxy.sandbox.inspector import Inspector
    from dnsproxy.sandbox.network import Network
    from dnsproxy.sandbox.sockets import Address

FLOWS = 2048  # TCP connections, and as many UDP flows
# Seconds without progress after which the last data of the command is given up. A server's kernel takes data
# in large steps: with a buffer of 6 MB and a reader of 30 kB a second, they are up to 20 seconds apart.
STALLED = 60.0

_PORT, _GROUP, _SYN_OCTETS = 1, 1, 4096
_TABLE = ("inet", "relay")
_SYN = Match("tcp flags", "syn")
_DIVERT = Chain(
    (
        (_SYN, Match("iifname", f'"{FROM_GATEWAY}"'), Log("syn", _GROUP, _SYN_OCTETS), DROP),
        (Mark(REFUSE), ACCEPT),
        (_SYN, Tproxy(_PORT), ACCEPT),
        (Match("meta l4proto", "udp"), Tproxy(_PORT), ACCEPT),
    ),
    hook=Hook("filter", "prerouting", -150),
)
_REJECT = Chain(
    (
        (_SYN, Mark(REFUSE), RESET),
        # The uplink would answer for any address, even a dead one.
        (Match("icmp type", "echo-request"), PROHIBITED),
        (Match("icmpv6 type", "echo-request"), PROHIBITED),
    ),
    hook=Hook("filter", "input", 0),
)


class Relay:
    """Carries all that reaches the uplink, on the running loop, for as long as the process lives."""

    def __init__(self, network: Network, inspector: Inspector) -> None:
        _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
        self.limit = min(FLOWS, descriptors // 5)  # two sockets a flow, two protocols, and some for the proxy
        self._poller = Poller()
        self._listeners: dict[tuple[Namespace, Address], list[socket]] = {}
        self.tcp = TcpRelay(self._poller, network, inspector, self.limit)
        self._udp = UdpRelay(self._poller, network, inspector, self.limit)
        self._nftables = network.uplink.call(Connection)  # stays open: closing it waits for the kernel
        self._load_rules()
        self._syns = network.uplink.call(nflog.listen, _GROUP, _SYN_OCTETS)
        self._poller.watch(self._syns, self._on_syns)
        for family in network.families:
            self.forward(network.uplink, ("0.0.0.0" if family == AF_INET else "::", _PORT))

    def forward(self, namespace: Namespace, address: Address, targets: Sequence[Address] = ()) -> None:
        """Lead an address in a namespace to `targets` of the host. TCP tries all of them, UDP the first.

        A further call for the same address replaces its targets.
        """
        if (namespace, address) not in self._listeners:
            sockets = [bound(namespace, kind, address) for kind in (SOCK_STREAM, SOCK_DGRAM)]
            self._listeners[namespace, address] = sockets
        for_tcp, for_udp = self._listeners[namespace, address]
        self.tcp.serve(for_tcp, targets)
        self._udp.serve(namespace, for_udp, targets[0] if targets else None)

    async def drain(self, own: Sequence[str] = (), patience: float = STALLED) -> bool:
        """Pass on what the command has sent before its end; False if none is taken for `patience` seconds.

        Connections to the addresses `own` are those of the daemon, which keeps them open.
        """
        clock = asyncio.get_running_loop().time
        before, deadline = 0, clock() + patience
        while clock() < deadline:
            busy = self._poller.dispatch()
            unfinished = (stream.up for stream in self.tcp.streams if not stream.up.finished)
            sending = [up for up in unfinished if up.source.getsockname()[0] not in own]
            if not (busy or sending):
                return True
            # Our own writes do not show progress: a slow server may take a minute to make room for the next.
            acknowledged = sum(up.acknowledged for up in sending)
            if acknowledged != before:
                before, deadline = acknowledged, clock() + patience
            await asyncio.sleep(0.002)
        for stream in self.tcp.streams:
            if not stream.up.finished:  # Its server must not take a part of the upload for the whole.
                reset_on_close(stream.up.sink)
        return False

    def _load_rules(self) -> None:
        requests = [packing.new_table(_TABLE)]
        for name, chain in ("divert", _DIVERT), ("reject", _REJECT):
            requests += packing.new_chain(_TABLE, name, chain.hook), *packing.new_rules(_TABLE, name, chain)
        try:
            self._nftables.transact(requests)
        except Refusal as refusal:
            raise OSError(refusal.number, os.strerror(refusal.number)) from None

    def _on_syns(self, _: int) -> None:
        try:
            datagram = self._syns.recv(1 << 16)
        except OSError:  # the log has overflowed; a lost SYN is sent again
            return
        for message in netlink.messages(datagram):
            if message.kind != netlink.DONE and (syn := read_syn(nflog.packet_of(message.body))):
                self.tcp.on_syn(syn)
