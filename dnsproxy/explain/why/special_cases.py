"""The questions that need no facts, because the rules for names and connections do not decide them.

`diagnosis.py` tries these before it collects the facts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.explain.status import multicast_dns
from dnsproxy.explain.why import detours, full_names
from dnsproxy.explain.why.causes import Explanation
from dnsproxy.explain.why.evidence import MDNS, SAVE, Evidence
from dnsproxy.explain.why.packet_path import shared_link
from dnsproxy.explain.why.private_addresses import unpermitted_addresses
from dnsproxy.explain.why.refusals import RECENT, plain
from dnsproxy.proxy.exchange import NO_TRANSFER
from dnsproxy.proxy.own_lookups.warmup import address_of
from dnsproxy.rules.destinations import is_selected
from dnsproxy.rules.host_names import NAMES_OF_HOST, has_names_of_host

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.causes import Explained
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.rules.endpoints import Endpoint

DNS_PORTS: Final[dict[object, str]] = {(6, 53): "TCP", (17, 53): "UDP"}
_MULTICAST_NOTE: Final = Evidence(MDNS, multicast_dns.BY_ADDRESS)


def caveat_of(state: Daemon, endpoint: Endpoint) -> Explanation | None:
    """Return why the policy of an endpoint does not decide about its packets, if that is so."""
    caveat = endpoint.caveat
    if caveat and has_names_of_host(state.plan.force, endpoint):
        return Explanation(f"{endpoint.key} {NAMES_OF_HOST}", f"# {caveat.fix}")
    # Without a policy, a caveat matters only if the packets count for another endpoint.
    if caveat is None or not (caveat.shared or is_selected(state.plan.force, endpoint)):
        return None
    return Explanation(f"{endpoint.key} {caveat.problem}", f"# {caveat.fix}")


def outside_of_policy(state: Daemon, inquiry: Inquiry) -> Explanation | None:
    """Return why the policy does not decide about the target, if that is so. This needs no `look_up`."""
    endpoint = inquiry.endpoint
    if caveat := caveat_of(state, endpoint):
        return caveat
    if state.plan.force.neighbour(address_of(endpoint, state.endpoints()) or b"", inquiry.target.name):
        answer = f"nothing here blocks it for {endpoint.key}: it is a container in the same network"
        return Explanation(answer, "# does that container listen on the port?", fine=True)
    return None


def is_multicast_name(state: Daemon, inquiry: Inquiry) -> bool:
    """Tell whether the target may be a name of Avahi, and nothing shows that it comes from DNS."""
    name = inquiry.target.name
    if not name or inquiry.addresses or not multicast_dns.may_resolve(plain(name), inquiry.endpoint):
        return False
    if inquiry.reply:  # DNS does know the name if private addresses were stripped from its answer.
        return not unpermitted_addresses(state, inquiry)
    return all(refusal.name != name for refusal in state.seen.names(inquiry.endpoint.key))


def blocked_multicast(state: Daemon) -> Explained | None:
    """Return the command that the host's policy needs before any name of Avahi resolves, if it needs one."""
    command = multicast_dns.opening_command(state.plan.policy, state.endpoints(), state.plan.governs)
    if not command:
        return None
    command += "   # then repeat your command, to get the entry for the address"
    return Explanation(multicast_dns.BLOCKED, command), [Evidence(SAVE, command), _MULTICAST_NOTE]


def unanswered_multicast(name: str) -> Explained:
    """Return the explanation for a name that Avahi cannot resolve."""
    advice = "# switch the device on, and repeat your command to get the entry for its address"
    return Explanation(f"no neighbour answers for {name} by multicast DNS", advice), [_MULTICAST_NOTE]


def searched_name(state: Daemon, inquiry: Inquiry) -> bytes | None:
    """Return the name that a search list makes of the target, if only that can have an address."""
    full_name = full_names.meant_name(state, inquiry.endpoint, inquiry.target.name, inquiry.reply)
    # DNS does know the short name if private addresses were stripped from its answer.
    return full_name if full_name and not unpermitted_addresses(state, inquiry) else None


def refused_transfer(state: Daemon, inquiry: Inquiry) -> Explanation | None:
    """Return the explanation for a name without a port, if that was last refused for a zone transfer."""
    if inquiry.target.port or not inquiry.target.name:
        return None
    for refusal in state.seen.names(inquiry.endpoint.key, state.clock() - RECENT):
        if refusal.name == inquiry.name and refusal.verdict.reason == NO_TRANSFER.reason:
            return detours.refused_transfer(state.plan.policy, inquiry.endpoint, plain(inquiry.name))
    return None


def intercepted_queries(state: Daemon, inquiry: Inquiry) -> Explanation | None:
    """Return the explanation for port 53 of a server, where the proxy decides."""
    if shared_link(state, inquiry):  # The queries reach that server without passing this host.
        return None
    plan, endpoint, protocol = state.plan, inquiry.endpoint, DNS_PORTS.get(inquiry.target.port)
    if not (protocol and inquiry.address and plan.governs(endpoint)):
        return None
    by_name = state.exchange.clients.by_name(endpoint, inquiry.address, protocol) is not None
    # A question about a name is about a DNS server only if an entry like `NAME:53` opens that server.
    if not (inquiry.target.address or by_name):
        return None
    # The firewall takes all packets for this port, so a refusal there is that of a message.
    was_refused = bool(inquiry.target.address and inquiry.attempt)
    return detours.interception(
        plan.force, endpoint, inquiry.address, protocol, by_name=by_name, was_refused=was_refused
    )
