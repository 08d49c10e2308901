"""The lists of rules and faults in the simulator's docstrings match its code."""

import ast
import re
from pathlib import Path

import plasmacloud.sim
from plasmacloud.sim import faults, invariants
from plasmacloud.sim.options import FaultKind

CODE = Path(plasmacloud.sim.__path__[0])


def rules() -> set[str]:
    """The names of all rules, as they are given to `Violation` or to the demand that raises it."""
    found = set()
    for path in CODE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if not isinstance(node, ast.Call):
                continue
            name = getattr(node.func, "id", getattr(node.func, "attr", ""))
            at = {"Violation": 0, "_demand": 1}.get(name)
            if at is not None and isinstance(rule := node.args[at], ast.Constant):
                found.add(str(rule.value))
    return found


def listed(docstring: str) -> set[str]:
    """Return the names with which the items of a docstring's list begin."""
    cells = [" ".join(item.split()).partition(": ")[0] for item in docstring.split("\n- ")[1:]]
    return {name for cell in cells for name in re.findall("`(.*?)`", cell)}


def test_every_rule_is_documented_and_no_other() -> None:
    assert listed(invariants.__doc__) == rules()


def test_every_fault_is_documented_and_no_other() -> None:
    assert listed(faults.__doc__) == {kind.value for kind in FaultKind}
