"""What an answer puts into the sets that policies name, beside denials and with twins."""

import pytest
from helpers.engine.core import Core
from helpers.router.home import document

from dnsproxy.namemanager.elements import address_of
from dnsproxy.namemanager.plan import Plan
from dnsproxy.wire.addresses import from_text

ALLOWED, OTHER = "4#inet#mine#allowed", "4#inet#mine#other"
DENIED, FREE = from_text("10.8.0.1"), from_text("20.0.0.1")
ENTRY = {"name": "a.test", "cidrs": ["10.8.0.0/24"], "set": [OTHER]}


def core_with(**spec):
    policy = document("EgressPolicy", "ci", endpointSelector={}, **spec)
    return Core(document("Endpoint", "ci", addresses=["192.0.2.1"]) + policy)


@pytest.mark.parametrize(
    ("spec", "filled"),
    [
        ({"allow": [ENTRY | {"follow": True}]}, {"other"}),
        ({"allow": [ENTRY | {"follow": True}], "set": [ALLOWED]}, {"other"}),
        ({"allow": [ENTRY | {"follow": True}, {"name": "b.test", "set": [ALLOWED]}]}, {"other"}),
        ({"allow": [ENTRY | {"follow": True}, "b.test"]}, {"other"}),
        ({"allow": [ENTRY], "set": [ALLOWED]}, {"other"}),
        ({"allow": [ENTRY]}, set()),
        ({"allow": [ENTRY, "b.test"]}, set()),
    ],
    ids=[
        "logins",
        "logins and a list",
        "logins and an entry",
        "logins and an entry without a set",
        "routing and a list",
        "admitting",
        "admitting, and an entry without a set",
    ],
)
def test_a_denied_network_stays_only_out_of_the_sets_that_admit(spec, filled):
    core = core_with(deny=["10.0.0.0/8"], **spec)
    assert {element.spec.name for element in core.observe("a.test", DENIED)} == filled


@pytest.mark.parametrize(("has_list", "filled"), [(True, {"other"}), (False, set())])
def test_the_set_of_a_policy_with_only_followed_names_admits_if_no_other_does(has_list, filled):
    followed = {"name": "a.test", "cidrs": ["10.8.0.0/24"], "follow": True}
    texts = document("Endpoint", "ci", addresses=["192.0.2.1"])
    texts += document(
        "EgressPolicy", "a", endpointSelector={}, allow=[followed], set=[OTHER], deny=["10.0.0.0/8"]
    )
    if has_list:
        texts += document("EgressPolicy", "b", endpointSelector={}, allow=["b.test"], set=[ALLOWED])
    assert {element.spec.name for element in Core(texts).observe("a.test", DENIED)} == filled


def test_a_denial_closes_only_its_own_addresses_of_an_answer():
    core = core_with(allow=["a.test"], deny=["20.0.1.0/24"], set=[ALLOWED])
    for answer in (FREE,), (FREE, from_text("20.0.1.1")):
        assert {element.key for element in core.observe("a.test", *answer)} == {FREE}


def test_an_answer_opens_as_many_addresses_with_a_twin_as_without():
    core = core_with(allow=["a.test:50000-50100"], set=[ALLOWED])
    core.plan = Plan(core.force, caches=core.caches, with_ports=[ALLOWED])
    answer = [bytes([20, 0, 0, number]) for number in range(1, 31)]
    in_twin = [element for element in core.observe("a.test", *answer) if element.spec.name == "allowed_ports"]
    assert {address_of(element.key) for element in in_twin} == set(answer[:20])
