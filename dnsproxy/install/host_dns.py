"""The settings with which a restricted host resolves every name as it did before.

The firewall brings all queries of the host to the proxy, also those of a resolver that runs there. So such a
resolver can be the upstream server only if its own queries are exempt. A server that knows names of its own,
as that of a VPN does, has to keep the queries that are sent to it.
"""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.config import socket_address
from dnsproxy.daemon.resolvconf import RESOLVED
from dnsproxy.install.errors import ChoiceError
from dnsproxy.wire.addresses import TAILSCALE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.install.machine import Machine


class HostDns(NamedTuple):
    """The values of `upstream.servers`, `dns.servers` and `firewall.resolver_users`."""

    upstream: list[str]
    kept_servers: list[str]
    resolver_users: list[str | int]


def choose(machine: Machine, given: Sequence[str]) -> HostDns:
    """Return the settings for a machine, with the servers of `--upstream`. ChoiceError if DNS would loop."""
    upstream = list(given)
    if machine.has_host_dns:
        # A further `init`, as after an upgrade, must not exempt a resolver that the user has left filtered.
        return HostDns(upstream, split_servers(machine), [])
    follows_machine = not (upstream or machine.has_upstream)
    current = machine.asked_servers()
    if follows_machine and any(server in TAILSCALE for server in current):
        upstream = _servers_behind_tailscale(machine)
    asked = addresses_of(upstream) or (current if follows_machine else [])
    if any(server in TAILSCALE for server in asked):
        raise ChoiceError(
            "--upstream: the queries of Tailscale's server would loop through the proxy: omit the option, or "
            "pass the server that it forwards to"
        )
    if any(server in TAILSCALE for server in addresses_of(machine.upstream_servers)):
        raise ChoiceError(
            "the queries of Tailscale's server would loop through the proxy: replace it in upstream.servers "
            "with the server that it forwards to"
        )

    users: list[str | int] = []
    local = [server for server in (*asked, *current) if machine.is_local_resolver(server)]
    if local and machine.resolver_users and not machine.has_root_resolver:
        refuse_dnsmasq_that_asks_resolved(machine)
        users = list(machine.resolver_users)
    elif follows_machine and local and local[0] in asked:
        raise ChoiceError(
            f"this host asks {local[0]}, a resolver of its own, whose queries would loop through the proxy: "
            "pass the server that it forwards to with --upstream, or run it as another user than root"
        )

    forwarders = [server for server in current if server in TAILSCALE or server in local]
    kept = [server for server in (*forwarders, *split_servers(machine)) if server not in asked]
    return HostDns(upstream, list(dict.fromkeys(kept)), users)


def split_servers(machine: Machine) -> list[str]:
    """Return the servers that systemd-resolved asks for some domains only. A link-local one is no use."""
    return [
        server
        for group in machine.resolved_groups
        for server in group
        if server not in machine.resolved_servers and not _needs_zone(server)
    ]


def refuse_dnsmasq_that_asks_resolved(machine: Machine) -> None:
    """Raise ChoiceError if exempting dnsmasq would not help, because systemd-resolved asks in its place."""
    if not machine.dnsmasq_asks_resolved:
        return
    # Another upstream server would end the loop, but the devices would still get the host's policy.
    message = (
        "dnsmasq forwards to systemd-resolved, whose queries follow this host's policy, so its clients "
        "would lose DNS. Nothing was written. In the dnsmasq configuration, replace the `server` or "
        "`resolv-file` line that leads to 127.0.0.53 with the line below. Then restart dnsmasq, and run "
        f"this again.\n  resolv-file={RESOLVED}"
    )
    if machine.guest_servers:
        message += (
            f"\nFor the dnsmasq at {', '.join(dict.fromkeys(machine.guest_servers))}, give that line to the "
            "program that starts it, and restart the network:\n"
            "  libvirt: in <dnsmasq:options>, with `virsh net-edit`\n"
            "  LXC: in the file that LXC_DHCP_CONFILE names in /etc/default/lxc-net\n"
            "  NetworkManager: in a file in /etc/NetworkManager/dnsmasq-shared.d"
        )
    raise ChoiceError(message)


def _servers_behind_tailscale(machine: Machine) -> list[str]:
    candidates = machine.without_stub(machine.before_tailscale) or machine.asked_servers()
    servers = [server for server in candidates if server not in TAILSCALE]
    if not servers:
        raise ChoiceError(
            "this host asks Tailscale's DNS server, whose queries would loop through the proxy: pass the "
            "server that the host uses without Tailscale with --upstream"
        )
    return servers


def addresses_of(servers: Sequence[str]) -> list[str]:
    """Return the addresses of the servers that get plain queries."""
    found = []
    for text in servers:
        with suppress(ValueError):  # a server over TLS, or an error that the check of the settings reports
            found.append(socket_address(text).address)
    return found


def _needs_zone(server: str) -> bool:
    address = ip_address(server)
    return address.version == 6 and address.is_link_local
