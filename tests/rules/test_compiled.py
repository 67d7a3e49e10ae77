"""What the rules without names mean for a connection, also behind DNAT and beside audit mode."""

from ipaddress import ip_network

import pytest

from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.groups import Group
from dnsproxy.rules.peers import Access, Connections, Peers, Rule
from dnsproxy.rules.ports import EVERY_PORT
from dnsproxy.sources.documents.fields import parse_ports
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import addresses, names

ICMP, TCP = 1, 6
SERVER, OTHER = "192.0.2.1", "198.51.100.1"
ENDPOINT = "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: app}, spec: {addresses: [10.0.0.2]}}"
AUDITED = "mode: audit, allow: []"
PING = "icmps: [{fields: [{type: 8}]}]"
NETWORKS = ((ip_network(SERVER), ()),)


def policy_of(*specs, **options):
    """Return a policy with one document for each spec, and the endpoint that they select."""
    texts = [ENDPOINT]
    for number, spec in enumerate(specs):
        kind = "cilium.io/v2, kind: CiliumNetwork" if "egress" in spec else "dnsproxy/v1, kind: Egress"
        head = f"apiVersion: {kind}Policy, metadata: {{name: p{number}}}"
        texts.append(f"{{{head}, spec: {{endpointSelector: {{}}, {spec}}}}}")
    table, policy = load([("policy.yaml", "\n---\n".join(texts))], server_names=True, **options)
    return policy, table.named("app")


def connections_of(*specs, **options):
    policy, endpoint = policy_of(*specs, **options)
    return policy.connections(endpoint)


def to(address, port=80, protocol=TCP):
    return Destination(addresses.from_text(address), (protocol, port))


def opens(peers, flow, ports="80/TCP"):
    rule = Rule("policy", "spec", "entry", "policy.yaml", 1, cnames=False)
    access = Access(rule, parse_ports(ports) if ports else EVERY_PORT, peers)
    return decide(Connections(restricted=True, opened=(access,)), flow).allowed


def group_of_server(**flags):
    return Peers(groups=(Group("g", "g", members=frozenset([addresses.from_text(SERVER)]), **flags),))


@pytest.mark.parametrize(
    ("specs", "enforcement", "audited", "passes"),
    [
        ([], "default", False, True),
        ([], "always", False, False),
        ([AUDITED], "default", True, True),
        ([AUDITED, "allow: []"], "default", False, False),
        ([AUDITED, f"deny: [{SERVER}]"], "default", True, False),
        ([AUDITED, f"deny: [{OTHER}]"], "default", True, True),
        (
            [AUDITED, f"egressDeny: [{{{PING}}}], enableDefaultDeny: {{egress: false}}"],
            "default",
            False,
            True,
        ),
        (["allow: []", f"deny: [{OTHER}]"], "default", False, False),
        (["allow: []", f"deny: [{SERVER}]"], "audit", True, True),
    ],
)
def test_which_policies_are_enforced_beside_an_audit(specs, enforcement, audited, passes):
    connections = connections_of(*specs, enforcement=enforcement)
    assert connections.audited is audited
    assert decide(connections.enforced, Flow(to(SERVER))).allowed is passes


@pytest.mark.parametrize(
    ("peers", "expected"),
    [
        (Peers(networks=NETWORKS), [True, True, True, False]),
        (group_of_server(), [True, False, False, False]),
        (group_of_server(virtual=True), [True, True, True, False]),
        (group_of_server(virtual=True, by_own_port=True), [True, False, True, False]),
    ],
)
def test_which_destinations_count_behind_dnat(peers, expected):
    flows = [
        Flow(to(OTHER, 81), to(SERVER, 80)),
        Flow(to(SERVER, 81), to(OTHER, 80)),
        Flow(to(SERVER, 80), to(OTHER, 81)),
        Flow(to(OTHER, 80), to(SERVER, 81)),
    ]
    assert [opens(peers, flow) for flow in flows] == expected


def test_a_rule_for_connections_to_the_host_needs_that_translation():
    peers = Peers(networks=NETWORKS, to_host=True)
    assert opens(peers, Flow(to(SERVER), to(OTHER, 81), local=True))
    assert not opens(peers, Flow(to(SERVER), to(OTHER, 81)))
    assert not opens(peers, Flow(to(SERVER, 81), to(OTHER), local=True))
    assert opens(peers, Flow(to(SERVER, 13, ICMP), to(OTHER, 13, ICMP), local=True), ports=None)


def test_the_decision_names_the_entry_that_has_the_address():
    connections = connections_of(f"allow: [{OTHER}, {SERVER}]")
    assert decide(connections, Flow(to(SERVER))).rule.path == "spec.allow[1]"


@pytest.mark.parametrize(
    ("spec", "ping", "web", "queries"),
    [
        ("egress: [{}]", False, False, False),
        ("egress: [{toEntities: [all]}]", True, True, True),
        ("egress: [{toEntities: [world]}]", True, True, False),
        (f"egress: [{{toEntities: [all], {PING}}}]", True, False, False),
        (f"egress: [{{toEntities: [all]}}], egressDeny: [{{{PING}}}]", False, True, True),
    ],
)
def test_cilium_rules_without_ports(spec, ping, web, queries):
    policy, endpoint = policy_of(spec)
    assert decide(policy.connections(endpoint), Flow(to(SERVER, 8, ICMP))).allowed is ping
    assert decide(policy.connections(endpoint), Flow(to(SERVER))).allowed is web
    assert policy.view(endpoint).verdict(names.from_text("a.test.")).allowed is queries
    assert not policy.notes


@pytest.mark.parametrize(
    ("spec", "note"),
    [
        ("egress: [{}], log: {value: x}", "the log field is not supported"),
        ("egressDeny: [{toPorts: [{ports: [{port: '1', protocol: GRE}]}]}]", "this protocol has no ports"),
        (
            "egress: [{toEndpoints: [{}], toPorts: [{ports: [{port: '443'}], serverNames: [a.test]}]}]",
            "known only in a Kubernetes cluster",
        ),
    ],
)
def test_parts_without_an_effect_get_a_note(spec, note):
    policy, _ = policy_of(spec)
    assert [note in problem.message for problem in policy.notes] == [True]


def test_server_names_do_not_lift_the_limit_for_a_range_of_ports():
    ports = "[{ports: [{port: '1000', endPort: 2000}], serverNames: [a.test]}]"
    policy, endpoint = policy_of(f"egress: [{{toFQDNs: [{{matchName: a.test}}], toPorts: {ports}}}]")
    assert not policy.view(endpoint).grants(names.from_text("a.test.")).grants


def test_in_a_cluster_the_proxy_counts_as_its_dns_server():
    dns = group_of_server(has_dns=True)
    assert dns.covers(None) is True
    assert Peers(networks=((ip_network("0.0.0.0/0"), ()),), cluster=dns.groups).covers(None) is None
