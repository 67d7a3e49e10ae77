"""Leads the daemon's queries to the host's DNS servers, and follows the host's resolv.conf."""

from __future__ import annotations

from contextlib import suppress
from itertools import cycle
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.resolver import RESOLV_CONF, Resolver
from dnsproxy.util import files
from dnsproxy.util.watching import FileWatcher
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from dnsproxy.sandbox.network import Network
    from dnsproxy.sandbox.process import Command
    from dnsproxy.sandbox.relay import Relay

# The daemon asks these addresses of the gateway. The C library uses three servers at most.
ADDRESSES: Final = ("127.0.1.1", "127.0.1.2", "127.0.1.3")


class Upstreams:
    """`search` has all search domains that the command has had."""

    def __init__(self, relay: Relay, network: Network, command: Command) -> None:
        self.search: list[str] = []
        self._relay, self._network, self._command = relay, network, command
        self._first_seen = files.signature([RESOLV_CONF])
        self._use(Resolver())

    async def follow(self) -> None:
        """Follow the file until cancelled, as when a laptop joins another network or a VPN."""
        async for _ in FileWatcher(lambda: [RESOLV_CONF], are_edited=False).changes(self._first_seen):
            with suppress(OSError):  # it is being replaced, and the next change follows
                self._use(Resolver())

    def _use(self, resolver: Resolver) -> None:
        self.search += (domain for domain in resolver.search if domain not in self.search)
        servers = self._network.host.call(resolver.servers)
        # Also for the same servers: the relay's sockets have an address that the host may have lost.
        for address, server in zip(ADDRESSES, cycle(servers)):
            self._relay.forward(self._network.gateway, (address, DNS_PORT), [server])
        self._command.set_resolver(resolver.inside)
