"""CI tests every compiled module against its build."""

from pathlib import Path

from plasmacloud.base.compiled import MODULES
from runner.compiled_tests import FOLDERS, NEED_SOURCES

ROOT = Path(__file__).parents[2]


def test_the_tests_of_each_compiled_module_and_the_archives_run_compiled():
    folders = {"tests/" + module.removeprefix("plasmacloud.").replace(".", "/") for module in MODULES}
    assert [folder for folder in (*folders, "tests/released/") if not folder.startswith(FOLDERS)] == []
    assert [path for path in (*FOLDERS, *NEED_SOURCES) if not (ROOT / path).exists()] == []
