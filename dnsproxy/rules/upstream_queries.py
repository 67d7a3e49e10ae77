"""Which queries of an upstream server pass the proxy, because they would come back to it in a loop.

Suppose that house.yaml has a block list for 192.168.1.0/24, and the upstream server is a Pi-hole at
192.168.1.53. If the firewall took the Pi-hole's query for 9.9.9.9, the proxy would send it to the Pi-hole.

**The queries of an upstream server for other servers pass, unless a policy limits its names.** Its clients
still get their denials, since the proxy judges their queries before it asks that server.

The server is known by these senders:

1. Its address in the settings.
2. The addresses of its endpoint, if that has a single machine.
3. What the neighbour table tells of its machine (sources/clients/server_machines.py): the IPv4 address, and
   in IPv6 the MAC address, because a machine chooses among many addresses there.

Any machine can send with the server's address. So the firewall first finds the sender's endpoint, and only
that endpoint's chain can let a query pass. If a policy refuses something to a MAC address, that holds at any
address. Such a machine counts as the server only if its Endpoint has the server's address too.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.destinations import is_selected

if TYPE_CHECKING:
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.rules.statements import Statement


class ServerSenders(NamedTuple):
    """The packed addresses from which upstream servers ask, and their MAC addresses for IPv6."""

    addresses: frozenset[bytes]
    macs: frozenset[bytes]


def senders(force: InForce) -> ServerSenders:
    """Return the senders that are taken for upstream servers."""
    addresses, macs = set(force.dns.upstreams), set()
    for server in force.dns.upstreams:
        # The other addresses of a server may be in a laxer endpoint, and must not lift its own policy.
        if is_exempt(force, server):
            addresses.update(_addresses_of_only_machine(force.endpoints.find(server)))
            if machine := force.server_machines.get(server):
                addresses.update(machine.ipv4_addresses)
                macs.add(machine.mac)
    return ServerSenders(frozenset(addresses), frozenset(macs))


def is_exempt(force: InForce, server: bytes) -> bool:
    """Tell whether the machine that has the packed address of an upstream server now may ask others."""
    endpoint = force.endpoints.find(server)
    if endpoint is None or not may_have_server(force, endpoint):
        return False
    if not binds_macs(force, endpoint):
        return True
    # The endpoint may have the server by its network, beside the machines that it has by MAC addresses.
    machine = force.server_machines.get(server)
    is_in_network = any(ip_address(server) in prefix for prefix in endpoint.prefixes)
    return is_in_network and (machine is None or machine.mac not in endpoint.written_macs)


def may_have_server(force: InForce, endpoint: Endpoint) -> bool:
    """Tell whether the policies of an endpoint let the queries of an upstream server pass."""
    if not is_selected(force, endpoint):
        return True
    # All programs of this host share its addresses, so there only `firewall.resolver_users` can tell.
    if endpoint.is_host or endpoint.is_local:
        return False
    # An audit that only observes forwards each query to its own server. It makes no loop, and needs them.
    selection = force.policy.selection(endpoint)
    return not (selection.is_enforced or (selection.audited and selection.enforces_nothing))


def binds_macs(force: InForce, endpoint: Endpoint) -> bool:
    """Tell whether the MAC addresses of an endpoint must gain nothing by the address of a server."""
    is_the_server = not endpoint.short_file and not force.dns.upstreams.isdisjoint(endpoint.single_addresses)
    return not is_the_server and bool(refusing_to_macs(force, endpoint))


def refusing_to_macs(force: InForce, endpoint: Endpoint) -> list[Statement]:
    """Return the policies that refuse something to the MAC addresses of an endpoint, at any address."""
    macs = set(endpoint.written_macs)
    if not macs:
        return []
    refusing = (statement for statement in force.policy.selection(endpoint).deciding if statement.refuses)
    # A short file that lists only the machine's network is about its address, which it could change anyway.
    return [each for each in refusing if each.clients is None or not macs.isdisjoint(each.clients.machines)]


def _addresses_of_only_machine(endpoint: Endpoint | None) -> tuple[bytes, ...]:
    """Return the addresses of an endpoint, unless it may have several machines."""
    if endpoint is None or endpoint.is_wide:
        return ()
    # A machine has many IPv6 addresses, but a second IPv4 address is a sign of an inventory.
    in_ipv4 = [address for address in endpoint.single_addresses if version_of(address) == 4]
    return endpoint.single_addresses if len(in_ipv4) == 1 else ()
