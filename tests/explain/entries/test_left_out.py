"""The comments that keep `learn` from adding an entry which the user has left out."""

import pytest
from helpers.router.home import document, native

from dnsproxy.explain.entries import left_out, saving
from dnsproxy.explain.entries.proposal import Proposal
from dnsproxy.sources.documents.loading import load

CI = document("Endpoint", "ci", addresses=["10.1.0.5"])


def test_a_subject_has_one_comment_until_it_is_taken_back():
    text = left_out.marked("# mine\n", ["a.test", "b.test"])
    assert left_out.marked(left_out.unmarked(text, ["b.test"]), ["a.test"]) == "# mine\n# left out: a.test\n"


@pytest.mark.parametrize(
    ("before", "after", "is_told"),
    [([], ["*.test"], True), ([], ["b.test"], False), (["*.test"], ["*.test", "b.test"], False)],
)
def test_a_change_that_allows_a_left_out_name_says_so(before, after, is_told):
    texts = {"ci.yaml": left_out.marked(CI + native("ci", *before), ["a.test", "192.0.2.1"])}
    table, old = load(list(texts.items()))
    _, new = load([("ci.yaml", CI + native("ci", *after))])
    told = list(left_out.brought_back(texts, old, new, table.named("ci")))
    assert told == ["this allows a.test, which was left out in ci.yaml"] * is_told


def test_a_saved_entry_takes_the_comment_of_its_name_away(tmp_path):
    texts = {"ci.yaml": left_out.marked(CI + native("ci", "c.test"), ["a.test", "b.test"])}
    table, policy = load(list(texts.items()))
    change = saving.change_for([(Proposal(subject="a.test"), "")], texts, policy, table.named("ci"), tmp_path)
    assert left_out.places({"ci.yaml": change.after}, policy, table.named("ci")) == {"b.test": "ci.yaml"}
