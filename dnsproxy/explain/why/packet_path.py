"""Follows the packets of a connection, to find what they meet besides our policy.

DNAT or a Service may send them to another address. Then the policy judges the *flow*, which has both
destinations. An *obstacle* stops packets although the policy allows them: forwarding is off, another table
drops them, or a NetworkPolicy does. If our firewall does not filter the endpoint, the user's *own rules*
decide in its place, and `explain/own_rules/` tells what they do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.own_rules.report import Answer
from dnsproxy.explain.why import judge, network_policies
from dnsproxy.explain.why.firewall_commands import Scope
from dnsproxy.explain.why.inquiry import elements_with
from dnsproxy.explain.why.surroundings import CONNECTION, QUERIES
from dnsproxy.linux import interfaces
from dnsproxy.namemanager.elements import key_suffix
from dnsproxy.rules.compiled import Destination, Flow, version_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.explain.why.surroundings import Obstacle
    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable

LINK_LOCAL: Final = b"\xfe\x80"  # begins addresses that may be on any link


class PacketPath(NamedTuple):
    """What the packets of the connection meet besides our policy."""

    translated: Destination | None = None  # where DNAT sends them
    obstacles: Sequence[Obstacle] = ()
    own_rules: Answer = Answer()  # what the user's rules do, if our firewall does not filter the endpoint


async def flow_of(state: Daemon, inquiry: Inquiry, table: EndpointTable) -> Flow:
    """Return the connection of an inquiry, with the place where DNAT or a Service sends it."""
    endpoint, original = inquiry.endpoint, Destination(inquiry.address, inquiry.port)
    translated = await state.surroundings.translation(original) or state.rulebook.backend(original)
    if _is_pod_at(endpoint, translated) and state.rulebook.pod_network is not None:
        # The next connection may get another backend, and that one needs a rule.
        translated = state.rulebook.pod_network.other_backend(original, endpoint) or translated
    final = translated or original
    is_local = table.find(final.address) is table.host
    return Flow(original, translated, local=is_local, hairpin=_is_pod_at(endpoint, final))


def _is_pod_at(endpoint: Endpoint, destination: Destination | None) -> bool:
    """Tell whether an endpoint is a pod, and is itself at a destination."""
    return endpoint.is_pod and destination is not None and destination.address in endpoint.single_addresses


async def path_of_flow(state: Daemon, inquiry: Inquiry, flow: Flow) -> PacketPath:
    """Look for obstacles to a flow, and ask the user's rules if they decide in place of our firewall."""
    obstacles = await _find_obstacles(state, inquiry, flow)
    if flow.translated:
        return PacketPath(translated=flow.translated, obstacles=obstacles)
    own_rules = await questions.about_connection(state, inquiry.endpoint, flow)
    if own_rules.passes and inquiry.target.name:
        own_rules = await _refusal_in_other_version(state, inquiry) or own_rules
    if own_rules != Answer():  # This answer knows more of the packet than the search for obstacles does.
        obstacles = [obstacle for obstacle in obstacles if obstacle.subject != CONNECTION]
    return PacketPath(obstacles=obstacles, own_rules=own_rules)


async def _refusal_in_other_version(state: Daemon, inquiry: Inquiry) -> Answer | None:
    """Return how the user's rules refuse a name in the other IP version, if their sets have it there too.

    Only the first such address is tried.
    """
    version = 6 if version_of(inquiry.address) == 4 else 4
    port = judge.in_family(inquiry.likely_port, version)
    for address in inquiry.place.cache.addresses(inquiry.name):
        if version_of(address) == version and _is_in_set_of_user(state, inquiry, address, port):
            flow = Flow(Destination(address, port), local=state.plan.force.is_local(address))
            answer = await questions.about_connection(state, inquiry.endpoint, flow)
            if not answer.refuser:
                return None
            # `sets` is read as those that hold the inquiry's address, but this answer is about another one.
            return answer._replace(refused=f"{answer.refused} over IPv{version}", sets=())
    return None


