"""Which pod is behind which link."""

import pytest

from dnsproxy.kubernetes.agent.node import Attachment, LocalPods, Survey, ungoverned
from dnsproxy.kubernetes.agent.objects import Pod
from dnsproxy.linux import interfaces
from dnsproxy.linux.veths import Veth

ADDRESS = bytes([10, 244, 1, 5])
OLD = Pod("default", "old", "1-1", "1-1", {}, (ADDRESS,), created="1")
NEW = Pod("default", "new", "2-2", "2-2", {}, created="2")
FIRST, SECOND = (Veth(number, f"cali{number}a", frozenset([ADDRESS])) for number in (7, 8))
NOTED = Attachment(NEW.uid, "sandbox", (ADDRESS,), frozenset([SECOND.name]))


def links(local, pods, *survey):
    return {pod.name: found[ADDRESS] for pod, found, _ in local.place(pods, Survey(*survey)) if found}


def test_the_runtime_knows_an_address_before_the_api_and_better():
    local = LocalPods()
    assert links(local, [OLD], [SECOND], [NOTED]) == {}
    assert links(local, [OLD, NEW], [SECOND], [NOTED]) == {"new": SECOND}
    assert local.interfaces == {"cali*"}


def test_a_note_whose_link_is_gone_claims_nothing():
    assert links(LocalPods(), [OLD, NEW], [FIRST], [NOTED]) == {"old": FIRST}


def test_without_the_runtime_only_a_restart_gives_a_pod_another_link():
    local = LocalPods()
    assert links(local, [OLD], [FIRST]) == {"old": FIRST}
    assert links(local, [OLD], [SECOND]) == {}
    assert links(local, [OLD._replace(restarts=1)], [SECOND]) == {"old": SECOND}


def test_a_pod_lasts_until_it_has_finished_or_its_link_is_gone():
    local = LocalPods()
    assert links(local, [OLD._replace(finished=True)], [FIRST]) == {}
    assert links(local, [OLD], [FIRST]) == links(local, [], [FIRST]) == {"old": FIRST}
    assert (links(local, [], [SECOND]), local.bound) == ({}, {})


@pytest.mark.parametrize(
    ("pod", "survey", "reason"),
    [
        (OLD, Survey(), "macvlan"),
        (OLD, Survey([FIRST], ebpf="Cilium"), "Cilium"),
        (OLD, Survey([FIRST._replace(master="ovs-system", master_kind="openvswitch")]), "openvswitch"),
        (
            NEW,
            Survey([SECOND], [NOTED, Attachment(NEW.uid, "sandbox", (bytes(4),), frozenset())]),
            "additional network",
        ),
    ],
)
def test_ways_around_the_firewall_are_named(pod, survey, reason):
    assert reason in LocalPods().place([pod], survey)[0].bypass


def test_the_annotation_of_a_mirror_pod_gives_no_pod_the_sandbox_of_another():
    impostor = Pod("other", "impostor", "3-3", NEW.uid, {}, created="3")
    assert links(LocalPods(), [NEW, impostor], [SECOND], [NOTED]) == {"new": SECOND}


def test_a_static_pod_is_found_by_the_uid_that_the_kubelet_gave_it():
    static = NEW._replace(sandbox_uid="0123abcd")
    assert links(LocalPods(), [static], [SECOND], [NOTED._replace(uid="0123abcd")]) == {"new": SECOND}


def test_of_two_pods_with_one_address_in_the_api_the_newer_has_it():
    assert links(LocalPods(), [OLD, NEW._replace(addresses=(ADDRESS,))], [SECOND]) == {"new": SECOND}


SPARE = bytes([169, 254, 172, 2])
MAIN = FIRST._replace(namespace=1)
FURTHER = Veth(9, "veth9f", frozenset([SPARE]), namespace=1)


def test_every_veth_into_a_pods_namespace_is_its_link():
    local = LocalPods()
    (placed,) = local.place([OLD], Survey([MAIN, FURTHER, Veth(10, "veth10", frozenset(), namespace=2)]))
    assert (placed.links, placed.bypass) == ({ADDRESS: MAIN, SPARE: FURTHER}, "")
    assert local.managed(Survey(), []) == ["cali*", "veth*"]


def test_a_further_link_cannot_take_the_address_of_another_pod_or_the_node():
    victim = NEW._replace(addresses=(SPARE,), created="0")
    noted = Attachment(victim.uid, "sandbox", (SPARE,), frozenset(["cali5"]))
    survey = Survey([MAIN, FURTHER, Veth(5, "cali5", frozenset([SPARE]), namespace=2)], [noted])
    thief, owner = LocalPods().place([OLD, victim], survey)
    assert (list(thief.links), owner.links[SPARE].name) == ([ADDRESS], "cali5")
    assert "no address of its own behind veth9f" in thief.bypass
    (thief,) = LocalPods().place([OLD], Survey([MAIN, FURTHER], addresses=frozenset([SPARE])))
    assert list(thief.links) == [ADDRESS]


def test_a_further_bridge_is_left_alone_until_a_pod_with_a_policy_is_on_it():
    local, survey = LocalPods(), Survey([MAIN, FURTHER._replace(master="br1", master_kind="bridge")])
    placed = local.place([OLD], survey)
    assert (local.managed(survey, []), local.managed(survey, placed)) == (["cali*"], ["br1", "cali*"])


@pytest.mark.parametrize(("before_boot", "found"), [(False, {"new": SECOND}), (True, {})])
def test_a_note_without_a_veth_finds_it_by_address_unless_it_is_from_before_the_boot(before_boot, found):
    noted = NOTED._replace(interfaces=frozenset(), before_boot=before_boot)
    assert links(LocalPods(), [NEW], [SECOND], [noted]) == found


def test_no_pattern_matches_an_uplink():
    local, survey = LocalPods(), Survey([FIRST._replace(name="en12ab")], uplinks=frozenset(["ens5", "en1"]))
    local.place([OLD], survey)
    patterns = local.managed(survey, [])
    names = "ens5", "en1", "en12ab", "enff00"
    assert [interfaces.matches(name, patterns) for name in names] == [False, False, True, True]


@pytest.mark.parametrize(
    ("configured", "reason"), [([], "it shares br0 with other machines"), (["br0"], ""), (["cni0"], "br0")]
)
def test_a_bridge_with_the_uplink_is_governed_only_if_the_operator_says_so(configured, reason):
    local = LocalPods(configured)
    survey = Survey([FIRST._replace(master="br0", master_kind="bridge")], uplinks=frozenset(["br0"]))
    placed = local.place([OLD], survey)
    told = ungoverned(placed[0], local.managed(survey, placed), survey)
    assert reason in told
    assert bool(told) == bool(reason)


def test_of_two_further_links_with_one_address_that_of_the_older_pod_has_it():
    address = bytes([10, 244, 1, 6])
    main = Veth(5, "cali5", frozenset([address]), namespace=2)
    survey = Survey([MAIN, FURTHER, main, Veth(6, "veth6", frozenset([SPARE]), namespace=2)])
    placed = LocalPods().place([OLD, NEW._replace(addresses=(address,))], survey)
    assert [entry.pod.name for entry in placed if SPARE in entry.links] == ["old"]


def test_a_pod_that_was_deleted_before_it_had_a_link_gets_none_later():
    local = LocalPods()
    assert links(local, [OLD], []) == {}
    assert links(local, [], [FIRST]) == {}
