"""`why --files`: the verdict about a name whose addresses are not known."""

from ipaddress import ip_network

import pytest
from helpers.commands.answers import by_policy

from dnsproxy.explain.why.targets import read_target
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.sources.documents.loading import load

DOCUMENTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: app, labels: {app: app}}
spec: {addresses: [10.10.0.11, "fd10::11"]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: app}
spec:
  endpointSelector: {}
  egress:
  - toPorts: [{ports: [{port: "53"}], rules: {dns: [{matchPattern: "*"}]}}]
  - toPorts: [{ports: [{port: "443", protocol: TCP}]}]
    """


def why(peers, target="api.example.com:443", *, governed=True, **settings):
    table, policy = load([("a.yaml", DOCUMENTS + peers)], **settings)
    return by_policy(policy, table, table.named("app"), read_target(target), governed=governed)


@pytest.mark.parametrize(
    "peers",
    [
        "",
        "toEntities: [world]",
        "toEntities: [all]",
        "toEntities: [world-ipv4]",
        "toCIDR: [0.0.0.0/1, 128.0.0.0/1]",
        "toCIDRSet: [{cidr: 0.0.0.0/0, except: [10.0.0.0/8, 192.168.0.0/16]}]",
    ],
)
def test_a_rule_for_all_public_addresses_opens_a_name_on_its_port(peers):
    assert "allowed by CiliumNetworkPolicy default/app spec.egress[1]" in why(peers)[0].answer
    assert why(peers, "api.example.com")[0].fine
    assert not why(peers, "api.example.com:80")[0].fine
    assert not why(peers, governed=False)[0].fine, "rules of others know the sets only"


def test_a_rule_for_some_addresses_is_named_and_the_proposed_document_opens_the_name():
    finding, (_save, document, exception) = why("toCIDR: [93.184.0.0/16]")
    assert not finding.fine
    assert exception.endswith("opens: 93.184.0.0/16")
    assert why(f"toCIDR: [93.184.0.0/16]\n---\n{document.removeprefix('policy')}")[0].fine


def test_no_line_is_proposed_against_a_denial():
    finding, _ = why("toFQDNs: [{matchPattern: '*'}]\n  egressDeny: [{toEntities: [world]}]")
    assert not finding.fine
    assert finding.advice.startswith("# change CiliumNetworkPolicy default/app spec.egressDeny[0]")


@pytest.mark.parametrize(
    ("name", "source", "version"),
    [
        ("tv", "files", "dnsproxy/v1"),
        ("eager_turing", "docker", "dnsproxy/v1"),
        ("web-0", "kubernetes", "policy.dnsproxy/v1"),
    ],
)
def test_an_endpoint_without_an_egress_policy_is_given_a_whole_one_that_helps(name, source, version):
    endpoint = Endpoint(
        "shop", name, {"app": "a", "dnsproxy.name": name}, (ip_network("10.1.0.5"),), source=source
    )

    def explained(*texts):
        table, policy = load([("new.yaml", text) for text in texts], enforcement="always")
        return by_policy(policy, table, endpoint, read_target("a.test:22"), governed=True)

    finding, (*_, line) = explained()
    assert (finding.fine, f"apiVersion: {version}," in line) == (False, True)
    assert explained(line.removeprefix("policy").strip())[0].fine


def test_a_denial_of_some_addresses_does_not_decide_about_a_name():
    denial = "\n  egressDeny: [{toCIDR: [1.0.0.0/8]}]"
    assert why("toFQDNs: [{matchPattern: '*'}]" + denial)[0].fine
    assert why("toEntities: [world]" + denial)[0].fine
    assert "egressDeny" not in why("toCIDR: [93.184.0.0/16]" + denial)[0].advice


def test_a_name_without_a_port_is_allowed_if_any_port_is():
    ssh = "\n  - {toEntities: [world], toPorts: [{ports: [{port: '22', protocol: TCP}]}]}"
    assert why("toCIDR: [93.184.0.0/16]" + ssh, "api.example.com")[0].fine


def test_a_denial_counts_under_the_users_rules_as_far_as_the_sets_can_express_it():
    denial = "\n  egressDeny: [{toEntities: [world], toPorts: [{ports: [{port: '443'}]}]}]"
    peers = "toFQDNs: [{matchPattern: '*'}]" + denial
    assert not why(peers)[0].fine
    assert not why(peers, governed=False)[0].fine
    on_all_ports = peers.replace(denial, "\n  - toFQDNs: [{matchPattern: '*'}]" + denial)
    assert not why(on_all_ports)[0].fine
    assert why(on_all_ports, governed=False)[0].fine


def why_under(spec, target="api.example.com", addresses='10.10.0.11, "fd10::11"'):
    """Return the finding for an endpoint with these addresses, whose EgressPolicy has these fields."""
    endpoint = DOCUMENTS.partition("---")[0].replace('10.10.0.11, "fd10::11"', addresses)
    head = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: app}"
    table, policy = load([("a.yaml", f"{endpoint}---\n{head}\nspec: {{endpointSelector: {{}}, {spec}}}")])
    return by_policy(policy, table, table.named("app"), read_target(target), governed=True)[0]


def test_a_name_without_a_port_is_tried_on_the_port_of_its_entry():
    assert why_under("allow: ['api.example.com:22']").fine


@pytest.mark.parametrize(("mode", "is_open"), [("audit", True), ("enforce", False)])
def test_a_denial_of_addresses_has_no_effect_in_audit_mode(mode, is_open):
    assert why_under(f"mode: {mode}, allow: [api.example.com], deny: [0.0.0.0/0, '::/0']").fine == is_open


@pytest.mark.parametrize(("address", "is_open"), [("10.10.0.11", False), ("'fd10::11'", True)])
def test_only_the_ip_versions_of_the_endpoint_count(address, is_open):
    assert why_under("allow: ['::/0'], resolve: ['*']", addresses=address).fine == is_open


@pytest.mark.parametrize("peer", ["ipv4", "ipv6"])
@pytest.mark.parametrize("family", ["IPv4", "IPv6"])
def test_a_rule_for_icmp_opens_only_addresses_of_its_family(peer, family):
    icmps = f"[{{fields: [{{type: EchoRequest, family: {family}}}]}}]"
    rules = f"toCIDR: [10.0.0.0/8]\n  - {{toEntities: [world-{peer}], icmps: {icmps}}}"
    assert why(rules, "api.example.com")[0].fine == (peer == family.lower())


def test_the_entry_for_a_name_comes_before_a_rule_for_some_addresses():
    finding = why_under("allow: [1.0.0.0/8, 'api.example.com:443/TLS']")
    assert finding.fine
    assert "allowed by" not in finding.answer


def test_a_container_without_an_address_is_judged_too():
    table, policy = load([("a.yaml", DOCUMENTS)])
    container = Endpoint("default", "job", {}, (), managed=True)
    assert by_policy(policy, table, container, read_target("api.example.com"), governed=True)[0].fine


@pytest.mark.parametrize(("name", "is_open"), [("api.example.com", True), ("www.example.com", False)])
def test_a_rule_with_server_names_opens_only_these_names(name, is_open):
    ports = "[{ports: [{port: '8443', protocol: TCP}], serverNames: [api.example.com]}]"
    rule = f"\n  - {{toFQDNs: [{{matchPattern: '*.example.com'}}], toPorts: {ports}}}"
    assert why(rule, f"{name}:8443", server_names=True)[0].fine == is_open


def test_a_name_that_one_rule_does_not_list_is_opened_by_another():
    rule = "\n  - {%s, toPorts: [{ports: [{port: '8443', protocol: TCP}], serverNames: [%s]}]}"
    by_name = rule % ("toFQDNs: [{matchPattern: '*.example.com'}]", "api.example.com")
    by_address = rule % ("toEntities: [world]", "www.example.com")
    finding, _ = why(by_name + by_address, "www.example.com:8443", server_names=True)
    assert "allowed by CiliumNetworkPolicy default/app spec.egress[3]" in finding.answer
