"""A new version of a list that is damaged, or much shorter."""

import pytest
from helpers.policies.list_files import filler, policy, verdict

from dnsproxy import config
from dnsproxy.errors import DocumentError
from dnsproxy.sources.files import load_documents


def load(folder, text, former=None, *, holds=True, **entry):
    (folder / "policy.yaml").write_text(policy("deny", **entry))
    (folder / "list").write_text(text, encoding="latin-1")
    settings = config.read(f"{{policy: {{directory: {folder}}}}}", "settings")
    return load_documents(settings, former, holds_cut_lists=holds)


@pytest.mark.parametrize(
    ("before", "after", "is_held"),
    [(100, 49, True), (100, 50, False), (99, 1, False)],
)
def test_a_long_list_may_not_lose_over_half_of_its_names(tmp_path, before, after, is_held):
    former = load(tmp_path, filler(before))
    loaded = load(tmp_path, filler(after), former)
    assert verdict(loaded, "n98.example").by_deny == bool(loaded.cut_lists) == is_held


def test_a_cut_list_waits_for_a_request_or_a_better_version_while_other_edits_apply(tmp_path):
    held = load(tmp_path, "Forbidden", load(tmp_path, filler(200)))
    held = load(tmp_path, "Forbidden", held, subdomains=True)
    assert verdict(held, "www.n1.example").by_deny
    assert not load(tmp_path, filler(150), held).cut_lists

    asked = load(tmp_path, "Forbidden", held, holds=False)
    assert verdict(asked, "n1.example").allowed
    assert "lost 199 of its 200 names" in str(asked.cut_lists[0])


@pytest.mark.parametrize("text", ["", "\n"])
def test_an_emptied_list_is_held_while_other_edits_apply(tmp_path, text):
    held = load(tmp_path, text, load(tmp_path, filler(100)), subdomains=True)
    assert verdict(held, "www.n1.example").by_deny
    assert "lost 100 of its 100 names" in str(held.cut_lists[0])


@pytest.mark.parametrize(("before", "options"), [(100, {"holds": False}), (99, {})])
def test_an_emptied_list_that_is_not_held_is_an_error(tmp_path, before, options):
    former = load(tmp_path, filler(before), **options)
    with pytest.raises(DocumentError, match="is empty"):
        load(tmp_path, "", former, **options)


def test_an_octet_that_is_not_utf_8_spoils_only_its_line(tmp_path):
    loaded = load(tmp_path, f"# für alle\nmüll.example\n{filler(100)}")
    assert verdict(loaded, "n1.example").by_deny
    assert "1 line is skipped" in str(loaded.notes[0])


def test_a_cut_list_of_addresses_is_held_too(tmp_path):
    lines = [f"20.0.{number}.1\n" for number in range(200)]
    held = load(tmp_path, "".join(lines[:20]), load(tmp_path, "".join(lines)))
    assert "lost 180 of its 200" in str(held.cut_lists[0])
