"""Tiers, strict skips, priorities and recorded costs, each tried with pytest on a small suite."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.wait import DEADLINE_S

TESTS = Path(__file__).parents[1]
MARKED = """
def test_plain(): pass
@pytest.mark.extended
def test_extended(): pass
@pytest.mark.release("versions")
def test_release(): pass
"""


@pytest.fixture
def run_pytest(tmp_path):
    shutil.copytree(TESTS / "runner", tmp_path / "tests/runner")
    shutil.copy(TESTS / "conftest.py", tmp_path / "tests")
    (tmp_path / "tests/support").symlink_to(TESTS / "support")
    (tmp_path / "tests/sim").mkdir()
    (tmp_path / "tests/module_costs.json").write_text('{"tests/test_costly.py": [60, 30]}')
    (tmp_path / "tests/allowed_skips.toml").write_text('[[skip]]\ntests = "tests/test_a.py"\nmessage = "listed"')
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\nmarkers =\n computes\n extended\n release\n")

    def run(modules, *options, status=0):
        for name, text in modules.items():
            (tmp_path / "tests" / f"{name}.py").write_text(f"import os, pytest, time\n{text}")
        command = [sys.executable, "-m", "pytest", "-rA", "--real-starts", "--assert=plain", *options]
        command += ["--disable-plugin-autoload", "-pxdist", "-ptimeout", "-phypothesispytest"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.mark.parametrize(
    ("options", "expected"),
    [([], "plain"), (["--all"], "costly extended plain"), (["--release=versions"], "release")],
)
def test_each_tier_runs_its_own_tests(run_pytest, options, expected):
    output = run_pytest({"test_cheap": MARKED, "test_costly": "def test_costly(): pass"}, *options)
    assert sorted(re.findall(r"PASSED .*::test_(\w+)", output)) == expected.split()


def test_only_a_skip_that_is_listed_for_its_module_is_accepted(run_pytest):
    modules = {
        "test_a": "def test_listed(): pytest.skip('listed')\ndef test_other_message(): pytest.skip('no QEMU')",
        "test_b": "@pytest.mark.skip(reason='listed')\ndef test_other_module(): pass",
        "test_c": "pytest.importorskip('no_such_module')",
    }
    output = run_pytest(modules, "--strict-skips", "--continue-on-collection-errors", status=1)
    assert "1 failed, 1 skipped, 2 errors" in output


def test_every_test_runs_once_and_only_computing_tests_have_a_low_priority(run_pytest):
    normal, low = (f"def test_a(): assert os.nice(0) == {min(19, os.nice(0) + more)}" for more in (0, 10))
    modules = {f"test_a{n}": normal for n in range(6)} | {f"sim/test_b{n}": low for n in range(6)}
    assert " 12 passed" in run_pytest(modules, "-n4", "--all")


def test_the_failure_of_a_crashed_worker_shows_where_it_crashed(run_pytest):
    modules = {"test_a": "def calls_a_library(): os.abort()\ndef test_a(): calls_a_library()"}
    output = run_pytest(modules, "-n1", "--all", "--max-worker-restart=0", status=1)
    assert re.search(r"FAILURES.*crashed while running.*Aborted.* in calls_a_library", output, re.DOTALL)


def test_the_recorded_cost_includes_processes_that_nobody_waits_for(run_pytest, tmp_path, pytestconfig):
    if not pytestconfig.pluginmanager.hasplugin("cpu-meter"):
        pytest.skip("this user may not open performance counters")
    module = """
def test_a():
    reader, writer = os.pipe()
    if os.fork() == 0:
        while time.process_time() < 0.6: pass
        os._exit(0)
    os.close(writer)
    os.read(reader, 1)
"""
    run_pytest({"test_a": module}, "--record-costs")
    assert json.loads((tmp_path / "tests/module_costs.json").read_text())["tests/test_a.py"][1] >= 0.4
