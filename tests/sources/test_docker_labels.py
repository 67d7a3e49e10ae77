"""Common mistakes in the label dnsproxy.allow."""

import pytest

from dnsproxy.sources.docker.labels import PolicyLabels, policy_of


def errors_of(text):
    return policy_of(PolicyLabels((("dnsproxy.allow", text),), ())).errors


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("a.example:443,80", "write NAME:80"),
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
