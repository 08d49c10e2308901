"""Resource faults on one node: a wall clock jump, CPU starvation and a memory limit. None requires root.

The proof comes from /proc: the patched clock code, the number of times all threads were stopped, or the memory limit.
"""

import asyncio
import contextlib
import resource
import signal
import time
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.process_info import all_stopped, thread_states
from plasmacloud.base.process_tree import family, relations
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.faults.node_fault import NodeFault
from plasmacloud.sandbox.clocks import wall_clock

_STOP_S: Final = 2.0
_LOOK_S: Final = 0.002
_LOOKS: Final = 1000
_RUNS_S: Final = 0.02
_STANDS_S: Final = 0.18
_PROVEN_PAUSES: Final = 5


class ShiftedClock:
    """Shifts the wall clock of a process abruptly by ``seconds``. Monotonic clocks are not affected."""

    def __init__(self, seconds: int) -> None:
        self._seconds = seconds
        self._before: dict[int, dict[int, bytes]] = {}

    async def begin(self, process: ManagedProcess) -> tuple[bool, str]:
        """Shift the clock, and return whether that took effect together with the proof."""
        problem = "the process could not be paused"
        deadline = time.monotonic() + _STOP_S
        while not self._before and time.monotonic() < deadline:
            async with paused(process) as pids:
                try:
                    for pid in pids:
                        self._before[pid] = wall_clock.shift(pid, self._seconds)
                except (OSError, ValueError) as error:
                    problem = str(error)
                    self._restore()
            await asyncio.sleep(_LOOK_S)
        if not self._before:
            return False, problem
        return True, f"the clock of {len(self._before)} processes was shifted by {self._seconds:+d} s"

    async def end(self, process: ManagedProcess) -> None:
        """Restore the correct time."""
        while self._before and process.running:
            async with paused(process):
                self._restore()
            await asyncio.sleep(_LOOK_S)

    def _restore(self) -> None:
        """Restore the clock code of each process in which no thread is reading the clock. Skip exited processes."""
        for pid, code in [*self._before.items()]:
            try:
                done = wall_clock.write(pid, code)
            except OSError:
                done = True
            if done:
                del self._before[pid]


class ClockJump(NodeFault):
    """Applies a `ShiftedClock` to one node."""

    name = "clock-jump"

    def __init__(self, node: str, seconds: int) -> None:
        super().__init__(node)
        self._clock = ShiftedClock(seconds)

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        return await self._clock.begin(rig.cluster[self.node].process)

    async def end(self, rig: Rig) -> None:
        await self._clock.end(rig.cluster[self.node].process)


class CpuStarved(NodeFault):
    """Simulates CPU contention by letting the node run only a tenth of the time, in short slices."""

    name = "cpu-starved"

    def __init__(self, node: str) -> None:
        super().__init__(node)
        self._task: asyncio.Task[None] | None = None
        self._proven = asyncio.Event()
        self._pauses = 0

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        self._task = asyncio.create_task(self._starve(rig.cluster[self.node].process))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._proven.wait(), _PROVEN_PAUSES * (_RUNS_S + _STANDS_S) + _STOP_S)
        share = f"{_STANDS_S * 1e3:g} ms of {(_RUNS_S + _STANDS_S) * 1e3:g}"
        return self._proven.is_set(), f"all threads were paused {self._pauses} times, for {share}"

    async def end(self, rig: Rig) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
            self._task = None

    async def _starve(self, process: ManagedProcess) -> None:
        with contextlib.suppress(ProcessError):  # the process has exited
            while True:
                async with paused(process):
                    await asyncio.sleep(_STANDS_S)
                    self._pauses += 1
                if self._pauses >= _PROVEN_PAUSES:
                    self._proven.set()
                await asyncio.sleep(_RUNS_S)


class MemoryPressure(NodeFault):
    """Limits the node's data segment to its current size.

    The kernel does not count rejected allocations, so the effect shows only in the node's behavior.
    """

    name = "memory-pressure"

    def __init__(self, node: str) -> None:
        super().__init__(node)
        self._before: dict[int, tuple[int, int]] = {}

    async def begin(self, rig: Rig) -> tuple[bool, str]:
        said = []
        for pid in family(rig.cluster[self.node].process.pid, relations()):
            with contextlib.suppress(OSError):
                soft, hard = resource.prlimit(pid, resource.RLIMIT_DATA)
                resource.prlimit(pid, resource.RLIMIT_DATA, (data_bytes(pid), hard))
                self._before[pid] = soft, hard
                limit, _ = resource.prlimit(pid, resource.RLIMIT_DATA)
                said.append(f"process {pid} is limited to {limit} bytes of data and uses {data_bytes(pid)}")
        return bool(said), "; ".join(said) or "the process has exited"

    async def end(self, rig: Rig) -> None:
        for pid, limits in self._before.items():
            with contextlib.suppress(OSError):
                resource.prlimit(pid, resource.RLIMIT_DATA, limits)
        self._before.clear()


def data_bytes(pid: int) -> int:
    """Return the memory size that counts towards RLIMIT_DATA. Raises `OSError` if the process has exited."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmData:"):
            return int(line.split()[1]) * 1024
    raise ProcessLookupError(f"process {pid} has exited")


@contextlib.asynccontextmanager
async def paused(process: ManagedProcess) -> AsyncGenerator[list[int], None]:
    """Keep all processes of a node stopped inside the block, and yield their PIDs.

    Raises `ProcessError` if the node has exited or does not stop.
    """
    process.signal(signal.SIGSTOP)
    try:
        pids = family(process.pid, relations())
        for _ in range(_LOOKS):
            if all(all_stopped(thread_states(pid)) for pid in pids):
                yield pids
                return
            await asyncio.sleep(_LOOK_S)
        raise ProcessError(f"{process.name} did not stop after SIGSTOP")
    finally:
        with contextlib.suppress(ProcessError):
            process.signal(signal.SIGCONT)
