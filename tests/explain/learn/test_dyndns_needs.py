"""What `learn` adds for DynDNS and the notices on a host without our firewall. Only files are read."""

from __future__ import annotations

import json

import pytest

from dnsproxy.dyndns import documents
from dnsproxy.explain.entries.proposal import Proposal
from dnsproxy.explain.learn.dyndns_needs import DynDnsNeeds
from dnsproxy.explain.learn.learn import Observation
from dnsproxy.explain.learn.learned import learn_rules
from dnsproxy.sources import inputs

FILE = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: host}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  mode: audit
  set: mine
  allow: [listed.test]
  deny: [denied.test]
---
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.com
  endpoint: https://provider.test/nic/update
  password: {env: PASSWORD}
"""


def load(folder, spec="", more_settings="", file=FILE):
    (folder / "policies").mkdir()
    (folder / "policies/host.yaml").write_text(f"{file}  {spec}\n")
    (folder / "dnsproxy.yaml").write_text(f"policy: {{directory: policies}}\n{more_settings}")
    settings = inputs.settings(folder / "dnsproxy.yaml")
    table, policy = inputs.load(inputs.policies(settings), settings)
    return settings, table.host, policy


def rules_for(folder, spec="", more_settings="", file=FILE):
    settings, host, _ = load(folder, spec, more_settings, file)
    return learn_rules(settings, host, [Observation(("seen.test.",), 1)], is_audited=True)


def learned(folder, spec="", more_settings=""):
    rules = rules_for(folder, spec, more_settings)
    return sorted(proposal.subject for proposal in rules.proposals), "\n".join(rules.warnings)


@pytest.mark.parametrize(
    ("source", "added", "warning"),
    [
        ("https://echo.test:8443/ip", ["echo.test"], ""),
        ("https://listed.test", [], ""),
        ("https://seen.test", [], ""),
        ("https://denied.test", [], "dnsproxy uses denied.test"),
        ("https://192.0.2.7", [], "192.0.2.7"),
        ("dns:opendns", [], "UDP port 53 of"),
        ("fritzbox", ["fritz.box"], ""),
        ("fritzbox:192.168.178.1", [], "192.168.178.1"),
        ("igd", [], "UPnP"),
        ("interface:eth0", [], ""),
    ],
)
def test_each_source_gets_an_entry_or_a_warning(tmp_path, source, added, warning):
    subjects, warnings = learned(tmp_path, f'sources: {{ipv4: ["{source}"]}}')
    assert subjects == [*added, "provider.test", "seen.test"]
    assert warning in warnings
    assert ("dnsproxy uses" in warnings.replace(" also", "")) == bool(warning)


def test_built_in_sources_and_hooks_are_included(tmp_path):
    subjects, _ = learned(tmp_path, more_settings="dyndns: {heartbeat_url: 'https://beat.test/secret'}")
    assert {"api4.ipify.org", "v4.ident.me", "beat.test"} <= set(subjects)


@pytest.mark.parametrize(("spec", "settings"), [("enabled: false", ""), ("", "firewall: {host: true}")])
def test_a_disabled_record_or_our_own_firewall_needs_no_entry(tmp_path, spec, settings):
    assert learned(tmp_path, spec, settings)[0] == ["seen.test"]


def test_the_entries_have_no_ports_because_the_users_rules_decide_those(tmp_path):
    assert {proposal.ports for proposal in rules_for(tmp_path).proposals} == {None}


def test_without_named_sets_an_entry_opens_only_the_port_of_its_url(tmp_path):
    spec = 'sources: {ipv4: ["https://echo.test:8443/ip"]}'
    proposals = rules_for(tmp_path, spec, file=FILE.replace("  set: mine\n", "")).proposals
    ports = {proposal.subject: proposal.ports for proposal in proposals}
    assert (ports["echo.test"], ports["provider.test"]) == (("8443/TCP",), ("443/TCP",))


@pytest.mark.parametrize(
    ("allowed", "sources", "added"),
    [
        ("listed.test:443", ["https://listed.test:8443"], [("8443/TCP",)]),
        ("listed.test:8443/UDP", ["https://listed.test:8443"], [("8443/TCP",)]),
        ("listed.test:8400-8500", ["https://listed.test:8443"], []),
        ("listed.test:443", ["https://listed.test", "https://listed.test:8443"], [("8443/TCP",)]),
        ("other.test", ["https://listed.test", "https://listed.test:8443"], [("443/TCP", "8443/TCP")]),
    ],
)
def test_a_name_gets_one_entry_with_the_ports_that_it_lacks(tmp_path, allowed, sources, added):
    file = FILE.replace("  set: mine\n", "").replace("[listed.test]", f'["{allowed}"]')
    proposals = rules_for(tmp_path, f"sources: {{ipv4: {json.dumps(sources)}}}", file=file).proposals
    assert [each.ports for each in proposals if each.subject == "listed.test"] == added


@pytest.mark.parametrize(("seen", "added"), [("443/TCP", [("8443/TCP",)]), ("8400-8500", [])])
def test_a_learned_entry_covers_only_its_own_ports(tmp_path, seen, added):
    file = FILE.replace("  set: mine\n", "")
    settings, host, policy = load(tmp_path, 'sources: {ipv4: ["https://seen.test:8443"]}', file=file)
    needs = DynDnsNeeds.of(settings, documents.load(inputs.policies(settings)).domains)
    missing = needs.missing(policy, host, [Proposal(subject="seen.test", ports=(seen,))])
    assert [each.ports for each, _ in missing if each.subject == "seen.test"] == added


@pytest.mark.parametrize(
    ("port", "source", "added"),
    [
        (443, "fritzbox:nas.test", [("49000/TCP",)]),
        (49000, "fritzbox:nas.test", []),
        (443, "fritzbox:nas.test:8080", [("8080/TCP",)]),
        (443, "fritzbox:nas.test:99999", []),
        (49000, "igd:nas.test", [None]),
        (443, "http://nas.test:8123", [("8123/TCP",)]),
    ],
)
def test_a_further_port_of_a_private_name_keeps_the_networks_of_its_entry(tmp_path, port, source, added):
    entry = f"{{name: nas.test, ports: [{port}], cidrs: [192.168.0.0/16]}}"
    file = FILE.replace("  set: mine\n", "").replace("listed.test", entry)
    proposals = rules_for(tmp_path, f'sources: {{ipv4: ["{source}"]}}', file=file).proposals
    of_name = [each for each in proposals if each.subject == "nas.test"]
    assert [each.ports for each in of_name] == added
    assert all(each.cidrs == ("192.168.0.0/16",) for each in of_name)


@pytest.mark.parametrize("port", [443, 49000])
def test_a_router_is_asked_over_ipv4_so_a_network_of_ipv6_does_not_cover_it(tmp_path, port):
    entry = f"{{name: fritz.box, ports: [{port}], cidrs: ['fd00::/8']}}"
    file = FILE.replace("  set: mine\n", "").replace("listed.test", entry)
    proposals = rules_for(tmp_path, "sources: {ipv4: [fritzbox]}", file=file).proposals
    assert any("192.168.0.0/16" in each.cidrs for each in proposals if each.subject == "fritz.box")


@pytest.mark.parametrize("sources", ["[fritzbox, 'igd:fritz.box']", "['igd:fritz.box', fritzbox]"])
def test_a_need_for_every_port_includes_that_for_one(tmp_path, sources):
    rules = rules_for(tmp_path, f"sources: {{ipv4: {sources}}}", file=FILE.replace("  set: mine\n", ""))
    assert [each.ports for each in rules.proposals if each.subject == "fritz.box"] == [None]


def test_built_in_dns_sources_need_no_rule(tmp_path):
    _, warnings = learned(tmp_path)
    assert "the default gateway" in warnings
    assert "port 53" not in warnings


@pytest.mark.parametrize("name", ["listed.test", "seen.test"])
def test_a_router_gets_the_private_networks_although_its_name_is_known(tmp_path, name):
    proposals = rules_for(tmp_path, f'sources: {{ipv4: ["fritzbox:{name}"]}}').proposals
    assert any("192.168.0.0/16" in each.cidrs for each in proposals if each.subject == name)


def test_an_ipv6_address_is_no_name(tmp_path):
    spec = 'families: [ipv6]\n  sources: {ipv6: ["https://[2001:db8::7]/ip"]}'
    subjects, warnings = learned(tmp_path, spec)
    assert "2001:db8::7" in warnings
    assert "2001:db8::7" not in subjects


def test_the_hook_of_the_notices_is_added_without_its_token(tmp_path):
    without_domain = FILE.partition("---")[0]
    rules = rules_for(tmp_path, "", "notices: {hook_url: 'https://chat.test/secret'}", file=without_domain)
    assert sorted(proposal.subject for proposal in rules.proposals) == ["chat.test", "seen.test"]
    assert "secret" not in repr(rules)
