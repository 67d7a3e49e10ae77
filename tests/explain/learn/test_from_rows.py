"""What `learn` takes from a record, and when it must not call its result complete."""

import pytest
from helpers.router.home import document

from dnsproxy import config
from dnsproxy.explain.learn.bare_addresses import HostWatch
from dnsproxy.explain.learn.from_rows import RecordedTraffic, Situation, learn_from_rows
from dnsproxy.explain.learn.rows import RecordRow
from dnsproxy.explain.status.findings import BYPASSED
from dnsproxy.sources import inputs

CI = document("Endpoint", "ci", addresses=["10.1.0.5"])
OUR_FIREWALL = "firewall: {inside: [lan]}"
IN_AUDIT = {"in-audit": True}
GAP = HostWatch.of([{"code": BYPASSED, "message": "lookups bypass the proxy", "fix": "redirect"}], is_on=True)


def lookup(name, verdict="audited"):
    return {"type": "name", "name": f"{name}.", "count": 1, "verdict": verdict}


def connection(address, port, *names, verdict="audited"):
    target = {"address": address, "port": port, "protocol": "tcp", "names": [f"{name}." for name in names]}
    return {"type": "connection", "count": 1, "verdict": verdict, **target}


def policy(who="ci", **spec):
    labels = {"reserved:host": ""} if who == "host" else {"app": who}
    return document("EgressPolicy", who, endpointSelector={"matchLabels": labels}, **spec)


AUDIT = policy(mode="audit", allow=[])


@pytest.fixture
def learn(tmp_path):
    def run(
        rows,
        documents=AUDIT,
        more_settings="",
        who="ci",
        variants=None,
        caveat=None,
        review_path=None,
        **options,
    ):
        settings = config.read(more_settings or "{}", str(tmp_path / "dnsproxy.yaml"))
        settings.policy.directory.mkdir(exist_ok=True)
        (settings.policy.directory / "all.yaml").write_text(CI + documents)
        table, _ = inputs.load(inputs.policies(settings), settings)
        record = RecordedTraffic(
            rows=list(map(RecordRow.from_json, rows)), variants=variants or {}, caveat=caveat
        )
        options = {"is_audited": True, "is_timed": False} | options
        situation = Situation(settings=settings, endpoint=table.named(who), **options)
        return learn_from_rows(record, situation, review_path=review_path)

    return run


def subjects(learned):
    return [proposal.subject for proposal in learned.proposals]


def said(learned):
    return "\n".join(learned.warnings)


def test_what_was_refused_is_reported_and_not_learned(learn):
    learned = learn([lookup("a.test"), lookup("b.test", "denied")])
    assert (subjects(learned), learned.complete) == (["a.test"], False)
    assert "b.test: already refused" in said(learned)


def test_a_timed_audit_adds_only_its_own_rows_to_the_present_policy(learn):
    rows = [lookup("earlier.test"), lookup("a.test", "denied") | IN_AUDIT]
    assert all(RecordRow.from_json(row).is_from_audit for row in rows)
    learned = learn(rows, policy(allow=["old.test"]), is_timed=True, is_audited=False)
    assert (subjects(learned), learned.change.path.name) == (["a.test"], "all.yaml")
    assert "earlier.test: seen only outside of the timed audit" in said(learned)


def test_a_name_that_was_left_out_is_not_learned_again(learn):
    learned = learn([lookup("a.test"), lookup("b.test")], AUDIT + "# left out: b.test\n")
    assert subjects(learned) == ["a.test"]
    assert "b.test: left out in" in said(learned)


@pytest.mark.parametrize(
    ("reply", "expected"), [("nxdomain", ["a.test"]), ("refused", ["a.test", "a.test.corp.test"])]
)
def test_a_variant_of_a_search_list_is_learned_only_if_its_refusal_would_end_the_search(
    learn, reply, expected
):
    rows, variants = [lookup("a.test"), lookup("a.test.corp.test")], {"a.test.corp.test.": "a.test."}
    learned = learn(rows, more_settings=f"policy: {{deny: {reply}}}", variants=variants)
    assert (sorted(subjects(learned)), learned.complete) == (expected, True)


