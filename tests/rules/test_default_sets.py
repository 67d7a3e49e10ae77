"""Which sets a command may take for a new name, and that neither a grant nor a saved entry fills another."""

from __future__ import annotations

from dataclasses import replace

import pytest
import yaml

from dnsproxy.errors import DocumentError
from dnsproxy.explain.entries import homes, saving
from dnsproxy.explain.entries.proposal import Proposal
from dnsproxy.rules import containers
from dnsproxy.rules.default_sets import DefaultSets, default_sets, with_default_sets
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.grants import TimedGrant
from dnsproxy.wire import names

WEB, SSH = "4#inet#mine#web", "4#inet#mine#ssh"
OTHER = {"endpointSelector": {"matchLabels": {"app": "other"}}}
WIDE = {"set": WEB, "allow": ["a.test"]}
ENTRY = [(Proposal(subject="new.test"), "")]

# The specs of the policies, the sets that a new name gets, and a part of the reason for none.
CASES = {
    "enforced": ([WIDE], {WEB}, ""),
    "audited and empty": ([{"set": WEB, "mode": "audit", "allow": []}], {WEB}, ""),
    "only the common set": ([WIDE, {"set": [WEB, SSH], "allow": ["b.test"]}], {WEB}, ""),
    "beside an entry's set": ([{"set": WEB, "allow": [{"name": "b.test", "set": SSH}]}], {WEB}, ""),
    "beside deny and resolve": ([WIDE, {"deny": ["b.test"]}, {"resolve": ["c.test"]}], {WEB}, ""),
    "beside mode sets": ([WIDE, {"mode": "sets", "set": SSH, "allow": ["b.test"]}], {WEB}, ""),
    "beside follow": ([WIDE, {"allow": [{"name": "b.test", "set": SSH, "follow": True}]}], {WEB}, ""),
    "beside a name without ports": ([WIDE, {"allow": [{"name": "b.test", "ports": []}]}], {WEB}, ""),
    "no sets": ([{"allow": ["a.test"]}], set(), ""),
    "only mode sets": ([{"allow": []}, WIDE | {"mode": "sets"}], set(), ""),
    "single entries": ([{"allow": [{"name": "a.test", "set": WEB}]}], set(), "a set for all its names"),
    "different sets": ([WIDE, WIDE | {"set": SSH}], set(), "the same sets"),
    "a policy without sets": ([{"allow": ["b.test"]}, WIDE], set(), "the same sets"),
    "a port without sets": ([WIDE, {"allow": ["b.test:443"]}], set(), "the same sets"),
    "a shared policy": ([WIDE | {"endpointSelector": {}}], set(), "default/other"),
    "another endpoint's policy": ([WIDE, WIDE | OTHER], set(), "default/other"),
    "another endpoint's entry": ([WIDE, OTHER | {"allow": [{"name": "b.test", "set": WEB}]}], set(), "other"),
    "a followed name": ([{"set": SSH, "allow": [{"name": "b.test", "follow": True}]}], set(), "b.test"),
    "filled by mode sets": ([WIDE, WIDE | {"mode": "sets"}], set(), "`mode: sets`"),
}


def document(kind, name, spec, **metadata):
    return {"apiVersion": "dnsproxy/v1", "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


def files(specs):
    documents = [
        document("Endpoint", name, {"addresses": [address]}, labels={"app": name})
        for name, address in (("ci", "10.1.0.5"), ("other", "10.2.0.5"))
    ]
    for number, spec in enumerate(specs):
        selector = {"endpointSelector": {"matchLabels": {"app": "ci"}}}
        documents.append(document("EgressPolicy", f"p{number}", selector | spec))
    return {"policy.yaml": yaml.safe_dump_all(documents)}


def filled(table, policy):
    verdict = policy.view(table.named("ci")).verdict(names.from_text("new.test"))
    assert verdict.allowed
    return {name for grant in verdict.grants.grants for name in grant.sets}


@pytest.mark.parametrize(("specs", "sets", "reason"), CASES.values(), ids=CASES)
def test_a_set_is_never_guessed(specs, sets, reason, tmp_path):
    texts = files(specs)
    table, policy = load(list(texts.items()))
    found = default_sets(policy, table.named("ci"))
    assert set(found.names) == sets
    assert reason in found.obstacle
    assert bool(reason) == bool(found.obstacle)

    change = saving.change_for(ENTRY, texts, policy, table.named("ci"), tmp_path)
    texts[str(change.path)] = change.after
    assert filled(*load(list(texts.items()))) == sets

    for key in "default/ci", None:
        grant = TimedGrant(1, key, "new.test", None, "", 900, 0, 0).for_policy()
        policy.grant(with_default_sets({key: (grant,)}, policy, table.endpoints))
        assert filled(table, policy) == sets


def test_a_container_with_its_own_policy_gets_none_of_the_users_sets():
    table, policy = load(list(files([WIDE]).items()))
    endpoint = table.named("ci")
    container = replace(endpoint, labels={**endpoint.labels, containers.POLICY: "ci"})
    assert WEB in policy.selection(container).sets
    assert default_sets(policy, container) == DefaultSets()


def test_the_remark_names_the_sets_or_the_obstacle():
    assert f"go into {WEB}" in DefaultSets((WEB,)).remark()
    assert "none of your sets, because they differ" in DefaultSets(obstacle="they differ").remark()
    assert not DefaultSets().remark()


@pytest.mark.parametrize(("key", "sets"), [(None, set()), ("default/ci", {WEB})])
def test_a_grant_with_a_name_check_fills_the_set_only_of_an_endpoint_that_it_names(key, sets):
    table, policy = load(list(files([WIDE]).items()))
    grant = TimedGrant(1, key, "new.test", 443, "", 900, 0, 0, check="TLS").for_policy()
    policy.grant(with_default_sets({key: (grant,)}, policy, table.endpoints))
    assert filled(table, policy) == sets


@pytest.mark.parametrize(("before", "now", "error"), [([SSH], [], "fills"), ([], [WEB], "lacks the sets")])
def test_a_generated_policy_with_other_sets_gets_no_further_names(before, now, error, tmp_path):
    table, _ = load(list(files([]).items()))
    path = tmp_path / "learned.yaml"
    path.write_text(homes.as_learned_policy(table.named("ci"), ENTRY, path, sets=before))
    with pytest.raises(DocumentError, match=error):
        homes.as_learned_policy(table.named("ci"), ENTRY, path, sets=now)


def test_a_list_that_an_anchor_shares_gets_a_separate_file_with_the_reason(tmp_path):
    shared = ["a.test"]
    texts = files([{"allow": shared, "resolve": shared}])
    table, policy = load(list(texts.items()))
    change = saving.change_for(ENTRY, texts, policy, table.named("ci"), tmp_path)
    assert change.before is None
    assert "YAML anchor" in change.note
