"""`./dev test --stress` selects the changed modules and reports every failure."""

import subprocess

import pytest

from runner.stress import changed_modules, repeat


def test_new_test_modules_are_selected_but_simulations_and_helpers_are_not(tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    for name in ("tests/vmc/test_new.py", "tests/vmc/helper.py", "tests/sim/test_seeds.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert changed_modules(tmp_path) == ["tests/vmc/test_new.py"]


def test_a_failure_in_one_round_is_reported_although_later_rounds_pass(tmp_path):
    fails_once = f'if mkdir {tmp_path}/seen; then echo test_race > "${{0#--failed-to=}}"; exit 1; fi'
    assert repeat(["sh", "-c", fails_once], 3) == {"test_race": 1}


def test_a_run_that_breaks_without_a_failed_test_is_an_error():
    with pytest.raises(SystemExit, match="status 4"):
        repeat(["sh", "-c", "exit 4"], 3)
