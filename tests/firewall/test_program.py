"""The order of the verdicts in an endpoint's chain. tests/kernel sends packets through such chains."""

import pytest

from dnsproxy.errors import TooLargeError
from dnsproxy.firewall import endpoint
from dnsproxy.firewall.audit import THEN_RECORD
from dnsproxy.firewall.chains import ACCEPT, Verdict
from dnsproxy.firewall.checks import hand_over
from dnsproxy.firewall.endpoint import REFUSE, Program
from dnsproxy.firewall.maps import AUDITED_FLOWS
from dnsproxy.rules.peers import ANYONE, Access, Connections, Rule, TimedAudit
from dnsproxy.rules.ports import EVERY_PORT
from dnsproxy.rules.timed_audit import reachable

ALL = (Access(Rule("policy", "spec", "entry", "policy.yaml", 1, cnames=False), EVERY_PORT, ANYONE),)
OF_EACH_KIND = Connections(restricted=True, denied=ALL, opened=ALL, checked=ALL)


def verdicts(program):
    return [rule[-1] for rule in program.rules(()) if isinstance(rule[-1], Verdict)]


def test_denials_come_first_and_checks_last():
    assert verdicts(Program(OF_EACH_KIND)) == [REFUSE, ACCEPT, hand_over(audited=False), REFUSE, REFUSE]


def test_an_enforced_denial_comes_before_the_audited_ones():
    connections = Connections(denied=ALL, audited=True, despite_audit=ALL)
    assert verdicts(Program(connections)) == [REFUSE, ACCEPT, ACCEPT]


@pytest.mark.parametrize(
    ("connections", "records"),
    [
        (Connections(restricted=True), False),
        (Connections(audited=True), False),
        (Connections(restricted=True, audited=True), True),
        (Connections(denied=ALL, audited=True), True),
        (Connections(restricted=True, timed_audit=TimedAudit("default/app", 60, reachable(()))), True),
    ],
)
def test_an_audit_records_flows_if_something_would_be_refused(connections, records):
    program = Program(connections, notes_flows=True)
    assert (THEN_RECORD in verdicts(program)) is records
    assert bool(program.audit_chains("default.app")) is records
    assert (AUDITED_FLOWS[4] in program.sets) is records


def test_rules_of_all_kinds_count_towards_the_limit(monkeypatch):
    monkeypatch.setattr(endpoint, "MAX_RULES", 3)
    with pytest.raises(TooLargeError):
        Program(OF_EACH_KIND)
