"""Servers that choose a new port for each transfer or call, so that a learned list of ports soon fails.

Only an entry without ports helps. A client can make any server look like this, so `learn` proposes that
entry, and never writes it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from socket import IPPROTO_TCP as TCP
from socket import IPPROTO_UDP as UDP
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.explain.entries.proposal import Blocked, Proposal, propose
from dnsproxy.explain.learn import learn
from dnsproxy.namemanager.elements import ports_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from dnsproxy.explain.learn.learn import Need, Observation
    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy

# The control ports of protocols that agree on further ones, each with the transport of those.
NEGOTIATING: Final = {
    "passive FTP": (("21/TCP", "990/TCP"), TCP),
    "SIP": (("5060/UDP", "5060/TCP", "5061/TCP"), UDP),
    "RTSP": (("554/TCP",), UDP),
    "RPC": (("111/TCP", "111/UDP", "135/TCP"), TCP),
}
FIXED_PORTS: Final = frozenset((2049, 3306, 3478, 5060, 5432, 8080, 8443))  # of services, not random
UNPRIVILEGED: Final = 1_024
EPHEMERAL: Final = 32_768  # Linux chooses free ports from here on.
SEVERAL: Final = 3  # ephemeral ports, each used once, that look random even without a control port
SHOWN: Final = 3  # ports that a warning gives as examples


class ChangingPorts(NamedTuple):
    """A warning, and the entry without ports that settles it."""

    warning: str
    proposal: Proposal


def find(
    observations: Iterable[Observation], needs: Iterable[Need], policy: Policy, endpoint: Endpoint
) -> Iterator[ChangingPorts]:
    """Yield the servers whose next port a policy would refuse."""
    uses: defaultdict[str, Counter[Port]] = defaultdict(Counter)
    for seen in observations:
        if seen.port is not None and seen.port[0] in (TCP, UDP):
            for subject in seen.subjects:
                uses[subject][seen.port] += seen.times
    for need in needs:

        def is_open(port: str, need: Need = need) -> bool:
            return learn.allows(policy, endpoint, need._replace(ports=(port,)))

        kind, ports = _random_ports(uses[need.subject], need.ports or (), is_open)
        if not ports or _has_open_neighbour(ports, is_open):
            continue
        subject = need.subject.removesuffix(".")
        blocked = Blocked(name=subject, private=need.private) if need.is_name else Blocked(address=subject)
        if isinstance(proposal := propose(blocked), Proposal):
            examples = ", ".join(ports_text(ports[:SHOWN])).upper()
            warning = (
                f"{subject} seems to choose a new port each time, as in {kind} ({examples}). "
                "The next one would be refused."
            )
            yield ChangingPorts(warning, proposal)


def may_be_random(port: Port) -> bool:
    """Tell whether a server may have chosen a port for a single transfer or call."""
    return port[1] >= UNPRIVILEGED and port[1] not in FIXED_PORTS


def _random_ports(
    uses: Mapping[Port, int], needed: tuple[str, ...], is_open: Callable[[str], bool]
) -> tuple[str, list[Port]]:
    """Return the likely protocol of a server, and those of its ports that look random."""
    high = sorted(port for port in uses if may_be_random(port))
    is_scan = len(uses) - len(high) > learn.PORTS
    if not high or is_scan:
        return "", []
    for kind, (control_ports, transport) in NEGOTIATING.items():
        data_ports = [port for port in high if port[0] == transport]
        # A control port that the policy allowed already is not in the record.
        if data_ports and any(port in needed or is_open(port) for port in control_ports):
            return kind, data_ports
    used_once = [port for port in high if port[1] >= EPHEMERAL and uses[port] == 1]
    # A single UDP flow on such a port is more likely a VPN.
    follows_control_port = len(uses) > 1 and any(protocol == TCP for protocol, _ in used_once)
    if len(used_once) >= SEVERAL or follows_control_port:
        return "passive FTP or a call", used_once
    return "", []


def _has_open_neighbour(ports: list[Port], is_open: Callable[[str], bool]) -> bool:
    """Tell whether a port beside the recorded ones is open too, by a range or by an entry without ports."""
    (protocol, lowest), (_, highest) = ports[0], ports[-1]
    neighbours = [(protocol, number) for number in (lowest - 1, highest + 1) if number <= 0xFFFF]
    return any(is_open(text.upper()) for text in ports_text(neighbours))
