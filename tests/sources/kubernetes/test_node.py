"""Which pod is behind which link."""

import pytest

from dnsproxy.linux.veths import Veth
from dnsproxy.sources.kubernetes.node import Attachment, LocalPods, Survey
from dnsproxy.sources.kubernetes.objects import Pod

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
            "further network",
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
