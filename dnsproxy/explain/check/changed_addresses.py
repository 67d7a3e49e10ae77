"""The notes of `check` on clients that lose their restrictions with another address, as from DHCP."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import rtnetlink
from dnsproxy.rules.clients import narrowest, prefix_lengths

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.util.yaml.yamldoc import Document
    from dnsproxy.wire.addresses import Network

_USUAL_LINK: Final = {4: 24, 6: 64}  # the length of its prefix, by IP version


def notes(documents: Iterable[Document], table: EndpointTable, policy: Policy) -> Iterator[Problem]:
    """Yield a note for each restricted endpoint that has only IP addresses, and a free one around them."""
    clients = [each for each in table.endpoints if not each.is_local]
    free: dict[Network, str] = {}  # the key of the unrestricted endpoint that has each network
    for client in clients:
        if not policy.restricts(client):
            free |= dict.fromkeys(client.prefixes, client.key)
    lengths = prefix_lengths(free)
    # A file that lists a MAC address has that advice already, even if the machine is in another endpoint.
    with_macs = {each.short_file for each in clients if each.macs and each.short_file}
    by_address = (each for each in clients if not each.macs and each.short_file not in with_macs)
    held = {each.key: each for each in by_address if policy.restricts(each)}

    def note(place: Problem, prefixes: Iterable[Network], advice: str) -> Iterator[Problem]:
        around = (narrowest(prefix, free, lengths) for prefix in prefixes)
        if network := next(filter(None, around), None):
            message = f"with another address, this client is {free[network]}, which is not limited to a list"
            yield replace(place, message=f"{message}: {advice}, unless it is behind a tunnel or a router")

    for document in documents:
        if document.value.get("kind") == "Endpoint":
            metadata = document.value["metadata"]
            if endpoint := held.get(f"{metadata.get('namespace', 'default')}/{metadata['name']}"):
                place = document.problem(("spec", "addresses"), "")
                yield from note(place, endpoint.prefixes, "add its `macs`")

    links = networks_of_links()
    for endpoint in held.values():
        if endpoint.short_file and not endpoint.machine:
            # On a link that the file covers whole, every address has the same policy.
            parts = [prefix for prefix in _joined(endpoint.prefixes) if _is_part_of_link(prefix, links)]
            advice = "add the MAC address of each machine" if endpoint.is_wide else "add its MAC address"
            yield from note(_place_of_file(endpoint, policy), parts, advice)


def networks_of_links() -> list[Network]:
    """Return the networks of this host's interfaces, or none if netlink is forbidden."""
    try:
        own = rtnetlink.addresses()
    except OSError:
        return []
    networks = (ip_network((each.address, each.prefix_length), strict=False) for each in own)
    # A single address, as from DHCPv6, does not tell the size of its link.
    return [network for network in networks if network.num_addresses > 1]


def _joined(prefixes: Sequence[Network]) -> Iterator[Network]:
    """Join neighbouring networks, such as the two halves of a link."""
    yield from collapse_addresses(each for each in prefixes if isinstance(each, IPv4Network))
    yield from collapse_addresses(each for each in prefixes if isinstance(each, IPv6Network))


def _is_part_of_link(prefix: Network, links: Sequence[Network]) -> bool:
    """Tell whether a link has further addresses. One that this host lacks is taken to have the usual size."""
    if prefix.num_addresses == 1:
        return True
    lengths = [link.prefixlen for link in links if link.version == prefix.version and link.overlaps(prefix)]
    return prefix.prefixlen > min(lengths, default=_USUAL_LINK[prefix.version])


def _place_of_file(endpoint: Endpoint, policy: Policy) -> Problem:
    return next(
        each.place for each in policy.selecting(endpoint) if each.clients and each.name == endpoint.short_file
    )
