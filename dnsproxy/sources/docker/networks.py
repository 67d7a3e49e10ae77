"""The networks of containers as this host sees them: bridges, names of neighbours, and ways around us."""

from __future__ import annotations

import re
import socket
from collections import defaultdict
from contextlib import suppress
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import host, routes, veths
from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.endpoints import Caveat, OtherPorts
from dnsproxy.sources.docker.objects import DEFAULT_NETWORK, FOREIGN_MODES, Network
from dnsproxy.util import resolver_file
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text, inside, to_text

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.rules.snapshot import Hosts
    from dnsproxy.sources.docker.objects import Attachment, Container, Inventory

ASKS_FROM_HOST: Final = (
    28  # from this version on, Docker asks all servers of the host's resolv.conf from there
)
SET_DNS: Final = (
    "set your real DNS servers under `dns` in Docker's daemon.json, restart Docker and the container, and "
    "set the same servers in `docker.dns`"
)


class Host(NamedTuple):
    """The interfaces by number, the packed addresses, the servers in resolv.conf, and the bridges' ports."""

    interfaces: Mapping[int, str]
    addresses: Collection[bytes] = ()
    resolvers: Sequence[str] = ()
    ports: Sequence[veths.BridgePort] = ()
    bridge_filters_off: Mapping[int, str] = {}  # by family, the sysctl without which neighbours are not seen
    routers: Collection[bytes] = ()  # behind its bridges: the packed gateways of its routes


def survey() -> Host:
    """Look at this host; this blocks."""
    text = ""
    with suppress(OSError):
        text = Path("/etc/resolv.conf").read_text(errors="replace")
    resolvers = resolver_file.parse(text).nameservers
    filters_off = {version: name for version in (4, 6) if (name := veths.bridge_filter_off(version))}
    interfaces, ports = dict(socket.if_nameindex()), veths.bridge_ports()
    with_veths = {port.bridge for port in ports if port.is_veth}
    routers = routes.gateways(number for number, name in interfaces.items() if name in with_veths)
    return Host(interfaces, host.read(), resolvers, ports, filters_off, routers)


def bridges(inventory: Inventory, here: Host) -> list[str]:
    """Return the engine's bridges, as patterns that have those of later networks too."""
    if inventory.podman:
        usual = ["podman*", "cni-podman*"]
    else:
        others = [name for name in here.interfaces.values() if not re.fullmatch("br-[0-9a-f]{12}", name)]
        usual = list(_patterns("br-", others))
    named = {network.bridge for network in inventory.networks.values()}
    named |= {port.bridge for container in inventory.containers.values() for port in container.attachments}
    prefixes = tuple(pattern.removesuffix("*") for pattern in usual)
    return usual + sorted(name for name in named if name and not name.startswith(prefixes))


def _patterns(prefix: str, others: Sequence[str]) -> Iterator[str]:
    """Yield patterns for a prefix with hex digits behind it, which spare other interfaces such as br-lan."""
    if any(name.startswith(prefix) for name in others):
        for digit in "0123456789abcdef":
            yield from _patterns(prefix + digit, others)
    else:
        yield f"{prefix}*"


def other_ports(pattern: str, inventory: Inventory, here: Host) -> OtherPorts:
    """Return the ports with other senders than containers, of the bridges whose names match a pattern."""
    # A container that routes, such as a VPN server without NAT, also sends with the addresses of others.
    other_veths = inventory.other_veths | _links_of_routers(inventory, here)
    ports = [
        port
        for port in here.ports
        if (not port.is_veth or port.number in other_veths) and fnmatchcase(port.bridge, pattern)
    ]
    return OtherPorts(
        frozenset(port.number for port in ports if port.is_veth), frozenset(port.bridge for port in ports)
    )


def _links_of_routers(inventory: Inventory, here: Host) -> set[int]:
    """Return the links of the containers that a route of this host leads through."""
    if not here.routers:
        return set()
    return {
        attachment.link
        for container in inventory.containers.values()
        for attachment in container.attachments
        if any(from_text(address) in here.routers for address in attachment.addresses)
    }


def is_routed(attachment: Attachment, inventory: Inventory, here: Host) -> bool:
    """Tell whether packets pass a bridge of this host. A sandbox such as gVisor hides the link's address."""
    if inventory.networks.get(attachment.network, Network()).driver != "bridge":
        return False
    return bool(attachment.link) or any(from_text(text) in here.addresses for text in attachment.gateways)


