"""Events that tell a pod's owner what one of our guards has refused, and what to add to the policy."""

from __future__ import annotations

import asyncio
import time
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.kubernetes.agent.reports import PERIOD
from dnsproxy.kubernetes.api.events import Reference
from dnsproxy.proxy.records.guards import Guard, Narrowing
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from dnsproxy.kubernetes.agent.objects import Pod
    from dnsproxy.kubernetes.api.events import Recorder

PAUSE: Final = 600.0  # seconds between two Events about the same guard and pod
AT_ONCE: Final = 5  # Events in one round, so that the recorder has room for others

_NAME_THE_SERVER: Final = (
    "add a rule with `toCIDR: [{server_cidr}]` for port 53, and with the same `rules.dns` as for the "
    "cluster's DNS. A server inside the cluster belongs in the agent's setting dns.servers instead."
)
_ALLOW_THE_ADDRESS: Final = (
    "To allow it, add a rule for the port with `toCIDR: [{cidr}]`. For a node, use "
    "`toEntities: [host, remote-node]` instead, and for a pod or a Service `toEndpoints`."
)
_EVENTS: Final = {
    Guard.REDIRECTED_QUERY: (
        "DnsRedirected",
        "The node's resolver has answered a query for the server {server}. To reach that server, "
        + _NAME_THE_SERVER,
    ),
    Guard.UNSUPPORTED_MESSAGE: (
        "DnsRefused",
        (
            "The agent has refused a DNS update, a signed query or a similar message for {server}. "
            "To send that server every message, add a rule with `toCIDR: [{server_cidr}]` for port 53, "
            "without `rules.dns`."
        ),
    ),
    Guard.TOO_MANY_SERVERS: (
        "DnsRefused",
        (
            "The agent could not forward a query to {server}: it cannot reach that server, or too many "
            "servers are in use at once. Those in the agent's setting dns.servers have no such limit."
        ),
    ),
    Guard.REMOVED_ADDRESS: (
        "AddressRemoved",
        (
            "The agent has removed {address} from the answer for {name}, because it is a local or private "
            "address that no rule allows. Allow the address, or add the name to the agent's setting "
            "dns.unfiltered."
        ),
    ),
    Guard.LARGE_ANSWER: (
        "AddressBlocked",
        (
            "The answer for {name} has too many addresses for the ports of its rules, so only the first ones "
            "are allowed. List fewer ports, or allow its networks with `toCIDR`."
        ),
    ),
    Guard.UNTRUSTED_ANSWER: (
        "AddressBlocked",
        "A connection to {name} at {address} was refused, because only the server {server} gave that "
        "address, and no rule names that server. To trust its answers, " + _NAME_THE_SERVER,
    ),
    Guard.SPECIAL_ADDRESS: (
        "AddressBlocked",
        "A connection to {name} was refused, because it leads to {address}, and a name allows no reserved "
        "address and none inside the cluster. " + _ALLOW_THE_ADDRESS,
    ),
    Guard.SPECIAL_BACKEND: (
        "AddressBlocked",
        (
            "A connection to an allowed Service was refused, because its backend {address} is a node, or a "
            "link-local or cloud metadata address. For a node, add a rule for the backend's port with "
            "`toEntities: [host, remote-node]`, and otherwise one with `toCIDR: [{cidr}]`."
        ),
    ),
    Guard.TRANSLATED_TO_NODE: (
        "AddressBlocked",
        (
            "A connection to {address} was refused, because the node translates that address to itself. "
            "To allow it, add a rule for the port with `toCIDR: [{cidr}]`. If the address belongs to a "
            "Service, allow its backend's port with `toEntities: [host, remote-node]` instead."
        ),
    ),
}


class GuardEvents:
    """Records the Events. The daemon sets `take`, which returns the new cases with their endpoints."""

    def __init__(self, pods: Callable[[], Mapping[str, Pod]], recorder: Recorder) -> None:
        self.take: Callable[[], Iterable[tuple[str, Narrowing]]] = tuple
        self._pods = pods
        self._recorder = recorder
        self._due: dict[tuple[Reference, Guard], Narrowing] = {}
        self._told: dict[tuple[Reference, Guard], float] = {}

    async def run(self) -> None:
        """Report until cancelled."""
        while True:
            await asyncio.sleep(PERIOD)
            self.report(time.monotonic())

    def report(self, now: float) -> None:
        """Report some of the cases that have no recent Event."""
        self._told = {subject: at for subject, at in self._told.items() if now - at < PAUSE}
        for key, case in self.take():
            if (pod := self._pods().get(key)) is None:
                continue
            about = Reference("v1", "Pod", pod.namespace, pod.name, pod.uid)
            if (about, case.guard) not in self._told:
                self._due[about, case.guard] = case
        for about, guard in list(self._due)[:AT_ONCE]:
            self._told[about, guard] = now
            reason, template = _EVENTS[guard]
            self._recorder.record(about, reason, _filled_in(template, self._due.pop((about, guard))))


def _filled_in(template: str, case: Narrowing) -> str:
    values = {"server": "its server", "server_cidr": "ADDRESS/32"}
    if case.name:
        values["name"] = names.to_text(case.name).removesuffix(".")
    if case.address:
        values |= {"address": addresses.to_text(case.address), "cidr": f'"{ip_network(case.address)}"'}
    if case.server:
        values |= {"server": addresses.to_text(case.server), "server_cidr": f'"{ip_network(case.server)}"'}
    return template.format_map(values)
