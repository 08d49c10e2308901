"""The pytest plugin for parallel runs: it applies the rules of `scheduling` and gives each worker its own ports."""

import contextlib
import gc
import os
import signal
import time
from collections.abc import Generator
from pathlib import Path

import pytest
from execnet import Gateway
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController

from plasmacloud.base.process import PORT_RANGE
from runner.costs import Cost, module_of, read_costs
from runner.scheduling import choose, computes, cost_of, idlest, unit_of
from runner.spare_cpu import SpareCpu
from runner.tiers import FAILOVERS, is_default_tier

_PORTS = "19100-32699"  # the kernel takes the ports of outgoing connections from 32768 upwards
_MOST_WORKERS = 20
_WORKERS_PER_BACKGROUND_WORKER = 4
_BACKGROUND_NICENESS = 10  # a tenth of a normal share; at 19, a saturated machine starves a test beyond its timeout
_BACKGROUND_TIMEOUT_S = 3600
_SPARE_CORES = 0.4
_SPARE_WAIT_S = 30.0
_SHORT_MODULE_S = 5.0  # a shorter module is not worth waiting for spare CPU time
_YOUNG_OBJECTS = 20_000  # the garbage collector's first threshold; the default of 700 slows simulations down
_CORES = len(os.sched_getaffinity(0))


class CostScheduling(LoadScopeScheduling):
    """The scheduler. A worker that got a computing module has lowered its priority, so it gets no other kind again."""

    def __init__(self, config: pytest.Config, log: Producer, cores: int) -> None:
        super().__init__(config, log)
        self._cores = cores
        self._costs = read_costs()
        self._latest: dict[WorkerController, str] = {}

    def _split_scope(self, nodeid: str) -> str:
        return unit_of(nodeid)

    def _reschedule(self, node: WorkerController) -> None:
        # A worker starts a test only when it knows the next one, so it needs more work when one test is left.
        while not node.shutting_down and self._pending_of(self.assigned_work[node]) <= 1:
            self._assign_work_unit(node)

    def _assign_work_unit(self, node: WorkerController) -> None:
        computing = {unit: self._cost(unit) for unit in self.workqueue if computes(unit)}
        others = {unit: self._cost(unit) for unit in self.workqueue if unit not in computing}
        latest = self._latest.get(node)
        if latest is None:
            in_background = bool(computing) and (_number(node.gateway.id) + 1) % _WORKERS_PER_BACKGROUND_WORKER == 0
        else:
            in_background = computes(latest)
        if others and not in_background and is_further_worker(node.gateway.id, self._cores):
            unit = idlest(others)
        elif others and not in_background:
            running = (self._latest.get(other) for other in self.nodes if other is not node)
            unit = choose(others, [self._cost(each) for each in running if each and not computes(each)], self._cores)
        elif computing:
            unit = max(computing, key=lambda name: computing[name].cpu_s)
        else:
            node.shutdown()
            return
        self._latest[node] = unit
        self.workqueue.move_to_end(unit, last=False)
        super()._assign_work_unit(node)

    def _cost(self, unit: str) -> Cost:
        return cost_of(unit, self._costs)


class DefaultTierScheduling(LoadScopeScheduling):
    """Runs the failovers first and one after another, beside the cheap modules."""

    def _split_scope(self, nodeid: str) -> str:
        return "failovers" if nodeid in FAILOVERS.values() else module_of(nodeid)

    def _assign_work_unit(self, node: WorkerController) -> None:
        if "failovers" in self.workqueue:
            self.workqueue.move_to_end("failovers", last=False)
        super()._assign_work_unit(node)


