"""Common mistakes in the label dnsproxy.allow."""

import pytest

from dnsproxy.sources.docker.labels import PolicyLabels, policy_of


def errors_of(text):
    return policy_of(PolicyLabels((("dnsproxy.allow", text),), ())).errors


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("a.example:443,80", "write a.example:80"),
        ("[fd00::1]:443,80", "write [fd00::1]:80"),
        ("a.example 8000-8010/TCP", "write NAME:8000-8010/TCP"),
        ('"a.example:443, b.example"', "without quotes"),
        ("[a.example:443, b.example]", "or brackets"),
        ("a.example:", "allow: 'a.example:' has no port"),
    ],
)
def test_a_mistake_gets_one_error_with_its_fix(text, advice):
    (error,) = errors_of(text)
    assert advice in error


@pytest.mark.parametrize("text", ["[fd00::/64]:443", "10.0.0.0/8", "{name: a.example, ports: [80, 443]}"])
def test_addresses_and_lists_of_ports_are_no_mistakes(text):
    assert not errors_of(text)


def test_checks_also_hold_for_names_in_etc_hosts():
    own = ("dnsproxy.allow", "a.example:443, b.example:8080/HTTP"), ("dnsproxy.check-names", "true")
    _, statement, errors = policy_of(PolicyLabels(own, (), extra_hosts=("b.example:192.0.2.1",)))
    assert not errors
    checks = [(set(grant.ports), grant.check.value) for _, grant in statement.grants]
    assert checks == [({(6, 443)}, "TLS"), ({(6, 8080)}, "HTTP")]
    assert statement.opened == []
    assert [[name.written for name in access.server_names] for access in statement.checked] == [["b.example"]]


def test_a_wrong_value_of_check_names_allows_nothing():
    policy = policy_of(PolicyLabels((("dnsproxy.allow", "a.example"), ("dnsproxy.check-names", "yes")), ()))
    assert (policy.statement.grants, "expected true or false" in policy.errors[0]) == ([], True)
