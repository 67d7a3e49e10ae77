"""The public IPv6 prefixes of the networks behind this host. They count as private, and can change daily."""

from __future__ import annotations

import socket
from ipaddress import IPv6Network
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.wire.addresses import from_text, is_public

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.config import Config

_ANY_PUBLIC: Final = from_text("2400::")  # to find the default route; nothing is sent there


def inside_prefixes(config: Config) -> tuple[IPv6Network, ...]:
    """Return the result of `read_inside_prefixes`, or none if they cannot be read."""
    try:
        return read_inside_prefixes(config)
    except OSError:  # The daemon reports that it cannot read the host's addresses.
        return ()


def read_inside_prefixes(config: Config) -> tuple[IPv6Network, ...]:
    """Return the present prefixes of the inside interfaces."""
    # The clients of this firewall are only pods or containers.
    if config.firewall.has_clients and not config.firewall.inside:
        return ()
    entries = list(rtnetlink.addresses())
    return _public_prefixes(entries, _inside_links(config, entries))


def prefixes_without_uplink() -> tuple[IPv6Network, ...]:
    """Return the present prefixes of all interfaces but the uplink, for a caller without settings."""
    return _public_prefixes(rtnetlink.addresses(), _without_uplink(dict(socket.if_nameindex())))


def _public_prefixes(entries: Iterable[rtnetlink.Address], links: set[int]) -> tuple[IPv6Network, ...]:
    prefixes = set()
    for entry in entries:
        if entry.link in links and len(entry.address) == 16 and is_public(entry.address):
            prefixes.add(IPv6Network((entry.address, entry.prefix_length), strict=False))
    return tuple(sorted(prefixes))


def _inside_links(config: Config, entries: Sequence[rtnetlink.Address]) -> set[int]:
    """Return the interfaces of `firewall.inside`, or else those on which we listen, without the uplink."""
    links = dict(socket.if_nameindex())
    if config.firewall.inside:
        return {link for link, name in links.items() if interfaces.matches(name, config.firewall.inside)}
    if not any(listener.is_wildcard for listener in config.listen):
        listening = {from_text(listener.address) for listener in config.listen}
        served = {entry.link for entry in entries if entry.address in listening}
        return served & _without_uplink(links)
    return _without_uplink(links)


def _without_uplink(links: dict[int, str]) -> set[int]:
    outside = "lo", interfaces.towards(_ANY_PUBLIC)
    return {link for link, name in links.items() if name not in outside}
