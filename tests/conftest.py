"""For all tests."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

from plasmacloud.base import logging
from plasmacloud.base.compiled import VARIABLE
from plasmacloud.base.process import PORT_RANGE
from quick_tests import RULE, QuickTests

_FIRST_PORT, _END_OF_PORTS = 19_100, 32_700  # the kernel gives others from 32768 on
_MOST_PORTS = 3_000
_COMPUTING = ("tests/sim/", "tests/raft/", "tests/verify/")
_failed: dict[str, None] = {}  # ids, in the order of their failures


@pytest.fixture(autouse=True)
def _log_as_before() -> Iterator[None]:
    """A command that runs in the tests' own process configures the log, and the next test may read it."""
    before = logging._log.least, logging._log.take
    yield
    logging._log.least, logging._log.take = before


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--failed-to", type=Path, metavar="FILE", help="write the ids of the tests that failed, a line each"
    )
    parser.addoption("--quick", action="store_true", help=RULE)
    parser.addoption("--all", action="store_true", help="also run the tests that are marked `extended`, as CI does")
    parser.addoption(
        "--begin-until", type=float, metavar="TIME", help="skip the tests that would begin later; seconds since 1970"
    )


def pytest_runtest_setup(item: pytest.Item) -> None:
    until_s = item.config.getoption("begin_until")
    if until_s is not None and time.time() > until_s:
        pytest.skip(f"NOT RUN, for lack of time: {item.nodeid}")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Simulations and models have clocks of their own: they pass however little CPU time they get."""
    if item.nodeid.startswith(_COMPUTING) or item.path.stem.endswith("_model"):
        item.add_marker("computes")
        if os.nice(0) > 0:
            item.add_marker(pytest.mark.timeout(1800), append=False)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the extended tests, unless the user gave ``--all`` or named the tests to run."""
    if config.getoption("all") or config.args_source is pytest.Config.ArgsSource.ARGS:
        return
    config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("extended")])
    items[:] = [item for item in items if not item.get_closest_marker("extended")]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        _failed[report.nodeid] = None


def pytest_sessionfinish(session: pytest.Session) -> None:
    """By the process that reports, not by the workers that it may have. FILE can be given to pytest as ``@FILE``."""
    file = session.config.getoption("failed_to")
    if file is not None and "PYTEST_XDIST_WORKER" not in os.environ:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("".join(f"{name}\n" for name in _failed))


def pytest_configure(config: pytest.Config) -> None:
    """Nodes run the Python sources, and test processes side by side pick their ports from ranges of their own: one may
    not take what another found."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as in a shell's background; children would inherit it
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # as under nohup; a handler is not inherited
        signal.signal(signal.SIGHUP, lambda *_: None)
    os.environ.setdefault(VARIABLE, "0")  # the sources are tested; what is compiled has tests of its own
    hypothesis.settings.register_profile(  # by the clock of a busy machine no test is judged
        "untimed",
        deadline=None,
        suppress_health_check={*hypothesis.settings().suppress_health_check, hypothesis.HealthCheck.too_slow},
    )
    hypothesis.settings.load_profile("untimed")
    worker = os.environ.get("PYTEST_XDIST_WORKER")
    if worker and os.environ.get("CI") and os.nice(0) == 0 and os.getpgrp() != os.getpid():
        os.setsid()  # Linux may share the CPU by sessions: each server has one, and all tests would starve in another
    if worker and PORT_RANGE not in os.environ:
        workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "4"))
        ports = min(_MOST_PORTS, (_END_OF_PORTS - _FIRST_PORT) // workers)
        first = _FIRST_PORT + int(worker.removeprefix("gw")) % workers * ports
        os.environ[PORT_RANGE] = f"{first}-{first + ports - 1}"
    if config.getoption("quick"):
        config.pluginmanager.register(QuickTests(config.rootpath), "quick-tests")
