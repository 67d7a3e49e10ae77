"""Rows and steps: the form of all answers."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from helpers.commands.admin_world import World, plain

from dnsproxy.admin.state import BUDGET, SHORT, Row, in_steps, names_as_text


@dataclass
class Outer(Row):
    global_: int
    inner_rows: list[Row]


def test_a_row_is_an_object_with_the_hyphens_of_cilium():
    assert plain(Outer(1, [Outer(2, [])])) == {"global": 1, "inner-rows": [{"global": 2, "inner-rows": []}]}


def test_a_step_ends_when_its_budget_is_spent():
    units = [(BUDGET // 2, ["a"]), (BUDGET // 2, ["b"]), (1, []), (1, ["c"])]
    assert list(in_steps(units)) == [["a", "b"], ["c"]]


def test_a_long_list_of_names_is_cut():
    assert names_as_text([b"\1a\0"] * (SHORT + 1)) == ["a."] * SHORT


@pytest.mark.parametrize("never", [None, float("inf"), float("-inf")])
def test_a_time_that_never_comes_is_null(never):
    state = World().state
    assert state.time(never) is None
    assert state.time(0.25) == "2001-09-09T01:46:40.250000Z"
