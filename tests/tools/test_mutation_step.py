"""The mutation step tells the calls that a test needs from those that none needs."""

import sys
import tomllib
from types import SimpleNamespace

import pytest
from tools.long_command import ROOT
from tools.mutation.__main__ import copy_with_switches, problems, try_mutants
from tools.mutation.conditions import instrument_conditions
from tools.mutation.sites import KINDS, instrument

PRODUCT = """
def save(file):
    file.fsync()
    file.fdatasync()

def delete(actor):
    actor.require("vm.delete")
"""
TESTS = """
from types import SimpleNamespace
from product import save

calls = []

def test_prepare():
    calls.append("open")

def test_save():
    save(SimpleNamespace(fsync=lambda: calls.append("fsync"), fdatasync=lambda: None))
    assert calls == ["open", "fsync"]
"""


def test_only_a_failure_that_the_removal_causes_counts_as_a_detection(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    package, tests = tmp_path / "src" / "product", tmp_path / "test_product.py"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(PRODUCT)
    tests.write_text(TESTS)
    (tmp_path / "pytest.ini").touch()
    sites = copy_with_switches(package, tmp_path / "copy")
    verdicts = try_mutants(tmp_path / "copy", sites, [str(tests)])
    assert problems(sites, verdicts, {"*::file.fsync": "outdated"}) == [
        "SURVIVED: __init__.py::save::file.fdatasync (line 4)",
        "NOT REACHED: __init__.py::delete::actor.require (line 7)",
        "LISTED, BUT NO SURVIVOR: *::file.fsync",
    ]
    assert problems(sites, verdicts, {"*::file.fdatasync": "redundant", "*::delete::*": "unused"}) == []
    assert (package / "__init__.py").read_text() == PRODUCT


@pytest.mark.parametrize(
    ("file", "statement", "is_check"),
    [
        ("a.py", "await _admit(request)", True),
        ("a.py", "await pairing.check_peer(secret)", True),
        ("a.py", "await require(client, 'a feature')", False),
        ("chainfire/a.py", "check_lease(user)", True),
        ("vmc/a.py", "check_lease(disk)", False),
    ],
)
def test_permission_checks_are_told_from_other_calls_of_the_same_name(file, statement, is_check):
    assert bool(instrument(file, f"async def handle(): {statement}", 0)[1]) == is_check


def test_each_term_of_a_condition_can_be_dropped_on_its_own(monkeypatch):
    source = "def pick(a, b, c): assert a or b or True; return [a and (b or c), 1 if a else 2, [a for _ in 'x' if c]]"
    instrumented, sites = instrument_conditions("a.py", source, 0)
    exec(instrumented, scope := {})
    results = {}
    for site in sites:
        monkeypatch.setitem(sys.modules, "mutation_switch", SimpleNamespace(is_removed=site.number.__eq__))
        results[site.name.removeprefix("a.py::pick::")] = scope["pick"]("a", "b", ""), scope["pick"]("", "", "c")[0]
    assert results == {
        "a = True": (["b", 1, []], "c"),
        "b = False": (["", 1, []], ""),
        "c = False": (["b", 1, []], ""),
        "b or c = True": ([True, 1, []], ""),
        "a = True#2": (["b", 1, []], ""),
        "a = False": (["b", 2, []], ""),
        "c = True": (["b", 1, ["a"]], ""),
    }


@pytest.mark.parametrize("kind", KINDS)
def test_the_nearest_tests_exist(kind):
    settings = tomllib.loads((ROOT / "tests" / "mutation" / f"{kind}.toml").read_text())
    assert [path for path in settings["tests"] if not (ROOT / path.partition("::")[0]).exists()] == []
