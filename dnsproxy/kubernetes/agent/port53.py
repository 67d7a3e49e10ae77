"""Port 53 as an ordinary port, for policies that do not limit the names of queries.

Outside a cluster, every query comes to the proxy, so a rule for port 53 opens no connection. The queries of a
pod whose policies have no names can go straight to their server (rules/destinations.py). The pod's chain then
judges them like any other packet, and needs the rules that this module adds. For a pod that has names
and may ask for all others too, the proxy reads the same rules.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.kubernetes.agent.selectors import Pods
from dnsproxy.rules.peers import NOBODY, Access
from dnsproxy.rules.statements import NAMESPACE_LABEL
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from dnsproxy.kubernetes.agent.peers import Groups
    from dnsproxy.rules.peers import Peers
    from dnsproxy.rules.statements import Statement

_DNS_APPS: Final = frozenset({"kube-dns", "node-local-dns"})  # values of the label k8s-app


def open_port_53(statement: Statement, groups: Groups) -> None:
    """Add a connection rule for each DNS rule of a statement that does not limit the names of queries."""
    if statement.has_names and _limits_queries(statement):
        return
    for dns in statement.dns_rules:
        ports = tuple(ports for ports in dns.ports or () if ports.first == ports.last == DNS_PORT)
        peers = _without_usual_dns(dns.peers, groups)
        if ports and dns.everything is not None and peers != NOBODY:
            rule = replace(dns.everything, text=str(peers))
            statement.opened.append(Access(rule, ports, peers, repeats_dns_rule=True))


def _limits_queries(statement: Statement) -> bool:
    """Tell whether a statement has lists of names for queries, and `*` is in none of them."""
    lists = [dns for dns in statement.dns_rules if dns.names]
    return bool(lists) and all(dns.everything is None for dns in lists)


def _without_usual_dns(peers: Peers, groups: Groups) -> Peers:
    """Leave out the cluster's DNS: it needs no rule, and its group would need a watch of all pods."""
    others = []
    for group in peers.groups:
        selection = groups.selections[group]
        if not isinstance(selection, Pods) or not _is_usual_dns(selection):
            others.append(group)
    return replace(peers, groups=tuple(others))


def _is_usual_dns(pods: Pods) -> bool:
    """Tell whether a selector is one of those that policies use for the cluster's DNS."""
    values = {term.key: term.values for term in pods.terms if term.operator == "In"}
    namespaces = values.get(NAMESPACE_LABEL)
    if namespaces == ("openshift-dns",):
        return True
    if "k8s-app" in values:
        return namespaces in (None, ("kube-system",)) and _DNS_APPS.issuperset(values["k8s-app"])
    return namespaces == ("kube-system",) and len(pods.terms) == 1  # all pods of kube-system
