"""Bugs are planted behind switches, so that one process can search for many."""

import ast

import pytest
from tools.long_command import ROOT
from tools.mutation import planted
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


@pytest.mark.parametrize(
    ("names", "expected"), [([], ["disk", "host"]), (["hosts"], ["host"]), (["rare", "disks"], ["disk", "rare"])]
)
def test_a_bug_that_is_marked_as_missed_is_searched_for_only_by_its_name(names, expected):
    bugs = {"disk": Bug(), "host": Bug(profile="hosts"), "rare": Bug(profile="hosts", missed="It needs three faults.")}
    assert list(planted.select(bugs, names)) == expected


def test_each_missed_bug_names_an_existing_test_that_detects_it():
    for name, bug in planted.read_bugs(planted.BUGS).items():
        if bug.missed:
            path, _, test = bug.detected_by.partition("::")
            assert f"def {test}(" in (ROOT / path).read_text(), name
