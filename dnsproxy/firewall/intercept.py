"""The rules that bring DNS to the proxy."""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING

from dnsproxy.firewall.chains import ACCEPT, RETURN, Chain, Hook, Match, Redirect, Verdict

if TYPE_CHECKING:
    from dnsproxy.firewall.chains import Rule
    from dnsproxy.firewall.settings import Settings


def ports(settings: Settings) -> list[str]:
    """Return the ports of this host at which DNS queries arrive."""
    return sorted({"53", str(settings.port)})


def exempt(settings: Settings) -> tuple[Rule, ...]:
    """Return the rules that accept the proxy's own packets."""
    cgroup = settings.cgroup.strip("/")
    return ((Match(f"socket cgroupv2 level {cgroup.count('/') + 1}", f'"{cgroup}"'), ACCEPT),)


def chains(settings: Settings) -> dict[str, Chain]:
    """Return the chains that redirect port 53."""
    found = {}
    if settings.inside:
        entry = ((Match("iifname", f'"{name}"'), Verdict("goto", "dnsproxy/dns")) for name in settings.inside)
        found["dnsproxy/prerouting"] = Chain(tuple(entry), hook=Hook("nat", "prerouting", -110))
        found["dnsproxy/dns"] = Chain(_redirects(settings, own=False))
    if settings.host:
        rules = (*exempt(settings), *_redirects(settings, own=True))
        found["dnsproxy/host-dns"] = Chain(rules, hook=Hook("nat", "output", -110))
    return found


def _redirects(settings: Settings, *, own: bool) -> tuple[Rule, ...]:
    """Return the rules that bring DNS for other servers to the proxy; a server on this host is left alone.

    Packets of this host itself (`own`) reach loopback addresses. A family without a listener is left alone.
    """
    rules: list[Rule] = [(Match("fib daddr type", "local"), RETURN)]
    for version, family in ((4, "ipv4"), (6, "ipv6")):
        there = [each for each in map(ip_address, settings.listeners) if each.version == version]
        reached = [each for each in there if own or not each.is_loopback]
        if reached:
            anywhere = any(each.is_unspecified or each.is_loopback for each in reached)
            to = Redirect(settings.port, "" if anywhere else str(reached[0]))
            rules += [
                (Match("meta nfproto", family), Match(f"{protocol} dport", "53"), to)
                for protocol in ("udp", "tcp")
            ]
    return tuple(rules)
