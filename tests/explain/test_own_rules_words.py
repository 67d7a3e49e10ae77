"""The rule that accepts a destination, and the headline's words about the user's rules."""

import pytest

from dnsproxy.errors import Finding
from dnsproxy.explain.own_rules.accepting import accepting_rule
from dnsproxy.explain.own_rules.report import Judgement, Report
from dnsproxy.explain.status.findings import CLOSED, OPEN, UPSTREAM


@pytest.mark.parametrize(
    ("address", "port", "rule"),
    [
        ("192.0.2.1", None, "ip daddr 192.0.2.1 accept"),
        ("192.0.2.1", (17, 123), "ip daddr 192.0.2.1 udp dport 123 accept"),
        ("192.0.2.1", (1, 8), "ip daddr 192.0.2.1 icmp type echo-request accept"),
        ("192.0.2.1", (1, 13), "ip daddr 192.0.2.1 icmp type 13 accept"),
        ("ff02::1", (58, 134), "ip6 daddr ff02::1 icmpv6 type 134 accept"),
        ("192.0.2.1", (47, 0), "ip daddr 192.0.2.1 meta l4proto 47 accept"),
        ("2001:db8::1", (58, 128), "ip6 daddr 2001:db8::1 icmpv6 type echo-request accept"),
    ],
)
def test_a_rule_opens_no_more_than_its_destination(address, port, rule):
    assert accepting_rule(address, port) == rule


def faulty(key, code):
    return Judgement(key, [Finding(code, "error", key, "", "")])


@pytest.mark.parametrize(
    ("judgements", "upstream", "ending"),
    [
        ([Judgement("a"), Judgement("b")], [], "restrict 2 endpoints"),
        ([Judgement("a"), Judgement("b", is_web_open=True)], [], "except on port 443"),
        ([Judgement("a"), Judgement("b", doubt="why")], [], "cannot tell what they do with b"),
        ([Judgement("a", doubt="why"), faulty("b", CLOSED)], [], "refuse allowed addresses to b"),
        ([faulty("a", CLOSED), faulty("b", OPEN)], [], "let b reach any address"),
        (
            [faulty("a", OPEN)],
            [Finding(UPSTREAM, "error", "192.0.2.53", "", "")],
            "block the queries of dnsproxy",
        ),
    ],
)
def test_the_summary_tells_the_worst_result(judgements, upstream, ending):
    assert Report({each.endpoint: each for each in judgements}, upstream).summary().endswith(ending)


def test_without_a_judgement_nothing_is_claimed():
    assert Report().summary() == ""
