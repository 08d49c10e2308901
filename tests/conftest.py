"""Options, tiers and settings for all tests. CONTRIBUTING.md describes the tiers."""

import ctypes
import gc
import os
import signal
from collections.abc import Generator, Iterator
from pathlib import Path

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from plasmacloud.base import logging
from plasmacloud.base.compiled import VARIABLE
from plasmacloud.base.files.free_space import SHARED_COMPUTER
from runner.compiled_tests import CompiledTests, switch_if_asked
from runner.costs import CostReport, CpuMeter
from runner.quick_tests import RULE, QuickTests
from runner.scheduling import computes
from runner.skips import StrictSkips
from runner.tiers import RELEASE_PARTS, Tiers
from support.fork_server import kernel
from support.fork_server.plugin import ForkServer

switch_if_asked()

# With its fork support, grpcio restarts its threads in every child that a test starts. They abort the child when it
# closes the inherited descriptors before exec. No test uses grpcio in a forked child.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
os.environ[SHARED_COMPUTER] = "1"

# Importing aiohttp parses the system's bundle of certificates twice, which is a fifth of a server's start-up time. The
# tests make their own authorities, and OpenSSL still finds the system's in their directory, on demand.
# The bundle keeps one certificate, because httpx refuses an empty one.
if _certificates := sorted(filter(Path.is_file, Path("/etc/ssl/certs").glob("*.0"))):
    os.environ["SSL_CERT_FILE"] = str(_certificates[0])

_LIBC = ctypes.CDLL(None)
_PR_SET_CHILD_SUBREAPER = 36
_failed: dict[str, None] = {}  # ids, in the order of their failures


@pytest.fixture(autouse=True)
def _log_as_before() -> Iterator[None]:
    """A command that runs in the tests' own process configures the log, and the next test may read it."""
    before = logging._log.least, logging._log.take
    yield
    logging._log.least, logging._log.take = before


@pytest.fixture(autouse=True)
def _adopt_no_orphans() -> Iterator[None]:
    """Undo `adopt_orphans`, or the orphans of later tests would stay as zombies of this process and seem to live on."""
    yield
    _LIBC.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help=RULE)
    parser.addoption("--all", action="store_true", help="run every test of our own behaviour, as CI does")
    parser.addoption("--release", choices=RELEASE_PARTS, help="run only this part of ./dev release-check")
    parser.addoption(
        "--compiled", action="store_true", help="run the tests of the compiled modules against their build"
    )
    parser.addoption("--interpreted", action="store_true", help="leave out the tests that --compiled runs")
    parser.addoption("--strict-skips", action="store_true", help="fail on skips that tests/allowed_skips.toml lacks")
    parser.addoption("--failed-to", type=Path, metavar="FILE", help="write the ids of the failed tests, one per line")
    parser.addoption(
        "--real-starts", action="store_true", help="start every process with exec, without the fork server"
    )
    parser.addoption("--record-costs", action="store_true", help="update tests/module_costs.json from this run")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    from runner.parallel_run import worker_count

    return None if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ else worker_count(config)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Format a failure without garbage collection, or a bug of CPython 3.11 can abort the whole run.

    pytest parses the source of each frame. If a finaliser prints a traceback meanwhile, that parses source too, and
    the outer call raises "SystemError: AST constructor recursion depth mismatch".
    """
    enabled = gc.isenabled()
    gc.disable()
    try:
        return (yield)
    finally:
        if enabled:
            gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    if computes(item.nodeid):
        item.add_marker("computes")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        _failed[report.nodeid] = None


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Write the file of ``--failed-to``, which pytest accepts as ``@FILE``."""
    file = session.config.getoption("failed_to")
    if file is not None and not hasattr(session.config, "workerinput"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("".join(f"{name}\n" for name in _failed))


def pytest_configure(config: pytest.Config) -> None:
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as in a shell's background; children would inherit it
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # as under nohup; a handler is not inherited
        signal.signal(signal.SIGHUP, lambda *_: None)
    os.environ.setdefault(VARIABLE, "0")
    hypothesis.settings.register_profile(  # a busy machine must not fail a property
        "untimed",
        deadline=None,
        derandomize=config.getoption("hypothesis_seed") is None,
        database=None,
        suppress_health_check={*hypothesis.settings().suppress_health_check, hypothesis.HealthCheck.too_slow},
    )
    hypothesis.settings.load_profile("untimed")
    if config.getoption("hypothesis_seed") is None:
        _fix_remaining_randomness()
    _register_plugins(config)


def _fix_remaining_randomness() -> None:
    """Make every run use the same examples and the same order of sets. `./dev soak` varies both.

    Even with ``derandomize``, Hypothesis draws on the literals of all modules that are imported at the time, and so on
    the tests that a worker happened to run before. It has no setting for this.
    """
    providers._get_local_constants = lambda: providers._local_constants
    os.environ.setdefault("PYTHONHASHSEED", "0")  # This reaches the workers and the servers.


def _register_plugins(config: pytest.Config) -> None:
    runs_tests = not config.getoption("numprocesses", None)
    config.pluginmanager.register(Tiers(config), "tiers")
    if (compiled := config.getoption("compiled")) or config.getoption("interpreted"):
        config.pluginmanager.register(CompiledTests(config.rootpath, compiled=compiled), "compiled-tests")
    if config.getoption("strict_skips"):
        config.pluginmanager.register(StrictSkips(), "strict-skips")
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(CostReport(), "cost-report")
    if runs_tests:
        try:
            config.pluginmanager.register(CpuMeter(), "cpu-meter")
        except OSError as error:
            if config.getoption("record_costs"):
                raise pytest.UsageError(f"--record-costs needs performance counters ({error}); run as root") from error
    if config.pluginmanager.hasplugin("xdist"):  # the environments of tools/try_versions do not have it
        from runner.parallel_run import Controller, Worker
        from runner.worker_crashes import CrashRecorder, CrashReports

        workerinput = getattr(config, "workerinput", None)
        config.pluginmanager.register(Worker(workerinput) if workerinput else Controller(), "parallel-run")
        config.pluginmanager.register(CrashRecorder(workerinput) if workerinput else CrashReports(), "worker-crashes")
    # A forked server has the modules of this process, so compiled servers beside interpreted tests need real starts.
    may_fork = not config.getoption("real_starts") and (compiled or os.environ[VARIABLE] == "0")
    if config.getoption("quick"):
        config.pluginmanager.register(QuickTests(config.rootpath), "quick-tests")
    elif kernel.is_supported() and may_fork and runs_tests:
        config.pluginmanager.register(ForkServer(preload=hasattr(config, "workerinput")), "fork-server")
