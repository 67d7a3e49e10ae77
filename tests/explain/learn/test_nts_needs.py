"""What `learn` and `doctor` make of chrony's sources with NTS. system/test_layouts.py runs chrony."""

import pytest

from dnsproxy.explain.learn.learn import Observation
from dnsproxy.explain.learn.learned import learn_rules
from dnsproxy.install.doctor import clock
from dnsproxy.linux import chrony
from dnsproxy.sources import inputs

POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: host}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  allow: [listed.test, {name: lan.test, ports: [123/UDP], cidrs: [10.0.0.0/8]}]
  deny: [denied.test]
"""
OWN_ENDPOINT = (
    "---\n{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: t}, spec: {units: [chrony.service]}}"
)
SEEN = [Observation(("seen.test.",), 1, "93.184.216.1", (17, 123))]


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(line, policy=POLICY, firewall="{host: true}"):
        main = tmp_path / "chrony.conf"
        main.write_text(f"confdir {tmp_path}/missing {tmp_path}\n")  # It includes itself, too.
        (tmp_path / "more.conf").write_text(f"Include {tmp_path}/*.list\n")
        (tmp_path / "servers.list").write_text(line)
        monkeypatch.setattr(
            chrony, "nts_sources", lambda: ("chrony.service", chrony.read_sources([str(main)]))
        )
        (tmp_path / "policies").mkdir()
        (tmp_path / "policies/host.yaml").write_text(policy)
        (tmp_path / "dnsproxy.yaml").write_text(f"policy: {{directory: policies}}\nfirewall: {firewall}")
        settings = inputs.settings(tmp_path / "dnsproxy.yaml")
        return settings, *inputs.load(inputs.policies(settings), settings)

    return load


@pytest.mark.parametrize(
    ("line", "added"),
    [
        ("pool Seen.test. iburst nts\nserver seen.test nts", ["seen.test:4460/TCP"]),
        ("server seen.test nts ntsport 1234", ["seen.test:1234/TCP"]),
        ("Server seen.test NTS NTSPort 1234", ["seen.test:1234/TCP"]),
        ("server old.test nts", ["{name: old.test, ports: [123/UDP, 4460/TCP]}"]),
        ("server 192.0.2.1 port 124 nts", ["{address: 192.0.2.1, ports: [124/UDP, 4460/TCP]}"]),
        ("server lan.test nts", ["{name: lan.test, ports: [4460/TCP], cidrs: [10.0.0.0/8]}"]),
        ("server listed.test nts\nserver denied.test nts", []),
        ("server seen.test\n# server old.test nts\nserver nts\nserver", []),
        ("server *.test nts\nserver a..test nts", []),
        (f"server bücher.test nts\nserver {'a' * 64}.test nts\nserver fe80::1%1 nts", []),
        ("server old.test nts ntsport 0\nserver old.test nts port 99999", []),
    ],
)
def test_a_source_gets_the_ports_that_it_lacks(load, line, added):
    settings, table, policy = load(line)
    rules = learn_rules(settings, table.host, SEEN, is_audited=True)
    assert [entry.as_entry(quote="") for entry in rules.proposals] == ["seen.test:123/UDP", *added]
    assert len(list(clock.blocked_keys(settings, policy, table))) == len(added)


@pytest.mark.parametrize("choice", [{"policy": POLICY + OWN_ENDPOINT}, {"firewall": "{}"}])
def test_nothing_is_needed_if_the_policy_of_the_host_does_not_decide_about_the_port(load, choice):
    settings, table, policy = load("server seen.test nts", **choice)
    assert "4460" not in learn_rules(settings, table.host, SEEN, is_audited=True).change.after
    assert not list(clock.blocked_keys(settings, policy, table))


def test_an_audit_that_has_seen_nothing_gets_no_entry_and_no_warning(load):
    settings, table, policy = load("server seen.test nts", POLICY + "  mode: audit\n")
    assert not learn_rules(settings, table.host, [], is_audited=True).proposals
    assert not list(clock.blocked_keys(settings, policy, table))
