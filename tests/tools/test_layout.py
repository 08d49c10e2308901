"""The rules for the layout of the source that import-linter cannot express."""

import graphlib
from collections import Counter
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
MAX_MODULES = 26


def test_no_folder_has_too_many_modules():
    modules = [path for top in ("src", "tests") for path in (ROOT / top).rglob("*.py") if path.name != "__init__.py"]
    counts = Counter(str(path.parent.relative_to(ROOT)) for path in modules)
    assert {folder: count for folder, count in counts.items() if count > MAX_MODULES} == {}


def test_no_modules_import_each_other_at_run_time():
    """Imports inside functions count too. Imports under TYPE_CHECKING do not."""
    graph = grimp.build_graph("plasmacloud", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports)
