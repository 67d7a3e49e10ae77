"""JSON means what Python's own decoder makes of it, and keeps its places."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.errors import DocumentError
from dnsproxy.util.yaml.yamldoc import parse

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(10**17), 10**17) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=20,
)


@given(st.lists(VALUES), st.booleans(), st.sampled_from([None, 0, "\t"]))
def test_a_value_comes_back_as_it_was_written(value, escaped, indent):
    (document,) = parse(json.dumps(value, ensure_ascii=escaped, indent=indent), "a.json")
    assert document.value == value


def test_values_have_their_places():
    (document,) = parse('\n{"a": "\\ud83d\\ude00",\n\n\t"b": [1,  2]}', "a.json")
    assert document.value == {"a": "\N{GRINNING FACE}", "b": [1, 2]}
    assert (document.where(("a",)), document.where(("b", 1))) == ((2, 7), (4, 12))


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"a": 1, "a": 2}', "1:10: duplicate key 'a'"),
        ('{"a": "b"\n "c": 2}', "2:2: invalid JSON: expected ',' or '}'"),
        ('{"a": [', "1:8: invalid JSON: expected a value"),
        ('{"a": "\udce9"}', "1:8: invalid UTF-8"),
    ],
    ids=ascii,
)
def test_an_error_has_its_place(text, error):
    with pytest.raises(DocumentError, match=error):
        parse(text, "a.json")