class Controller:
    """The hooks of the process that distributes the tests."""

    def __init__(self) -> None:
        self._pids: list[int] = []

    def pytest_xdist_newgateway(self, gateway: Gateway) -> None:
        self._pids.append(gateway.remote_exec("import os; channel.send(os.getpid())").receive(60))

    def pytest_configure_node(self, node: WorkerController) -> None:
        node.workerinput["by_cost"] = _by_cost(node.config)

    def pytest_xdist_make_scheduler(self, config: pytest.Config, log: Producer) -> LoadScopeScheduling | None:
        if is_default_tier(config) and config.getoption("dist") == "load":
            return DefaultTierScheduling(config, log)
        return CostScheduling(config, log, _CORES) if _by_cost(config) else None

    def pytest_keyboard_interrupt(self, excinfo: pytest.ExceptionInfo[BaseException]) -> None:
        """Pass Ctrl-C on: the workers have their own sessions, so the terminal does not reach them."""
        if excinfo.type is KeyboardInterrupt:  # xdist raises a subclass for --exitfirst
            for pid in self._pids:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGINT)


class Worker:
    """The hooks of a process that runs tests."""

    def __init__(self, workerinput: dict[str, object]) -> None:
        self._by_cost = workerinput["by_cost"]
        self._lowered = False
        self._spare = SpareCpu()
        self._waits_before: set[str] = set()
        if self._by_cost and is_further_worker(str(workerinput["workerid"]), _CORES):
            self._waits_before = {module for module, cost in read_costs().items() if cost.wall_s >= _SHORT_MODULE_S}
        os.environ[PORT_RANGE] = port_range(
            os.environ.get(PORT_RANGE, _PORTS),
            _number(str(workerinput["workerid"])),
            int(str(workerinput["workercount"])),
        )
        # Linux may share the CPU between sessions (sched(7), autogroup). Every server has its own session, so workers
        # that shared one would starve.
        os.setsid()
        gc.disable()  # until the tests are collected

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        if self._by_cost and computes(item.nodeid):
            item.add_marker(pytest.mark.timeout(_BACKGROUND_TIMEOUT_S), append=False)

    def pytest_collection_finish(self) -> None:
        # A full garbage collection over all modules and tests stalls the worker long enough to end a lease.
        gc.freeze()
        gc.set_threshold(_YOUNG_OBJECTS)
        gc.enable()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        """Wait for spare CPU time before a module's first test, and before that test's timeout starts."""
        if (module := module_of(item.nodeid)) in self._waits_before and not computes(module):
            self._waits_before.remove(module)
            self._spare.wait_for(_SPARE_CORES, _SPARE_WAIT_S)
        return (yield)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if self._by_cost and computes(item.nodeid) and not self._lowered:
            self._lowered = True
            _lower_priority()


def worker_count(config: pytest.Config) -> int:
    """Return the number of workers for ``-n auto``. Short runs get fewer, because each has to collect the tests."""
    if is_default_tier(config):
        return min(_CORES + 1, _MOST_WORKERS)  # One of them mostly waits for the failovers.
    if not config.getoption("all") or config.args_source is pytest.Config.ArgsSource.ARGS:
        return min(_CORES, _MOST_WORKERS)
    return min(_CORES * 5 // 2, _MOST_WORKERS)  # Two per core run servers, which wait more than half of the time.


def port_range(ports: str, worker: int, workers: int) -> str:
    """Return a worker's own part of a range of ports, so that it cannot take a port that another one found free."""
    first, last = map(int, ports.split("-"))
    size = (last + 1 - first) // workers
    first += worker % workers * size
    return f"{first}-{first + size - 1}"


def is_further_worker(worker: str, cores: int) -> bool:
    """Return whether the workers before this one, without those in the background, are already one per core."""
    return _number(worker) - _number(worker) // _WORKERS_PER_BACKGROUND_WORKER >= cores


def _number(worker: str) -> int:
    return int(worker.removeprefix("gw"))


def _by_cost(config: pytest.Config) -> bool:
    return config.getoption("dist") == "load" and not config.getoption("quick") and not is_default_tier(config)


def _lower_priority() -> None:
    os.nice(_BACKGROUND_NICENESS)
    for _ in range(20):
        try:
            Path("/proc/self/autogroup").write_text(str(_BACKGROUND_NICENESS))
        except BlockingIOError:  # the kernel allows ordinary users one such change in 100 ms
            time.sleep(0.1)
            continue
        except OSError:  # this kernel has no autogroups, so the niceness is enough
            pass
        return
