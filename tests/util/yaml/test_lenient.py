"""Settings that have only one possible meaning."""

import pytest

from dnsproxy.config import read
from dnsproxy.errors import DocumentError


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("notices:\n  # log: true", ""),
        ("cache:\npolicy:\nadmin:", ""),
        ("upstream:\n  routes:", ""),
        ("docker:\nkubernetes:", ""),
        ("notices: {log: yes}", "notices: {log: true}"),
        ("cache: {renew: Off}", "cache: {renew: false}"),
        ("upstream: {random_case: {192.0.2.1: NO}}", "upstream: {random_case: {192.0.2.1: false}}"),
    ],
)
def test_they_are_read(written, meant):
    first, second = (read(text, "dnsproxy.yaml") for text in (written, meant))
    assert dict(first) == dict(second)


def test_the_words_stay_text_elsewhere():
    assert read("dns: {unfiltered: [no]}", "dnsproxy.yaml").dns.unfiltered == ["no"]


@pytest.mark.parametrize(
    "text", ["notices: {log: maybe}", "notices: {log: }", "firewall: {inside: }", "cache: no"]
)
def test_unclear_values_are_refused(text):
    with pytest.raises(DocumentError, match="expected"):
        read(text, "dnsproxy.yaml")
