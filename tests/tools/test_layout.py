"""The rules for the layout of the source and the tests that import-linter cannot express."""

import graphlib
import re
from pathlib import Path

import grimp

from runner.tiers import FAILOVERS

ROOT = Path(__file__).parents[2]


def test_no_modules_import_each_other_at_run_time():
    """Imports inside functions count too. Imports under TYPE_CHECKING do not."""
    graph = grimp.build_graph("plasmacloud", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports)


def test_no_test_module_is_imported():
    """Shared code belongs in tests/support, or in a helper module of its component."""
    statement = re.compile(r"^\s*(from|import) (tests\.[\w.]*)?test_\w+", re.MULTILINE)
    assert [
        str(file.relative_to(ROOT)) for file in ROOT.glob("tests/**/*.py") if statement.search(file.read_text())
    ] == []


def test_the_failovers_of_the_default_tier_exist():
    for test in FAILOVERS.values():
        module, _, function = test.partition("::")
        assert f"def {function.partition('[')[0]}(" in (ROOT / module).read_text(), test