def _is_in_set_of_user(state: Daemon, inquiry: Inquiry, address: bytes, port: Port | None) -> bool:
    """Tell whether a name has put an address into a set that the user's rules read, for a port."""
    key_with_port = address + key_suffix(*port) if port else address
    elements = elements_with(state, inquiry.place, inquiry.grants, address)
    of_user = (each for each in elements if not each.spec.ours)
    return any(not each.spec.ports or each.key.startswith(key_with_port) for each in of_user)


async def path_of_queries(state: Daemon, inquiry: Inquiry) -> PacketPath:
    """Look for what stops the queries for a name whose addresses are unknown, as in audit mode."""
    verdict = inquiry.view.verdict(inquiry.name)
    if not (verdict.allowed or verdict.audited):
        return PacketPath()
    anywhere = Flow(Destination(judge.ANY_PUBLIC[4], judge.HTTPS))
    obstacles = await _find_obstacles(state, inquiry, anywhere)
    return PacketPath(obstacles=[obstacle for obstacle in obstacles if obstacle.subject == QUERIES])


async def _find_obstacles(state: Daemon, inquiry: Inquiry, flow: Flow) -> list[Obstacle]:
    """Return what else stops a flow or the queries before it, with fixes that open nothing else."""
    endpoint, by_name = inquiry.endpoint, bool(inquiry.target.name)
    final = (flow.translated or flow.original).address
    of_name = _addresses_beside(inquiry, final) if by_name else ()
    # A fix is a rule for one IP version, so its sender and its targets need the version of the flow.
    targets = tuple(address for address in of_name if len(address) == len(final)) or (final,)
    senders = (*inquiry.sources, *endpoint.single_addresses)
    sender = next((address for address in senders if len(address) == len(final)), b"")
    # Obstacles to queries are looked for only if the client needs a name, and we have never heard it.
    queries_arrive = not by_name or endpoint.key in state.exchange.clients.heard
    found = await state.surroundings.obstacles(
        inquiry.sources[0],
        flow,
        from_host=endpoint is state.endpoints().host or endpoint.is_local,
        asks=queries_arrive,
        scope=Scope(sender, targets),
    )
    pod_network = state.rulebook.pod_network
    if endpoint.is_pod and pod_network is not None:
        return await network_policies.beside(found, pod_network, endpoint, flow, of_name, by_name=by_name)
    return found


def _addresses_beside(inquiry: Inquiry, final: bytes) -> tuple[bytes, ...]:
    """Return all addresses of the name if `final` is among them, since the client may try any of them."""
    leased = inquiry.place.cache.addresses(inquiry.name)
    if final not in (*inquiry.addresses, *leased):
        return ()
    # Our own query has asked for one family only.
    asked_sizes = set(map(len, inquiry.addresses))
    other_family = [address for address in leased if len(address) not in asked_sizes]
    return tuple(dict.fromkeys((*inquiry.addresses, *other_family, final)))


def if_routed(obstacle: Obstacle) -> Obstacle:
    """Make an obstacle to connections depend on the client's route, which we cannot see."""
    if obstacle.subject == QUERIES or not obstacle.certain:
        return obstacle
    problem = f"if its gateway is this host, it cannot connect, since {obstacle.problem}: {obstacle.fix}"
    return obstacle._replace(problem=problem, certain=False)


def shared_link(state: Daemon, inquiry: Inquiry) -> str:
    """Return the interface on whose link both the client and the address are, or "".

    Their packets need no router, so our firewall lets them pass, unless a refused connection proves the
    contrary. Pods are filtered even if they are on one bridge.
    """
    endpoint = inquiry.endpoint
    if (
        not inquiry.address
        or endpoint.source == "kubernetes"
        or endpoint.is_local
        or inquiry.attempt
        or not state.plan.governs(endpoint)
    ):
        return ""
    clients = [each for each in inquiry.sources if not each.startswith(LINK_LOCAL)] or [b""]
    links = {state.link(each) if each else "" for each in (inquiry.address, *clients)}
    return links.pop() if len(links) == 1 else ""


def shares_uplink(state: Daemon, inquiry: Inquiry) -> bool:
    """Tell whether the client is behind the interface that leads to the internet."""
    if not (state.surroundings.has_kernel and inquiry.sources[0]):
        return False
    link = interfaces.towards(inquiry.sources[0])
    return bool(link) and link in map(interfaces.towards, judge.ANY_PUBLIC.values())
