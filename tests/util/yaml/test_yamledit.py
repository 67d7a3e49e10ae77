"""Adding to settings in every layout that users write."""

import pytest

from dnsproxy.util.yaml import yamledit

SOURCE = "firewall:\n  # Why.\n  inside: [lan]\n"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", SOURCE),
        ("# mine", "# mine\n" + SOURCE),
        ("log: {}  # é😀\n# last\n", "log: {}  # é😀\n" + SOURCE + "# last\n"),
        ("---\nlog: |\n  a\n...\n", "---\nlog: |\n  a\n" + SOURCE + "...\n"),
        ("firewall: &f\n  host: true\n", "firewall: &f\n  host: true\n  # Why.\n  inside: [lan]\n"),
        (
            "firewall:\n    host: true # on\n\n# Logs.\nlog: {}",
            "firewall:\n    host: true # on\n    # Why.\n    inside: [lan]\n\n# Logs.\nlog: {}",
        ),
        ("firewall:  # later\n", 'firewall: {"inside": ["lan"]}  # later\n'),
        ("firewall: null\n", 'firewall: {"inside": ["lan"]}\n'),
        ("firewall: {}\n", 'firewall: {inside: ["lan"]}\n'),
        ("firewall: {host: true,}\n", 'firewall: {host: true, inside: ["lan"],}\n'),
        ('{"firewall": {"host": true}}', '{"firewall": {"host": true, "inside": ["lan"]}}'),
        ("firewall:\n  inside: []  # none\n", 'firewall:\n  inside: ["lan"]  # none\n'),
    ],
)
def test_a_missing_value_is_added_and_all_else_stays(before, after):
    assert yamledit.put(before, ("firewall", "inside"), ["lan"], SOURCE) == after


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("inside: [ a ] # x\n", 'inside: [ a, "b" ] # x\n'),
        ("inside: [\n  a,  # x\n]\n", 'inside: [\n  a, "b",  # x\n]\n'),
        ("inside:\n- a # x\nlog: {}\n", 'inside:\n- a # x\n- "b"\nlog: {}\n'),
        ("inside: &names\n  - a\n", 'inside: &names\n  - a\n  - "b"\n'),
        ("inside:\n    - a", 'inside:\n    - a\n    - "b"\n'),
    ],
)
def test_a_list_grows_in_its_own_style(before, after):
    assert yamledit.put(before, ("inside",), ["a", "b"], "") == after


def test_a_new_section_has_only_the_wanted_key_and_its_comments():
    source = "# Section.\nfirewall:\n  host: true\n  # Why.\n  inside: [lan]\n"
    expected = '# Section.\nfirewall:\n  # Why.\n  inside: ["other"]\n'
    assert yamledit.put("", ("firewall", "inside"), ["other"], source) == expected


def test_a_list_that_another_key_shares_is_not_changed():
    with pytest.raises(yamledit.EditError, match=r'set it to \["a", "b"\] yourself'):
        yamledit.put("others: &names [a]\ninside: *names\n", ("inside",), ["a", "b"], "")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            "s:\n  a:\n    - x  # ü\n  # next\n  b: 1",
            "s:\n  a:\n    - x  # ü\n    - new  # why\n  # next\n  b: 1",
        ),
        ("s:\n  a:\n  - k: 1\n    l: 2", "s:\n  a:\n  - k: 1\n    l: 2\n  - new  # why\n"),
        ("s:\n  a: []  # none\n  b: 1\n", "s:\n  a:  # none\n  - new  # why\n  b: 1\n"),
        ("s:\n  a:\n", "s:\n  a:\n  - new  # why\n"),
        ("s:\n  a: [x,  # one\n   y]\n", "s:\n  a: [x,  # one\n   y, new]\n"),
        ("s:\n  b: 1\n", "s:\n  b: 1\n  a:\n  - new  # why\n"),
        ("s: {a: []}", "s: {a: [new]}"),
        ("s: {b: 1}", 's: {b: 1, "a": [new]}'),
    ],
)
def test_append_changes_only_its_list(before, after):
    first = "---\n# empty\n---\ns: {a: [other]}\n---\n"
    assert yamledit.append(first + before, 1, ("s", "a"), [("new", "why")]) == first + after


@pytest.mark.parametrize("text", ["a: &list [x]\nb: *list\n", "b: &list [x]\na: *list\n"])
def test_append_refuses_a_list_that_an_alias_shares(text):
    with pytest.raises(yamledit.EditError):
        yamledit.append(text, 0, ("a",), [("new", "why")])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("allow:\n- a  # one\n# stays\n- b  # two\n", "allow:\n# stays\n- b  # two\n"),
        ("allow:  # why\n  - name: a\n    ports: [1]\nmode: audit\n", "allow: []  # why\nmode: audit\n"),
        ("{allow: [a, {name: b}]}", "{allow: [{name: b}]}"),
        ("allow: [a]", "allow: []"),
    ],
)
def test_an_item_is_removed(before, after):
    assert yamledit.remove_item(before, 0, ("allow",), 0) == after


@pytest.mark.parametrize(
    ("before", "index", "after"),
    [
        ("[  # all\n  a,  # one\n  # stays\n  b,  # two\n]", 0, "[  # all\n  # stays\n  b,  # two\n]"),
        ("[\n  a,  # one, first\n  b  # two, last\n]", 1, "[\n  a  # one, first\n]"),
        ("[\n  a,  # one\n  {name: b,\n   ports: [1]},  # two\n]", 1, "[\n  a,  # one\n]"),
        ("[\n  a, b,  # both\n  c]", 0, "[\n  b,  # both\n  c]"),
        ("[\n  a, b,  # both\n  c]", 1, "[\n  a,  # both\n  c]"),
        ("[a,  # one\n  b]", 1, "[a  # one\n  ]"),
        ("[\n  a  # one, first\n  , b  # two\n]", 0, "[\n   b  # two\n]"),
        ("[\r\n  a,  # one\r\n  b  # two\r\n]", 0, "[\r\n  b  # two\r\n]"),
        ('["*.a", "b, #c"]', 1, '["*.a"]'),
        ("[a, b, c]", 1, "[a, c]"),
        ("[a, *shared]", 1, "[a]"),
        ("[a, *shared]", 0, "[*shared]"),
    ],
)
def test_the_other_items_in_brackets_keep_their_lines_and_comments(before, index, after):
    head = "other: &shared name\nallow: "
    assert yamledit.remove_item(head + before, 0, ("allow",), index) == head + after


def test_an_item_of_a_shared_list_is_not_removed():
    with pytest.raises(yamledit.EditError):
        yamledit.remove_item("allow: &both\n- a\n- b\nresolve: *both\n", 0, ("allow",), 0)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("spec:\n  allow: []\n", "spec:\n  mode: audit\n  allow: []\n"),
        ("spec: {allow: []}", "spec: {mode: audit, allow: []}"),
        ("a: b\n---\nspec:\n  mode: 'enforce'  # why\n", "a: b\n---\nspec:\n  mode: audit  # why\n"),
    ],
)
def test_a_word_is_set(before, after):
    assert yamledit.set_word(before, -1, ("spec", "mode"), "audit") == after