def caveat(
    container: Container, inventory: Inventory, here: Host, default_dns: Sequence[str]
) -> Caveat | None:
    """Return why a policy would not work for a container. `default_dns` is `dns` of the engine's settings."""
    if not container.started:
        return None
    if container.shares_network:
        return _shared(container, inventory)
    move = "attach it to bridge networks only"
    if container.mode.startswith(FOREIGN_MODES):
        return Caveat(f"is not restricted: its network is {container.mode}", move, gap=True)
    docker_forwards = False  # Docker's embedded resolver passes the container's queries on.
    for attachment in container.attachments:
        network = inventory.networks.get(attachment.network, Network())
        if not is_routed(attachment, inventory, here):
            where = f"{attachment.network} ({network.driver})"
            return Caveat(
                f"is not restricted in the network {where}, which is not a bridge on this host",
                move,
                gap=True,
            )
        # Podman and Docker's default bridge lack that resolver, and no query leaves an internal network.
        docker_forwards |= not (inventory.podman or network.internal or attachment.network == DEFAULT_NETWORK)
    effect = "so denied names resolve and allowed connections are refused"
    if docker_forwards and asks_from_host(inventory.version, container.dns or default_dns, here):
        fix = "set a non-loopback server under its `dns:`" if container.dns else SET_DNS
        return Caveat(f"has its DNS queries sent from the host by Docker, {effect}", fix, asks_as_host=True)
    for server in neighbour_servers(container, here, default_dns):
        if sysctl := here.bridge_filters_off.get(version_of(server)):
            return Caveat(
                f"queries {to_text(server)} on its own bridge, which bypasses the firewall, {effect}",
                f"run `modprobe br_netfilter && sysctl {sysctl}=1`; it then gets the allowed queries",
            )
    return None


def asks_from_host(version: int, chosen: Sequence[str], here: Host) -> bool:
    """Tell whether Docker's own resolver asks from the host, for a container with the `chosen` servers."""
    by_version = not chosen and version >= ASKS_FROM_HOST
    return by_version or any(map(_is_loopback, chosen or here.resolvers))


def neighbour_servers(container: Container, here: Host, default_dns: Sequence[str]) -> tuple[bytes, ...]:
    """Return the DNS servers of a container that are other machines on its bridges, running or not."""
    subnets = tuple(ip_network(subnet) for port in container.attachments for subnet in port.subnets)
    own = {from_text(address) for port in container.attachments for address in port.addresses}
    servers = []
    for text in container.dns or default_dns:
        with suppress(ValueError):  # Podman knows the server `none`
            server = from_text(text)
            if inside(server, subnets) and server not in own and server not in here.addresses:
                servers.append(server)
    return tuple(servers)


def _shared(container: Container, inventory: Inventory) -> Caveat:
    if container.mode == "host":
        whose, fix = "the host", "attach it to a bridge network"
    else:
        key = container.mode.removeprefix("container:")
        whose = inventory.containers[key].name if key in inventory.containers else key[:12]
        fix = f"move the policy to {whose}"
    problem = f"shares the network of {whose}, whose policy applies instead of its own"
    return Caveat(problem, fix, gap=True, shared=True)


def _is_loopback(server: str) -> bool:
    try:
        return ip_address(server).is_loopback
    except ValueError:
        return False


def podman_hosts(containers: Iterable[Container]) -> Hosts:
    """Return the names of each container's neighbours: for each of its addresses, one table per network.

    Podman's server chooses them by the sender of a query, and gives them a TTL of up to a day. So they can
    be neither forwarded nor cached.
    """
    zones: dict[str, dict[bytes, list[bytes]]] = defaultdict(dict)
    hosts = {}
    for container in containers:
        # The containers of a network share one table, so this one also sees the names that are added later.
        own = tuple(zones[attachment.network] for attachment in container.attachments)
        for attachment, zone in zip(container.attachments, own, strict=True):
            addresses = list(map(from_text, attachment.addresses))
            hosts.update(dict.fromkeys(addresses, own))
            if attachment.network == "podman":  # the default network has no names
                continue
            for alias in {container.name, *attachment.aliases}:
                with suppress(ValueError):  # too long for DNS
                    for name in (alias, f"{alias}.dns.podman"):
                        zone.setdefault(names.from_text(name.lower()), []).extend(addresses)
    return hosts
