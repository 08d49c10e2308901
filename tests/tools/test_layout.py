"""The rules for the layout of the source that import-linter cannot express."""

import graphlib

import grimp


def test_no_modules_import_each_other_at_run_time():
    """Imports inside functions count too. Imports under TYPE_CHECKING do not."""
    graph = grimp.build_graph("plasmacloud", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports)
