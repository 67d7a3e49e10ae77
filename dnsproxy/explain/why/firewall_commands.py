"""The commands that open another firewall for some packets, and for nothing else."""

from __future__ import annotations

import shlex
import socket
from ipaddress import ip_address, ip_interface
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.namemanager.elements import PROTOCOLS
from dnsproxy.nftables.xtables import ESTABLISHED
from dnsproxy.wire.addresses import DNS_PORT, to_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from ipaddress import IPv4Interface, IPv6Interface

    from dnsproxy.nftables.evaluation import Packet
    from dnsproxy.wire.addresses import Network

# Calico moves its own rules back to the top, so only its setting lasts.
CALICO_TO_HOST: Final = (
    "kubectl patch felixconfiguration default --type merge "
    """--patch '{"spec": {"defaultEndpointToHostAction": "Return"}}'"""
    "   # all pods can then reach their node, unless a policy or its firewall forbids that; "
    "FELIX_DEFAULTENDPOINTTOHOSTACTION in calico-node overrides this setting"
)
_ESTABLISHED: Final = ("-m", "conntrack", "--ctstate", "ESTABLISHED,RELATED")


class Scope(NamedTuple):
    """The packed addresses that a command is limited to. Without any, it opens whole interfaces."""

    source: bytes = b""
    targets: tuple[bytes, ...] = ()
    prefix_length: int | None = None  # With it, `source` is the first address of a network.

    @property
    def source_text(self) -> str:
        """The source as all firewalls write it."""
        address = to_text(self.source)
        return address if self.prefix_length is None else f"{address}/{self.prefix_length}"


WHOLE_INTERFACE: Final = Scope()


class Opening(NamedTuple):
    """What a command lets pass: the packets like `packet`, within the `scope`.

    With `dns_ports`, it opens those for UDP and TCP instead of the packet's port.
    """

    packet: Packet
    dns_ports: Sequence[int] = ()
    scope: Scope = WHOLE_INTERFACE  # of the connection, so a reply has these addresses the other way round
    is_one_way: bool = False  # The caller opens the way back itself, where that is closed.

    @property
    def is_established(self) -> bool:
        """Whether it is for the later packets of connections, which are admitted by their state."""
        return self.packet.state == ESTABLISHED

    @property
    def direction(self) -> str:
        """The direction of the packet. Without it, a rule would also serve connections from the far side."""
        return "reply" if self.packet.is_reply else "original"

    @property
    def outgoing(self) -> str:
        """The interface by which the packet leaves, or "" if the command is for all."""
        return self.packet.outgoing if self.is_forwarded or self.is_one_way else ""

    @property
    def incoming(self) -> str:
        """The interface of the packet, with the wildcard of iptables, ufw and firewalld."""
        return self.packet.incoming.replace("*", "+")

    @property
    def is_forwarded(self) -> bool:
        """Whether the packet passes through this host."""
        return self.packet.hook == "forward"

    @property
    def has_every_port(self) -> bool:
        """Whether all ports are opened for forwarding, which leaves the refusals to dnsproxy's policies."""
        return self.is_forwarded and self.scope == WHOLE_INTERFACE


def ufw(opening: Opening) -> str:
    """Return the command for ufw."""
    packet, scope = opening.packet, opening.scope
    words = ["ufw", "route", "allow"] if opening.is_forwarded else ["ufw", "allow"]
    words += ["in", "on", opening.incoming] if packet.incoming else ["out"]
    if opening.outgoing:
        words += ["out", "on", opening.outgoing] if packet.incoming else ["on", opening.outgoing]
    if opening.has_every_port:
        return shlex.join(words)
    if scope.source:
        words += ["from", scope.source_text]
    services = [["port", str(port)] for port in opening.dns_ports]
    if not services and packet.port:
        services = [["port", str(packet.port), "proto", PROTOCOLS[packet.protocol]]]
    if not services:  # ufw has no command for ICMP
        return "editor /etc/ufw/before.rules"
    targets = [to_text(target) for target in scope.targets] or ["any"]
    return "; ".join(
        shlex.join([*words, "to", target, *service]) for target in targets for service in services
    )


