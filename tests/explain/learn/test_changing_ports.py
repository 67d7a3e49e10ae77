"""Which records look like those of a server that chooses its ports."""

import pytest
from helpers.router.local_programs import documents

from dnsproxy.explain.learn import changing_ports, learn
from dnsproxy.sources.documents.loading import load


@pytest.mark.parametrize(
    ("tcp", "udp", "allowed", "kind"),
    [
        ([21, 10090], [], [], "passive FTP"),
        ([10090], [], ["a.test:21"], "passive FTP"),
        ([21, *range(40000, 40100)], [], [], "passive FTP"),
        ([2121, 40000], [], [], "passive FTP or a call"),
        ([], [5060, 10000], [], "SIP"),
        ([554], [6970, 6971], [], "RTSP"),
        ([554], [], [], None),
        ([111, 2049, 20048], [], [], "RPC"),
        ([21, 10090], [], ["a.test"], None),
        ([21, 443, 8080], [], [], None),
        ([443, 50051, 50051], [], [], None),
        ([443], [51820], [], None),
        (range(1, 2000), [], [], None),
    ],
)
def test_only_ports_that_will_change_get_a_proposal(tcp, udp, allowed, kind):
    table, policy = load([("policy", documents("ci", allowed, addresses=["10.0.0.5"]))])
    ports = [(6, port) for port in tcp] + [(17, port) for port in udp]
    seen = [learn.Observation(("a.test.",), 1, "93.184.216.34", port) for port in ports]
    found = list(changing_ports.find(seen, learn.needs(seen), policy, table.named("ci")))
    assert [each.proposal.as_entry() for each in found] == (['"a.test"'] if kind else [])
    assert all(f"as in {kind} (" in each.warning for each in found)
