"""The wall and CPU time of each test module, which decide the order of a run and the contents of the default tier."""

import ctypes
import json
import os
import struct
from pathlib import Path
from typing import NamedTuple

import pytest

COSTS = Path(__file__).parents[1] / "module_costs.json"
_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
_SOFTWARE, _TASK_CLOCK = 1, 1
_INHERIT, _EXCLUDE_KERNEL = 1 << 1, 1 << 5  # An ordinary user must set the second flag. This clock ignores it.
_CLOSE_ON_EXEC = 8


class Cost(NamedTuple):
    """What a module takes. The CPU time includes that of all processes that it starts."""

    wall_s: float
    cpu_s: float

    @property
    def cores(self):
        return self.cpu_s / max(self.wall_s, 1.0)


def module_of(test):
    return test.partition("::")[0]


def read_costs():
    return {module: Cost(*cost) for module, cost in json.loads(COSTS.read_text()).items()}


def write_costs(costs):
    lines = (f'"{module}": [{wall_s:.1f}, {cpu_s:.1f}]' for module, (wall_s, cpu_s) in sorted(costs.items()))
    COSTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


class CpuMeter:
    """Adds to each report the CPU time of this process and of all that descend from it from now on.

    `os.times` would miss the processes that are killed with their parent or their PID namespace. The constructor
    raises `OSError` where performance counters are not allowed.
    """

    def __init__(self):
        attributes = struct.pack("IIQ24xQ16x", _SOFTWARE, 64, _TASK_CLOCK, _INHERIT | _EXCLUDE_KERNEL)
        call = _PERF_EVENT_OPEN.get(os.uname().machine, -1)
        self._counter = ctypes.CDLL(None, use_errno=True).syscall(call, attributes, 0, -1, -1, _CLOSE_ON_EXEC)
        if self._counter < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        self._total_s = 0.0

    def take_s(self):
        """Return the CPU seconds since the last call."""
        before_s, self._total_s = self._total_s, struct.unpack("Q", os.read(self._counter, 8))[0] / 1e9
        return self._total_s - before_s

    def pytest_collection_finish(self):
        self.take_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.cpu_s = self.take_s()
        return report

    def pytest_unconfigure(self):
        os.close(self._counter)


class CostReport:
    """Sums the reports by module, prints the total, and implements ``--record-costs``."""

    def __init__(self):
        self._costs = {}

    def pytest_runtest_logreport(self, report):
        wall_s, cpu_s = self._costs.get(module := module_of(report.nodeid), (0.0, 0.0))
        self._costs[module] = Cost(wall_s + report.duration, cpu_s + getattr(report, "cpu_s", 0.0))

    def pytest_terminal_summary(self, terminalreporter, config):
        recorded = read_costs()
        if cpu_s := sum(cost.cpu_s for cost in self._costs.values()):
            terminalreporter.write_line(f"The tests and their servers used {cpu_s:.0f} s of CPU time.")
        if config.getoption("record_costs"):
            write_costs(
                {name: cost for name, cost in recorded.items() if (config.rootpath / name).exists()} | self._costs
            )
        elif config.getoption("all") and (new := sorted(self._costs.keys() - recorded.keys())):
            terminalreporter.write_line(f"Record the new modules' costs: ./dev test --record-costs {' '.join(new)}")