def firewalld(opening: Opening) -> str:
    """Return the command for firewalld.

    A zone has several interfaces, and the default zone usually has the outside one. So the command adds rules
    for the clients' addresses, not a port for the zone.
    """
    packet = opening.packet
    if packet.hook != "input" or not packet.port or opening.is_established:
        return "firewall-cmd --list-all-policies   # add a policy that accepts this traffic"
    ports = [(port, protocol) for port in opening.dns_ports for protocol in ("udp", "tcp")]
    ports = ports or [(packet.port, PROTOCOLS[packet.protocol])]
    services = [f"port port={port} protocol={protocol}" for port, protocol in ports]
    if list(opening.dns_ports) == [DNS_PORT]:
        services = ["service name=dns"]
    clients = _firewalld_clients(opening)
    if not clients:
        return f"# when {packet.incoming} has an address, `dnsproxy doctor` prints the command for firewalld"
    rules = [f"rule {client} {service} accept" for client, service in product(clients, services)]
    options = [f"--add-rich-rule={shlex.quote(rule)}" for rule in rules]
    interface = shlex.quote(opening.incoming)
    zone = f"firewall-cmd --get-zone-of-interface={interface} 2>/dev/null || firewall-cmd --get-default-zone"
    # A reload would drop what other programs, such as Podman, have added at run time.
    change = f'firewall-cmd $when --zone="$zone" {" ".join(options)}'
    return f'zone=$({zone}); for when in "" --permanent; do {change}; done'


def firewalld_policy(packet: Packet, sources: Sequence[Network]) -> str:
    """Return the command by which firewalld forwards all connections from some networks."""
    rules = [f"rule family=ipv{source.version} source address={source} accept" for source in sources]
    options = " ".join(f"--add-rich-rule={shlex.quote(rule)}" for rule in rules)
    change = "firewall-cmd --permanent --policy=by-names"
    interfaces_used = shlex.join((packet.incoming, packet.outgoing))
    steps = (
        # A policy misses the interfaces that are in the default zone only because they have no other.
        f"for name in {interfaces_used}",
        'do firewall-cmd --get-zone-of-interface="$name" || firewall-cmd --permanent --add-interface="$name"',
        "done",
        f"{change} --get-target >/dev/null 2>&1 || firewall-cmd --permanent --new-policy=by-names",
        f"{change} --add-ingress-zone=ANY",
        f"{change} --add-egress-zone=ANY",
        f"{change} {options}",
        "firewall-cmd --reload",
    )
    return "; ".join(steps)


def _firewalld_clients(opening: Opening) -> list[str]:
    """Return the parts of rich rules that match the addresses of the packets."""
    packet, scope = opening.packet, opening.scope
    if scope.source:
        # A rich rule names no interface, so 0.0.0.0/0 would include the outside.
        client = _network_of_source(packet) if scope.prefix_length == 0 else scope.source_text
        source = f"family=ipv{packet.version} source address={client}"
        return [f"{source} destination address={to_text(target)}" for target in scope.targets] or [source]
    clients = []
    for own in _own_addresses(packet.incoming):
        match = f"family=ipv{own.version} source address={own.network}"
        if own.is_link_local:  # every link has this network
            match += f" destination address={own.ip}"
        clients.append(match)
    return list(dict.fromkeys(clients))


def _network_of_source(packet: Packet) -> str:
    """Return the network of the link that a packet comes from, or its source if that is behind a router."""
    source = ip_address(packet.source)
    for own in _own_addresses(packet.incoming):
        if source in own.network:
            return str(own.network)
    return str(source)


def _own_addresses(pattern: str) -> Iterator[IPv4Interface | IPv6Interface]:
    """Yield the addresses of this host on the interfaces that a pattern matches."""
    names = dict(socket.if_nameindex())
    for entry in rtnetlink.addresses():
        if interfaces.matches(names.get(entry.link, ""), [pattern]):
            yield ip_interface((entry.address, entry.prefix_length))


