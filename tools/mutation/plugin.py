"""The pytest plugin that tries mutants against the collected tests.

The tests are imported once, and every run is a fork of that process, with fixtures of its own. The first run notes
which tests reach which site, and a mutant gets only those tests. A failure counts if the same tests pass unmutated.
"""

import contextlib
import functools
import gc
import json
import os
import signal
import time
import traceback
from pathlib import Path
from typing import NamedTuple

import mutation_switch
import pytest


class _Outcome(NamedTuple):
    test: int
    failure: str
    reached: list[int]
    seconds: float


_failures: list[str] = []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--mutants", type=json.loads, help="the number of each site to remove, by name")
    parser.addoption("--verdicts", type=Path, help="gets the failed test, or null, for each site that was reached")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        _failures.append(f"{report.nodeid}\n{report.longreprtext}")


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus() -> tuple[str, str, str]:
    """Print no progress, because failures are expected."""
    return "", "", ""


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    if session.testsfailed:
        raise session.Interrupted("the tests cannot be collected")
    gc.freeze()
    verdicts_file = session.config.getoption("verdicts")
    run = functools.cache(functools.partial(_run_in_fork, session.items, verdicts_file.with_suffix(".run")))
    survey = run(tuple(range(len(session.items))), None)
    if survey and survey[-1].failure:
        pytest.exit(f"a test fails without any mutation: {survey[-1].failure}", returncode=1)
    verdicts = {}
    for name, site in session.config.getoption("mutants").items():
        tests = tuple(each.test for each in sorted(survey, key=lambda each: each.seconds) if site in each.reached)
        if not tests:
            continue
        outcomes = run(tests, site)
        if outcomes[-1].failure and run(tests[: len(outcomes)], None)[-1].failure:
            outcomes = run(tuple(range(max(tests) + 1)), site)  # These tests depend on the ones before them.
        verdicts[site] = session.items[outcomes[-1].test].nodeid if outcomes[-1].failure else None
        if verdicts[site]:
            print(f"detected: {name} by {verdicts[site]}", flush=True)
    verdicts_file.write_text(json.dumps(verdicts))
    return True


def _run_in_fork(items: list[pytest.Item], file: Path, tests: tuple[int, ...], site: int | None) -> list[_Outcome]:
    """Run the tests until one fails. pytest-timeout limits each of them."""
    file.unlink(missing_ok=True)
    if not (child := os.fork()):
        try:
            os.setpgid(0, 0)
            file.write_text(json.dumps(_run(items, tests, site)))
        except Exception:  # noqa: BLE001 - the parent fails, because the file is missing
            traceback.print_exc()
        finally:
            os._exit(0)
    try:
        os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)
    return [_Outcome(*each) for each in json.loads(file.read_text())]


def _run(items: list[pytest.Item], tests: tuple[int, ...], site: int | None) -> list[_Outcome]:
    outcomes = []
    for test, following in zip(tests, [*(items[each] for each in tests[1:]), None], strict=False):
        item, started_s = items[test], time.monotonic()
        mutation_switch.reset(site)
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)  # With -x, a failure ends all fixtures.
        outcomes.append(_Outcome(test, "".join(_failures), mutation_switch.reached(), time.monotonic() - started_s))
        if _failures:
            break
    return outcomes
