"""Policies and verdicts through the public names."""

import subprocess
import sys
from ipaddress import ip_network

import pytest

import dnsproxy
from dnsproxy import DocumentError, Endpoint, Policies

DOCUMENTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: runner, labels: {role: ci}}
spec: {addresses: [10.0.0.0/28]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {matchLabels: {role: ci}}
  allow: ["*.example.com:443", "bücher.example:443", "198.51.100.0/24:123/UDP"]
  resolve: [only.example]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: deny}
spec:
  endpointSelector: {matchLabels: {role: ci}}
  egressDeny: [{toCIDR: [198.51.100.9/32]}]
"""
POLICIES = Policies.from_text(DOCUMENTS, filename="ci.yaml")


@pytest.mark.parametrize("endpoint", ["runner", "10.0.0.3", Endpoint("job", labels={"role": "ci"})], ids=str)
@pytest.mark.parametrize(
    ("host", "port", "protocol", "allowed"),
    [
        ("API.example.com.", 443, "tcp", True),
        ("bücher.example", 443, "tcp", True),
        ("api.example.com", 80, "tcp", False),
        ("example.net", None, "tcp", False),
        ("only.example", None, "tcp", True),
        ("only.example", 443, "tcp", False),
        ("198.51.100.1", 123, "udp", True),
        ("::ffff:198.51.100.1", 123, "udp", True),
        ("198.51.100.1", 123, "tcp", False),
        ("198.51.100.9", 123, "udp", False),
    ],
)
def test_a_verdict_is_true_if_the_policies_allow_it(endpoint, host, port, protocol, allowed):
    verdict = POLICIES.verdict(host, port, endpoint=endpoint, protocol=protocol)
    assert (bool(verdict), verdict.allowed, verdict.audited) == (allowed, allowed, False)


def test_notes_name_what_is_not_enforced():
    (note,) = Policies.from_text(DOCUMENTS.partition("---")[2] + "  ingress: [{}]\n").notes
    assert "ingress" in note


def test_a_denial_names_its_rule():
    verdict = POLICIES.verdict("198.51.100.9", 443, endpoint="runner")
    assert verdict.reason == "a rule denies this connection"
    assert verdict.rule.endswith("(ci.yaml:20)")


def test_enforcement_decides_about_unselected_and_audited_endpoints():
    other = Endpoint("other", addresses=[ip_network("10.1.0.0/16")], labels={"role": "ci"}, namespace="other")
    assert POLICIES.verdict("example.net", 443, endpoint=other)
    assert not POLICIES.verdict("example.net", 443, endpoint=other, enforcement="always")
    for host in "example.net", "api.example.com", "203.0.113.1":
        verdict = POLICIES.verdict(host, 22, endpoint="runner", enforcement="audit")
        assert (verdict.allowed, verdict.audited) == (False, True)
    assert not POLICIES.verdict("api.example.com", 443, endpoint="10.9.9.9")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"host": "https://api.example.com/"}, "invalid host"),
        ({"host": "example.net/.example.com"}, "invalid host"),
        ({"host": "api.example.com:443"}, "invalid host"),
        ({"host": "example.net#.example.com"}, "invalid host"),
        ({"host": ""}, "invalid host"),
        ({"host": "192.0.2.1", "port": None}, "needs a port"),
        ({"port": 0}, "invalid port 0"),
        ({"port": "443"}, "invalid port '443'"),
        ({"protocol": "quic"}, "invalid protocol"),
        ({"enforcement": "never"}, "invalid enforcement"),
        ({"endpoint": "runer"}, "known endpoints: default/host, default/runner"),
    ],
)
def test_invalid_arguments_get_no_verdict(arguments, message):
    with pytest.raises(ValueError, match=message):
        POLICIES.verdict(**{"host": "api.example.com", "port": 443, "endpoint": "runner"} | arguments)


def test_a_folder_that_would_restrict_less_than_it_seems_is_an_error(tmp_path):
    with pytest.raises(DocumentError):
        Policies.from_files(tmp_path)
    (tmp_path / "first.yaml").write_text(DOCUMENTS.partition("---")[0])
    (tmp_path / "team").mkdir()
    (tmp_path / "team" / "ci.yaml").write_text(DOCUMENTS.partition("---")[2])
    with pytest.raises(DocumentError, match="team: not read"):
        Policies.from_files(tmp_path)
    assert not Policies.from_files(tmp_path, recursive=True).verdict("example.net", endpoint="runner")


@pytest.mark.parametrize(
    ("code", "unwanted"),
    [
        ("import dnsproxy", {"pydantic", "asyncio", "dnsproxy.errors"}),
        ("from dnsproxy import Policies", {"aiohttp", "pyroute2", "structlog", "dnsproxy.daemon"}),
    ],
)
def test_a_name_imports_only_what_it_needs(code, unwanted):
    command = [sys.executable, "-c", f"{code}; import sys; print(*sys.modules)"]
    assert not unwanted & set(subprocess.check_output(command, text=True).split())


def test_the_lazy_names_behave_like_attributes():
    assert [getattr(dnsproxy, name).__name__ for name in dnsproxy.__all__] == dnsproxy.__all__
    assert set(dnsproxy.__all__) <= set(dir(dnsproxy))
    assert not hasattr(dnsproxy, "missing")


@pytest.mark.parametrize("line", ["*.ads.example", "address=/ads.example/"])
def test_a_deny_list_denies_the_same_names_as_in_the_daemon(tmp_path, line):
    (tmp_path / "ads.txt").write_text(f"tracker.example\n{line}\n")
    (tmp_path / "ci.yaml").write_text(
        DOCUMENTS.replace(
            "resolve: [only.example]", "resolve: ['**.example']\n  deny: [{file: ads.txt, subdomains: true}]"
        )
    )
    policies = Policies.from_files(tmp_path)
    resolves = {
        name: bool(policies.verdict(name, endpoint="runner")) for name in ("ads.example", "other.example")
    }
    assert resolves == {"ads.example": False, "other.example": True}
