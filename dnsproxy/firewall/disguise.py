"""The rules that show intercepted queries to other firewalls as queries for port 53.

NAT gives an intercepted query another port (intercept.py), which a rule such as `ufw allow 53` does not
accept. So a chain right after NAT writes 53 into the packet, and the last chain on input writes the real port
back. Conntrack has its entry before the first, and the socket is looked up after the second, so only the
filters between them see a difference.

A firewall that was set up for the real port keeps seeing it: see `Settings.undisguised`.

A reply to this host's own query has the server's address, but arrives on the loopback. Tailscale and wg-quick
drop such a packet as forged, so it shows a loopback address to the filters.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import ACCEPT, Chain, Hook, Match, Rewrite
from dnsproxy.firewall.settings import HOST_INTERFACE
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.firewall.settings import Settings

_AFTER_NAT: Final = -99  # priorities
AFTER_FILTERS: Final = 100_000

# This rule tests whether the kernel lets us write to packets. Newer kernels refuse it in a user namespace.
SAMPLE: Final[Rule] = (Rewrite("udp dport", str(DNS_PORT)),)

_NOT_INTERCEPTED: Final[Rule] = Match("ct original zone", "0"), ACCEPT
_REPLY: Final[Rule] = Match("ct direction", "reply"), ACCEPT


def chains(settings: Settings) -> dict[str, Chain]:
    """Return the chains that disguise queries, and those that undo it."""
    if not settings.rewrites:
        return {}
    ports = [port for port in settings.redirect_ports if port != DNS_PORT]
    interfaces = (*settings.inside, HOST_INTERFACE) if settings.judges_programs else settings.inside
    exceptions = [
        (Match("iifname", f'"{interface}"'), zone, ACCEPT)
        for interface, port in sorted(settings.undisguised)
        for zone in settings.zones(port)
    ]
    # Another instance may use the same port on its own interfaces, and may not want it disguised.
    disguising = [
        (Match("iifname", f'"{interface}"'), *rule)
        for interface in interfaces
        for rule in _disguise(settings, ports)
    ]
    # A transparent query has had port 53 all along, and gets the port of its socket here too.
    final_ports = *ports, *settings.transparent_ports
    restoring = [rule for port in final_ports for rule in _change_port(settings.zones(port), DNS_PORT, port)]
    found = {
        "dnsproxy/disguise": _chain([*exceptions, *disguising], "prerouting", _AFTER_NAT),
        "dnsproxy/restore": _chain(restoring, "input", AFTER_FILTERS),
    }
    if settings.judges_programs:
        # These queries pass NAT twice, since they come in again by the loopback.
        host_ports = [port for port in ports if (HOST_INTERFACE, port) not in settings.undisguised]
        found["dnsproxy/host-disguise"] = _chain(_disguise(settings, host_ports), "output", _AFTER_NAT)
        found["dnsproxy/host-replies"] = Chain(
            tuple(_local_replies(settings)), hook=Hook("filter", "postrouting", AFTER_FILTERS)
        )
    return found


def _local_replies(settings: Settings) -> Iterator[Rule]:
    """Yield the rules that give our replies to this host's programs a loopback address as their source.

    No rule has to undo that: on input, NAT writes the server's address once more, after the filters.
    """
    yield Match("oifname", f'"{HOST_INTERFACE}"', differs=True), ACCEPT
    yield _NOT_INTERCEPTED
    yield Match("ct direction", "original"), ACCEPT
    sources = Rewrite("ip saddr", "127.0.0.1"), Rewrite("ip6 saddr", "::1")
    for port in settings.redirect_ports:
        for zone, field, source in product(settings.zones(port), ("udp sport", "tcp sport"), sources):
            yield zone, Match("ct status", "dnat"), Match(field, str(DNS_PORT)), source, ACCEPT


def _chain(rules: Iterable[Rule], place: str, priority: int) -> Chain:
    return Chain((_NOT_INTERCEPTED, _REPLY, *rules), hook=Hook("filter", place, priority))


def _disguise(settings: Settings, ports: Iterable[int]) -> list[Rule]:
    return [rule for port in ports for rule in _change_port(settings.zones(port), port, DNS_PORT)]


def _change_port(zones: Iterable[Match], old: int, new: int) -> Iterator[Rule]:
    for zone, field in product(zones, ("udp dport", "tcp dport")):
        yield zone, Match(field, str(old)), Rewrite(field, str(new)), ACCEPT
