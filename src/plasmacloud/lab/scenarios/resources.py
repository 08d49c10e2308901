"""clock-jump, cpu-starved and memory-pressure: a node whose machine has trouble of its own."""

from typing import Final

from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.resources import ClockJump, CpuStarved, MemoryPressure
from plasmacloud.lab.scenarios.sustained_fault import OneNodeScenario

HOUR_S: Final = 3600


class ClockJumpScenario(OneNodeScenario):
    """Forwards in two trials, back in the next two."""

    name = "clock-jump"
    clocks = True
    must_hold = "the wall clock of a node jumps by an hour, forwards or back: elections, leases and data do not care"

    def of(self, node: str, trial: int) -> Fault:
        return ClockJump(node, HOUR_S if (trial - 1) // 2 % 2 == 0 else -HOUR_S)


class CpuStarvedScenario(OneNodeScenario):
    """Slower than the others, and never silent for long."""

    name = "cpu-starved"
    must_hold = "a node gets a tenth of the processor's time: service goes on, nothing is lost"

    def of(self, node: str, trial: int) -> Fault:
        return CpuStarved(node)


class MemoryPressureScenario(OneNodeScenario):
    """It may end of it; then it comes back."""

    name = "memory-pressure"
    must_hold = "a node gets no more memory than it has: service goes on, with or without it, nothing is lost"

    def of(self, node: str, trial: int) -> Fault:
        return MemoryPressure(node)
