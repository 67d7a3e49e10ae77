"""The three network namespaces of a sandbox.

    command: eth0 ---- inside :gateway: outside ---- gateway :uplink

The gateway is a plain router with the daemon's firewall. In the uplink every address is local, so the relay
can accept whatever arrives. In the gateway it must not: its input chain lets DHCP pass to any local address.
"""

from __future__ import annotations

from pathlib import Path
from socket import AF_INET, AF_INET6

from dnsproxy.linux import libc, links, netns
from dnsproxy.sandbox.addresses import COMMAND, GATEWAY, GATEWAY_OUTSIDE, PREFIX_LENGTHS, UPLINK
from dnsproxy.sandbox.sockets import UPLOAD_BUFFER

INSIDE, FROM_GATEWAY = "inside", "gateway"  # links
_MTU = 65520
_FORWARDING = {AF_INET: "ipv4/ip_forward", AF_INET6: "ipv6/conf/all/forwarding"}


class Network:
    """Builds the namespaces around that of the command, and leaves the calling thread in the gateway."""

    def __init__(self, command: int) -> None:
        self.families = (AF_INET, AF_INET6) if Path("/proc/sys/net/ipv6").exists() else (AF_INET,)
        self.host = netns.Namespace()
        self.command = netns.Namespace(command)
        libc.call("unshare", netns.NEWNET)
        self.uplink = netns.Namespace()
        libc.call("unshare", netns.NEWNET)
        self.gateway = netns.Namespace()
        self.set_forwarding(enabled=False)  # a new namespace has the value of the host
        links.add_veth(INSIDE, "eth0", self.command.fd)
        links.add_veth("outside", FROM_GATEWAY, self.uplink.fd)
        ends = (
            (self.command, "eth0", COMMAND),
            (self.gateway, INSIDE, GATEWAY),
            (self.gateway, "outside", GATEWAY_OUTSIDE),
            (self.uplink, FROM_GATEWAY, UPLINK),
        )
        for namespace, link, _ in ends:  # both ends first, or IPv6 stays deaf for a second
            namespace.call(self._set_up, link)
        for index, family in enumerate(self.families):
            for namespace, link, addresses in ends:
                namespace.call(links.add_address, link, addresses[index], PREFIX_LENGTHS[index])
            self.command.call(links.add_route, GATEWAY[index])
            self.gateway.call(links.add_route, UPLINK[index])
            self.uplink.call(links.add_route, GATEWAY_OUTSIDE[index], COMMAND[index])
            self.uplink.call(links.add_local_default, family)
        self.command.call(netns.sysctl, "ipv4/ip_unprivileged_port_start", 0)
        self.command.call(_pace_uploads)

    def set_forwarding(self, *, enabled: bool) -> None:
        """Open or close the gateway."""
        for family in self.families:
            self.gateway.call(netns.sysctl, _FORWARDING[family], int(enabled))

    def _set_up(self, link: str) -> None:
        netns.sysctl("ipv4/icmp_ratelimit", 0)  # every refused datagram gets its error
        if AF_INET6 in self.families:
            netns.sysctl("ipv6/icmp/ratelimit", 0)
            netns.sysctl(f"ipv6/conf/{link}/accept_dad", 0)
        for name in "lo", link:
            links.set_up(name, _MTU)


def _pace_uploads() -> None:
    """Make the senders in this namespace wait for a slow server, although their link to the relay is fast."""
    netns.sysctl("ipv4/tcp_notsent_lowat", UPLOAD_BUFFER)
    # That limit also holds on the loopback, where a program may write megabytes before it reads them.
    # So receivers get the room that senders have lost. The values are the least and the initial size.
    netns.sysctl("ipv4/tcp_rmem", "4096 4194304")
