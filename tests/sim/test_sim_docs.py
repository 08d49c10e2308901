"""The lists of rules and faults in the simulator's docstrings match its code."""

import ast
import re
from pathlib import Path

import plasmacloud.sim
from plasmacloud.sim import faults, invariants
from plasmacloud.sim.options import FaultKind

CODE = Path(plasmacloud.sim.__path__[0])
VM_PLANE = {*CODE.glob("cloud/**/*.py"), *CODE.glob("kernel/*.py")}


def rules(paths) -> set[str]:
    """The names of all rules, as they are given to `Violation` or to the demand that raises it."""
    found = set()
    for path in paths:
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
    assert listed(invariants.__doc__) == rules(set(CODE.rglob("*.py")) - VM_PLANE)


def test_the_manual_lists_every_rule_of_the_vm_plane() -> None:
    page = (Path(__file__).parents[2] / "docs/contributors/simulator.md").read_text()
    assert rules(VM_PLANE)
    assert [rule for rule in rules(VM_PLANE) if f"`{rule}`" not in page] == []


def test_every_fault_is_documented_and_no_other() -> None:
    assert listed(faults.__doc__) == {kind.value for kind in FaultKind}
