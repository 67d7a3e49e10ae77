"""The ports of a proposed entry, where the endpoint checks server names."""

from socket import IPPROTO_TCP, IPPROTO_UDP

from dnsproxy.explain.entries.proposal import Blocked, propose
from dnsproxy.rules.ports import Check

CHECKED = {443: [Check.TLS]}


def test_quic_gets_the_checked_tcp_port_and_a_remark():
    proposal = propose(Blocked(name="example.com", ports=[(IPPROTO_UDP, 443)], checked=CHECKED))
    assert proposal.ports == ("443/TLS",)
    assert "QUIC" in proposal.remark


def test_an_address_gets_no_name_check():
    proposal = propose(Blocked(address="192.0.2.1", ports=[(IPPROTO_TCP, 443)], checked=CHECKED))
    assert proposal.ports == ("443/TCP",)
