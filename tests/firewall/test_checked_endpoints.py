"""When the shared chains for checked connections come and go."""

from dnsproxy.firewall import checks, usage
from dnsproxy.firewall.assembly import wanted
from dnsproxy.firewall.chains import ACCEPT
from dnsproxy.firewall.ruleset import Firewall
from dnsproxy.firewall.settings import Settings
from dnsproxy.firewall.transactions import changes
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load

SETTINGS = Settings(inside=("br0",), port=5353)


def firewall_of(entry, count=1):
    texts = [
        f"{{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {{name: e{n}}}, "
        f"spec: {{addresses: [10.0.0.{n}]}}}}"
        for n in range(count)
    ]
    spec = f"{{endpointSelector: {{}}, allow: [{entry}]}}"
    texts.append(f"{{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {{name: p}}, spec: {spec}}}")
    table, policy = load([("all.yaml", "\n---\n".join(texts))])
    return wanted(InForce(policy, table), SETTINGS)


def test_a_policy_without_checks_has_none_of_their_chains():
    shared = checks.chains(SETTINGS).keys()
    assert shared.isdisjoint(firewall_of("a.test:443").chains)
    assert shared <= firewall_of("a.test:443/TLS").chains.keys()


def test_no_endpoint_hands_over_a_packet_before_the_queue_gets_it():
    goal = firewall_of("a.test:443/TLS", 10)
    for there in firewall_of("a.test:443", 10), Firewall(SETTINGS.table):
        first, *others = (change for change in changes(there, goal, size=3) if change.filled)
        assert others
        assert checks.chains(SETTINGS).keys() <= set(first.filled)


def test_what_a_rule_opens_without_a_check_never_waits_for_the_daemon():
    chain = firewall_of("a.test:443/TLS, b.test:443, c.test, 192.0.2.0/24").chains["ep.default/e0"]
    ends = [rule[-1] for rule in chain.rules]
    first_check = ends.index(usage.THEN_CHECK)
    for accept in ACCEPT, usage.THEN_ACCEPT:
        assert (accept in ends[:first_check], accept in ends[first_check:]) == (True, False)
