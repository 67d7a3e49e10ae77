from __future__ import annotations

from helpers.dyndns.dyndns_world import OTHER, V4, packed

from dnsproxy.dyndns import notices, plan
from dnsproxy.dyndns.outcomes import Code, Reply, Unavailable, Why
from dnsproxy.dyndns.plan import RecordState, Target

TARGET = Target("https://x.example/", "www.example.de", "me", (V4,))


def told(code, state=RecordState(), **more):  # noqa: B008 - immutable
    reply = Reply(code, code.value, **more)
    after = plan.settle(plan.begin(state, 0.0), TARGET, reply, 0.0)
    return [each.reason for each in notices.of_reply(after, TARGET, reply) if each.key or not each.topic]


def test_an_address_that_nobody_sent_is_told_of():
    assert told(Code.GOOD, stored=(packed(OTHER),)) == ["DynDnsUpdateCompleted", "DnsMismatch"]


def test_the_third_nochg_of_a_day_is_told_of():
    assert told(Code.NOCHG, RecordState(nochg=(0.0, 0.0))) == ["DynDnsUpdateCompleted", "DynDnsUpdateDelayed"]


def test_a_search_without_an_address_has_the_reason_as_its_key():
    lost = Unavailable(Why.DISAGREE, "two of two differ")
    notice = notices.of_search(lost)
    assert (notice.key, notice.reason, notice.message) == (Why.DISAGREE.value,) * 2 + ("two of two differ",)
    assert notices.of_search(None).key == ""


def test_a_change_names_both_addresses():
    other = Target("https://x.example/", "www.example.de", "me", (OTHER,))
    assert notices.of_target(TARGET, other).message == f"{V4} -> {OTHER}"
    assert notices.of_target(None, other).key == notices.of_target(other, other).key == ""
