"""Which tests `./dev test --quick` runs, so that a change gets an answer within two minutes.

It runs all tests of the test modules that have changed since the last common commit with the main branch, or that are
named after a module that has: ``tests/raft_storage/test_wal_faults.py`` is named after ``raft_storage/wal.py``.

Of the other modules it takes the cheap ones, according to ``module_costs.json``, and of these the tests that start no
process and are not marked ``slow``. There is no list of the tests that start processes: they are skipped at the moment
at which they try. Properties are tried with fewer examples, and ``extended`` tests never run.
"""

import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePath

import pytest
from hypothesis import settings

from runner.tiers import costly_modules

RULE = (
    "run the test modules that changed since the last common commit with main, or are named after a module that did; "
    "and of the cheap modules, the tests that start no process and are not marked slow"
)
_STARTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.exec"})


class QuickTests:
    """The plugin behind ``--quick``."""

    def __init__(self, root: Path) -> None:
        self._changed = changed_files(root)
        self._costly = {root / name for name in costly_modules()}
        self._refuses = False
        self._refused = False
        self._errors: list[Exception] = []
        sys.addaudithook(self._heard)
        settings.register_profile("quick", max_examples=20)
        settings.load_profile("quick")

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Do not even import a costly module, unless it is about what was changed."""
        return (collection_path in self._costly and not is_about(collection_path, self._changed)) or None

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        """Leave the slow ones out, unless they are about what was changed."""
        kept, left_out = [], []
        for item in items:
            slow = item.get_closest_marker("slow") is not None
            unwanted = item.get_closest_marker("extended") or (slow and not self._is_about_a_change(item))
            (left_out if unwanted else kept).append(item)
        items[:] = sorted(kept, key=lambda item: not self._is_about_a_change(item))  # what was asked about comes first
        config.hook.pytest_deselected(items=left_out)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Iterator[None]:
        """Fixtures start processes, too."""
        yield from self._without_processes(item)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Iterator[None]:
        """The test itself."""
        yield from self._without_processes(item)

    def _without_processes(self, item: pytest.Item) -> Iterator[None]:
        self._refuses, self._refused = not self._is_about_a_change(item), False
        try:
            yield
        except Exception as error:
            # The refusal may have become another error on its way, such as a server that is not there; and that of a
            # fixture is raised again for each test that wants it.
            if not self._refused and error not in self._errors:
                raise
            self._errors.append(error)
            self._refused = True
        finally:
            self._refuses = False
        if self._refused:
            pytest.skip("starts a process")

    def _is_about_a_change(self, item: pytest.Item) -> bool:
        return is_about(item.path, self._changed)

    def _heard(self, event: str, _arguments: object) -> None:
        if self._refuses and event in _STARTS:
            self._refused = True
            raise RuntimeError("--quick starts no process for this test")


def is_about(test_module: Path, changed: Iterable[PurePath]) -> bool:
    """Whether a module of tests has changed itself, or is named after one that has."""
    name = test_module.stem.removeprefix("test_")
    return any(
        each.name == test_module.name
        if each.parts[0] == "tests"
        else each.parent.name in test_module.parts and (name == each.stem or name.startswith(f"{each.stem}_"))
        for each in changed
    )


def changed_files(root: Path) -> list[PurePath]:
    """Python files that differ from the last common commit with the main branch, relative to ``root``."""

    def git(*arguments: str) -> list[str]:
        done = subprocess.run(["git", "-C", str(root), *arguments], capture_output=True, text=True, check=False)
        return done.stdout.split("\0") if done.returncode == 0 else []

    base = next(
        (found[0].strip() for ref in ("origin/main", "main") if (found := git("merge-base", "HEAD", ref))), "HEAD"
    )
    names = {*git("diff", "--name-only", "-z", base), *git("ls-files", "-z", "--others", "--exclude-standard")}
    return [PurePath(name) for name in sorted(names) if name.endswith(".py") and name.startswith(("src/", "tests/"))]
