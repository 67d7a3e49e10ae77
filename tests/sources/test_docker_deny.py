"""The label dnsproxy.deny."""

import pytest

from dnsproxy.explain.why.judge import rule_place
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
from dnsproxy.sources.docker.labels import PolicyLabels, policy_of
from dnsproxy.sources.documents import unmatched
from dnsproxy.wire import addresses, names


class Container:
    def __init__(self, extra_hosts=(), inherited_deny=None, **labels):
        own = tuple((f"dnsproxy.{key}", value) for key, value in labels.items())
        made = policy_of(PolicyLabels(own, (), extra_hosts, inherited_deny=inherited_deny))
        self.errors = made.errors
        self.endpoint = Endpoint("docker", "web", {"dnsproxy.policy": made.name}, (), source="docker")
        self.policy = Policy([made.statement], EndpointTable([self.endpoint], built_in_host()), "default")

    def verdict(self, name):
        return self.policy.view(self.endpoint).verdict(names.from_text(name))

    def connects(self, address, port=443):
        flow = Flow(Destination(addresses.from_text(address), (6, port)))
        return decide(self.policy.connections(self.endpoint), flow).allowed


def test_the_label_alone_leaves_everything_else_open():
    container = Container(deny="ads.example, 192.0.2.0/24:22")
    assert container.errors == ()
    assert rule_place(container.verdict("ads.example").rule) == "ads.example in the label dnsproxy.deny"
    assert container.verdict("www.example").allowed
    assert (container.connects("192.0.2.1", 22), container.connects("192.0.2.1")) == (False, True)


@pytest.mark.parametrize("key", ["deny", "inherited_deny"])
def test_it_wins_over_allow_also_from_the_image(key):
    container = Container(allow="*.example", **{key: "ads.example"})
    allowed = [container.verdict(name).allowed for name in ("ads.example", "www.example", "other.test")]
    assert allowed == [False, True, False]


def test_it_closes_a_name_of_etc_hosts():
    hosts = "db.example:192.0.2.1", "web.example:192.0.2.2"
    container = Container(hosts, allow="db.example, web.example", deny="db.*")
    assert (container.connects("192.0.2.1"), container.connects("192.0.2.2")) == (False, True)


@pytest.mark.parametrize(
    ("entry", "advice"),
    [("ads.example:443", "write ads.example without a port"), ("{file: names.txt}", "write the names here")],
)
def test_an_error_in_it_denies_everything_even_in_audit_mode(entry, advice):
    container = Container(deny=entry, mode="audit")
    (error,) = container.errors
    assert advice in error
    assert error.endswith("its labels deny everything")
    assert container.verdict("www.example").by_deny
    assert not container.connects("192.0.2.1")


def test_an_error_in_another_label_does_not_lift_it():
    container = Container(allow="a b!", deny="ads.example")
    assert container.verdict("ads.example").by_deny
    assert not container.verdict("www.example").allowed


def test_an_entry_that_can_match_nothing_is_reported_and_the_rest_applies():
    container = Container(deny="ads.txt, ads.example")
    (error,) = unmatched.errors(container.policy.statements)
    assert "'ads.txt' is the name of a file" in error.message
    assert (container.verdict("ads.example").allowed, container.verdict("www.example").allowed) == (
        False,
        True,
    )
