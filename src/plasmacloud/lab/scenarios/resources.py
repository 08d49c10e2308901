"""The clock-jump, cpu-starved and memory-pressure scenarios, in which one node's machine misbehaves."""

from typing import Final

from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.resources import ClockJump, CpuStarved, MemoryPressure
from plasmacloud.lab.scenarios.sustained_fault import OneNodeScenario

HOUR_S: Final = 3600


class ClockJumpScenario(OneNodeScenario):
    """Shifts a node's clock forward in two trials, and back in the next two."""

    name = "clock-jump"
    clocks = True
    must_hold = "a node's wall clock jumps an hour forward or back: elections, leases and data are unaffected"

    def of(self, node: str, trial: int) -> Fault[Rig]:
        return ClockJump(node, HOUR_S if (trial - 1) // 2 % 2 == 0 else -HOUR_S)


class CpuStarvedScenario(OneNodeScenario):
    """Makes a node slower than the others without silencing it for long."""

    name = "cpu-starved"
    must_hold = "a node gets a tenth of its CPU time: service continues, nothing is lost"

    def of(self, node: str, trial: int) -> Fault[Rig]:
        return CpuStarved(node)


class MemoryPressureScenario(OneNodeScenario):
    """Stops a node from allocating more memory, and restarts it if it exits."""

    name = "memory-pressure"
    must_hold = "a node cannot allocate more memory: service continues with or without it, nothing is lost"

    def of(self, node: str, trial: int) -> Fault[Rig]:
        return MemoryPressure(node)
