"""Which tests run against the compiled build, which is what users install.

``--compiled`` selects these tests, and runs them and their servers with the modules of ``./dev compile``.
``--interpreted`` selects all others, so `./dev test --all` runs each test once.
"""

import os
import sys

from plasmacloud.base.compiled import VARIABLE, use_compiled

_IN_COMPILED_RUN = "PYTEST_COMPILED"
"""Tells the workers of a parallel run, which do not have the options in their arguments."""
FOLDERS = (
    "tests/chainfire/",
    "tests/client/",
    "tests/durability/",
    "tests/raft/",
    "tests/raft_storage/",
    "tests/released/",
    "tests/rpc/",
    "tests/vmc/storage/",
)
NEED_SOURCES = frozenset(
    ("tests/chainfire/replica/test_batching.py", "tests/chainfire/services/test_membership_services.py")
)
"""The modules whose fixtures stand in for a compiled class. A single such test is marked ``interpreted``."""


def is_compiled_module(path):
    return path.startswith(FOLDERS) and path not in NEED_SOURCES


def switch_if_asked():
    """With ``--compiled``, use the build in this process and require it in its children.

    This must precede the other ``conftest.py`` files, which pytest imports before it has parsed its options.
    """
    if "--compiled" in sys.argv or _IN_COMPILED_RUN in os.environ:
        os.environ[VARIABLE] = os.environ[_IN_COMPILED_RUN] = "1"
        use_compiled("1")


class CompiledTests:
    """The plugin that keeps either the tests of the compiled build, or all others."""

    def __init__(self, root, *, compiled):
        self._root = root
        self._compiled = compiled

    def pytest_ignore_collect(self, collection_path):
        if not self._compiled or not collection_path.match("test_*.py"):
            return None
        return not is_compiled_module(str(collection_path.relative_to(self._root))) or None

    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if not self._is_selected(item)])
        items[:] = filter(self._is_selected, items)

    def _is_selected(self, item):
        runs_compiled = is_compiled_module(item.nodeid.partition("::")[0]) and not item.get_closest_marker(
            "interpreted"
        )
        return runs_compiled == self._compiled
