"""Bugs are planted behind switches, so that one process can search for many."""

import ast

import pytest
from tools.mutation.planting import Bug, planted_tree

SOURCE = """
def clamp(values, limit):
    values.sort()
    return [it for it in values if it < limit]
"""
BUGS = {
    "unsorted": Bug(correct="values.sort()", wrong="pass"),
    "inclusive": Bug(correct="it < limit", wrong="it <= limit", when="it == limit"),
}


@pytest.mark.parametrize(("active", "expected"), [("", [1, 2]), ("unsorted", [2, 1]), ("inclusive", [1, 2, 3])])
def test_only_the_chosen_bug_takes_effect_and_only_where_its_condition_holds(active, expected):
    asked = []
    scope = {"__is_planted__": lambda name: asked.append(name) or name == active}
    exec(ast.unparse(planted_tree(SOURCE, BUGS)), scope)
    assert scope["clamp"]([3, 2, 1, 4], 3) == expected
    assert asked == ["unsorted", "inclusive"]


@pytest.mark.parametrize("bug", [Bug(correct="gone", wrong=""), Bug(correct="    values.sort()\n", wrong="")])
def test_a_bug_that_could_never_take_effect_is_refused(bug):
    with pytest.raises(SystemExit, match="broken"):
        planted_tree(SOURCE, {"broken": bug})