def nft(chain: str, opening: Opening) -> str:
    """Return the command for a chain of nftables, which is given as `FAMILY TABLE CHAIN`."""
    return "nft " + shlex.quote("; ".join(f"insert rule {chain} {rule}" for rule in nft_rules(opening)))


def nft_rules(opening: Opening) -> list[str]:
    """Return the rules for a chain of nftables."""
    packet, scope = opening.packet, opening.scope
    of_client, of_server = ("daddr", "saddr") if packet.is_reply else ("saddr", "daddr")
    ip = "ip" if packet.version == 4 else "ip6"
    rule = [f'iifname "{packet.incoming}"'] if packet.incoming else []
    if opening.outgoing:
        rule.append(f'oifname "{packet.outgoing}"')
    if scope.source:
        rule.append(f"{ip} {of_client} {scope.source_text}")
    if scope.targets:
        rule.append(f"{ip} {of_server} {{ {', '.join(map(to_text, scope.targets))} }}")
    if opening.is_established:
        rule.append(f"ct direction {opening.direction} ct state established,related")
    elif opening.dns_ports:
        rule.append(f"meta l4proto {{ udp, tcp }} th dport {{ {', '.join(map(str, opening.dns_ports))} }}")
    elif not opening.has_every_port:
        rule.append(nft_service(packet))
    rules = [" ".join(rule)]
    if opening.is_forwarded and not opening.is_one_way:
        # The replies pass the same chain on their way back to the client.
        client = f" {ip} daddr {scope.source_text}" if scope.source else ""
        rules.append(f'oifname "{packet.incoming}"{client} ct state established,related')
    elif opening.dns_ports and not opening.is_one_way:  # for the replies of the servers, or of the proxy
        rules.append("ct state established,related")
    return [f"{text} accept" for text in rules]


def nft_service(packet: Packet) -> str:
    """Return the match for a packet's port, or for its protocol if that has no ports."""
    if packet.port:
        return f"{PROTOCOLS[packet.protocol]} dport {packet.port}"
    return f"meta l4proto {packet.protocol}"


def iptables(tool: str, chain: str, opening: Opening, table: str = "filter") -> str:
    """Return the command for a chain of iptables."""
    packet, scope, ports = opening.packet, opening.scope, opening.dns_ports
    of_client, of_server = ("-d", "-s") if packet.is_reply else ("-s", "-d")
    rule = ["-i", opening.incoming] if packet.incoming else []
    if opening.outgoing:
        rule += ["-o", packet.outgoing]
    if scope.source:
        rule += [of_client, scope.source_text]
    if scope.targets:
        rule += [of_server, ",".join(map(to_text, scope.targets))]
    if opening.is_established:
        rules = [[*rule, *_ESTABLISHED, "--ctdir", opening.direction.upper()]]
    elif ports:
        option = ["-m", "multiport", "--dports"] if len(ports) > 1 else ["--dport"]
        rules = [[*rule, "-p", protocol, *option, ",".join(map(str, ports))] for protocol in ("udp", "tcp")]
    elif opening.has_every_port:
        rules = [rule]
    else:
        port = ["--dport", str(packet.port)] if packet.port else []
        rules = [[*rule, "-p", PROTOCOLS.get(packet.protocol, str(packet.protocol)), *port]]
    if opening.is_forwarded and not opening.is_one_way:
        # The replies pass the same chain on their way back to the client.
        client = ["-d", scope.source_text] if scope.source else []
        rules.append(["-o", opening.incoming, *client, *_ESTABLISHED])
    elif ports and not opening.is_one_way:  # for the replies of the servers, or of the proxy
        rules.append([*_ESTABLISHED])
    program = [tool] if table == "filter" else [tool, "-t", table]
    return "; ".join(shlex.join([*program, "-I", chain, *words, "-j", "ACCEPT"]) for words in rules)
