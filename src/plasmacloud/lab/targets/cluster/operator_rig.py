"""The base class of rigs that follow an operator's steps and record observations and times."""

import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.waiting import wait_until
from plasmacloud.lab.engine.base_rig import RecordingRig
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.verify.events import Observed

MEASUREMENTS: Final = "measurements.json"
_LOOK_S: Final = 0.5


class Measurements(msgspec.Struct):
    """The times of a run, and how many acknowledged writes were checked and how many of them were missing."""

    times: dict[str, list[float]] = {}
    acknowledged: int = 0
    lost: int = 0


class OperatorRig(RecordingRig, ABC):
    """The evidence of a run. Subclasses add the machines."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        super().__init__(plan, recorder)
        self.data = data
        self.workload = Measurements()
        self._logs = recorder.directory / LOGS
        self._logs.mkdir(exist_ok=True)
        data.mkdir(parents=True, exist_ok=True)

    def observe(self, what: str, text: str, *, ok: bool) -> None:
        """Record an observation that counts towards the check ``what``."""
        self.record(Observed, what=what, ok=ok, text=text)

    def measure(self, name: str, since_s: float) -> None:
        """Record the milliseconds since a reading of the monotonic clock."""
        self.workload.times.setdefault(name, []).append((time.monotonic() - since_s) * 1000)

    def count_writes(self, what: str, acknowledged: int, lost: int) -> None:
        self.workload.acknowledged += acknowledged
        self.workload.lost += lost
        self.observe("data", f"{what}: {lost} of {acknowledged} are missing", ok=acknowledged > 0 and not lost)

    async def until(self, what: str, condition: Callable[[], Awaitable[object]]) -> None:
        self.progress.doing = f"waiting until {what}"
        if not await wait_until(condition, self.plan.recovery_deadline_s, _LOOK_S):
            raise WaitTimeout(f"timed out waiting until {what}")

    async def stop(self) -> None:
        try:
            self._close()
        finally:
            (self.recorder.directory / MEASUREMENTS).write_bytes(msgspec.json.encode(self.workload))
            self.recorder.flush()

    @abstractmethod
    def _close(self) -> None:
        """Keep the logs and kill all machines."""
