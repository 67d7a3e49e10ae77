"""What a host's policy needs for multicast DNS. Those lookups never pass the proxy, so names open nothing."""

from __future__ import annotations

import re
import shlex
from socket import IPPROTO_UDP
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.why import judge
from dnsproxy.linux import avahi
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy

GROUP4: Final = "224.0.0.251"  # RFC 6762
GROUP6: Final = "ff02::fb"
PORT: Final = 5353
BLOCKED: Final = (
    "the policy blocks Avahi, so this host and its neighbours cannot find each other's .local names"
)
BY_ADDRESS: Final = (
    "Avahi's lookups do not pass dnsproxy, so allow the device's address, and keep that address fixed. "
    "An entry for a .local name works only if a DNS server has the name"
)


def may_resolve(name: str, endpoint: Endpoint) -> bool:
    """Tell whether an endpoint's programs may get a name from Avahi, unlike `db.cluster.local`."""
    is_on_host = endpoint.is_host or endpoint.is_local
    return is_on_host and bool(re.fullmatch(r"[\w-]+\.local\.?", name)) and avahi.is_running()


def opening_command(policy: Policy, table: EndpointTable, governs: Callable[[Endpoint], bool]) -> str:
    """Return the command that lets Avahi ask and answer; "" if it can, or if a rule denies that."""
    sender = table.of_unit(avahi.UNIT) or table.host
    connections = judge.enforced(policy.connections(sender), governed=True)
    # IPv4 is enough, and a host without IPv6 learns no entry for the second group.
    decision = decide(connections, Flow(Destination(from_text(GROUP4), (IPPROTO_UDP, PORT))))
    if decision.allowed or decision.rule or not governs(sender):  # A refusal with a rule is a `deny`.
        return ""
    entries = f"{GROUP4}:{PORT}/UDP", f"[{GROUP6}]:{PORT}/UDP"
    return shlex.join(["dnsproxy", "allow", *entries, "-e", sender.key, "--save"])
