"""One occurrence of a fault from the catalogue of an installed cluster."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm
from plasmacloud.verify.events import AnyEvent, FaultInjected, FaultProof


class ClusterFault(Fault[Storm]):
    """The fault that ``step`` names, on one machine. `inject` raises `NotApplicable` if it cannot happen there."""

    def __init__(self, step: Step, machine: str, record: Callable[..., AnyEvent]) -> None:
        self.name = step.do
        self._step, self._machine, self._record = step, machine, record
        self._script = AsyncExitStack()

    async def inject(self, rig: Storm) -> int:
        kind = FAULTS[self.name]
        at_ns = self._record(FaultInjected, fault=self.name, nodes=(self._machine,)).at_ns
        kind.check_equipment()
        proof = await self._script.enter_async_context(kind.script(rig, self._step, self._machine))
        self._record(FaultProof, fault=self.name, landed=True, evidence=proof)
        duration = f" for {self._step.for_s:g} s" if self._step.for_s else ""
        rig.journal.write(f"  fault {self.name} on {self._machine}{duration}: {proof}")
        return at_ns

    async def undo(self, rig: Storm) -> None:
        await self._script.aclose()
        rig.journal.write(f"  fault {self.name} on {self._machine} has ended")

    @asynccontextmanager
    async def active(self, rig: Storm) -> AsyncIterator[int]:
        """Also pass an exception on to the script, which then stops its background tasks."""
        async with self._script, super().active(rig) as at_ns:
            yield at_ns
