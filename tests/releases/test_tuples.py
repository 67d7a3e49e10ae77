"""A released named tuple is still the same tuple to a program, although it may have gained fields."""

import copy
import inspect
import json
import pickle
from importlib import import_module

import pytest
from releases.python_api import named_tuples
from releases.scenario import HERE

# 0.2.0 has made these longer, and no tuple can have two lengths. The changelog names them.
LONGER_IN_THE_NEXT_RELEASE = {
    ("99eee6f", "RequestEvent"),
    ("99eee6f", "ResponseEvent"),
    ("99eee6f", "Refused"),
    ("99eee6f", "Loaded"),
    ("99eee6f", "Connections"),
    ("99eee6f", "Shared"),
}
RELEASED = {
    (getattr(import_module(module), name), fields): f"{module}.{name}"
    for recording in sorted(HERE.glob("*/python.txt"))
    for module, name, fields in named_tuples(recording.read_text())
    if (recording.parent.name, name) not in LONGER_IN_THE_NEXT_RELEASE
}
NEW_FIELDS = [
    pytest.param(kind, len(fields), field, id=f"{path}.{field}")
    for (kind, fields), path in RELEASED.items()
    for field in inspect.signature(kind).parameters
    if field not in fields
]


@pytest.mark.parametrize(("kind", "fields"), RELEASED, ids=RELEASED.values())
def test_a_released_named_tuple_has_the_released_positions(kind, fields):
    assert len(kind._fields) == len(fields), "a new field needs `new_fields_from` of dnsproxy/util/tuples.py"
    released = tuple(range(len(fields)))
    with_new_fields = kind(*range(len(inspect.signature(kind).parameters)))
    for value in kind(*released), kind._make(released), with_new_fields:
        assert (*value,) == released
        assert tuple(getattr(value, field) for field in fields) == released
        assert (len(value), value[-1], value[1:]) == (len(released), released[-1], released[1:])
        assert (value, hash(value)) == (released, hash(released))
        assert json.dumps(value) == json.dumps(released)
        assert value._fields == tuple(value._asdict()) == fields


@pytest.mark.parametrize(("kind", "length", "field"), NEW_FIELDS)
def test_a_new_field_is_kept_in_copies_and_tells_values_apart(kind, length, field):
    plain = kind(*range(length))
    low, high = plain._replace(**{field: "a"}), kind(*plain, **{field: "b"})
    assert getattr(plain, field) == inspect.signature(kind).parameters[field].default
    assert (low != high, low == high, low < high, low >= high) == (True, False, True, False)
    assert len({plain, low, high, high._replace(**{field: "a"})}) == 3
    assert f"{field}='a'" in repr(low)
    assert getattr(low._replace(**{kind._fields[0]: "other"}), field) == "a"

    full = kind(*range(len(inspect.signature(kind).parameters)))._replace(**{field: "a"})
    for same in copy.copy(full), copy.deepcopy(full), pickle.loads(pickle.dumps(full)):
        assert (same, getattr(same, field)) == (full, "a")