@pytest.mark.parametrize(
    ("rows", "documents", "options", "warning"),
    [
        ([], AUDIT, {"caveat": "the record has a gap"}, "the record has a gap"),
        ([], policy(mode="audit", allow=[], resolve=["*"]), {}, "look up every name"),
        ([], policy(mode="audit", allow=[{"name": "b.test", "set": "4#inet#t#s"}]), {}, "none of your sets"),
        ([], policy("host", mode="audit", allow=[]), {"who": "host", "host_watch": GAP}, "bypass the proxy"),
        ([], AUDIT, {"more_settings": OUR_FIREWALL}, "no port is allowed, for a.test."),
        ([connection("192.0.2.1", 22, verdict="denied")], AUDIT, {}, "have refused these destinations"),
    ],
)
def test_a_result_that_may_miss_something_is_not_complete(learn, rows, documents, options, warning):
    learned = learn([lookup("a.test"), *rows], documents, **options)
    assert not learned.complete
    assert warning in said(learned)


def test_the_gaps_of_the_host_do_not_concern_a_client(learn):
    learned = learn([lookup("a.test")], host_watch=GAP)
    assert learned.complete
    assert "saw only names" in said(learned)


def test_under_the_users_rules_a_bare_address_gets_a_rule_and_a_dns_server_gets_none(learn):
    rows = [
        connection("93.184.216.34", 443, "a.test"),
        connection("192.0.2.1", 22),
        connection("2001:db8::1", 25, verdict="denied"),
        connection("192.0.2.53", 53),
    ]
    learned = learn(rows, policy("host", mode="audit", allow=[]), who="host")
    assert subjects(learned) == ["a.test"]
    passed, _, refused = said(learned).partition("have refused these destinations")
    assert [line.strip() for line in passed.splitlines() if "daddr" in line] == [
        "ip daddr 192.0.2.1 tcp dport 22 accept"
    ]
    assert [line.strip() for line in refused.splitlines() if "daddr" in line] == [
        "ip6 daddr 2001:db8::1 tcp dport 25 accept"
    ]
    assert "went directly to 192.0.2.53," in passed
    assert "saw only names" not in passed


@pytest.mark.parametrize(("who", "is_told"), [("ci", True), ("host", False)])
def test_a_rule_for_a_bare_address_of_a_client_needs_its_sender(learn, who, is_told):
    learned = learn(
        [connection("192.0.2.1", 22, verdict="denied")], policy(who, mode="audit", allow=[]), who=who
    )
    assert "ip daddr 192.0.2.1 tcp dport 22 accept" in said(learned)
    assert ("admit every sender" in said(learned)) == is_told


def test_behind_our_firewall_a_bare_address_gets_an_entry(learn):
    learned = learn([connection("93.184.216.34", 22)], more_settings=OUR_FIREWALL)
    assert (subjects(learned), learned.complete) == (["93.184.216.34"], True)


def test_an_address_that_a_policy_denies_gets_no_rule(learn):
    row = connection("192.0.2.1", 22, verdict="denied") | {"denied-by": "all.yaml:9"}
    assert "daddr" not in said(learn([lookup("a.test"), row]))


def test_a_timed_audit_without_a_record_changes_no_file(learn):
    learned = learn([], policy(allow=[]), is_timed=True, is_audited=False)
    assert (learned.change, learned.is_empty) == (None, False)


@pytest.mark.parametrize(("address", "is_told"), [("10.9.0.1", True), ("93.184.216.34", False)])
def test_an_entry_that_opens_more_than_the_timed_audit_did_gets_a_warning(learn, address, is_told):
    rows = [connection(address, 443, "a.test", verdict="denied") | IN_AUDIT]
    learned = learn(rows, policy(allow=["old.test"]), OUR_FIREWALL, is_timed=True, is_audited=False)
    assert (f"the new entries open them: {address}" in said(learned)) == is_told


@pytest.mark.parametrize(("allow", "is_empty"), [([], True), (["a.test"], False), (["192.0.2.1"], False)])
def test_an_empty_record_warns_if_the_policy_would_refuse_everything(learn, allow, is_empty):
    learned = learn([], policy(mode="audit", allow=allow))
    assert learned.change is not None, "only a policy ends the audit"
    assert (learned.is_empty, "refuses everything" in said(learned)) == (is_empty, is_empty)


def test_a_review_enforces_exactly_the_ticked_entries(learn, tmp_path):
    review = learn([lookup("a.test"), lookup("b.test")], review_path=tmp_path / "reviewed.yaml").review
    text = review.change({1}).after
    assert "# left out: a.test" in text
    assert (text.count("a.test"), text.count("b.test"), "left out: b.test" in text) == (1, 1, False)
