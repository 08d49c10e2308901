"""A real power cut, during which the machine's drives are flushing the blocks of a probe."""

import asyncio
import contextlib
import http
import time
from collections.abc import AsyncIterator, Callable
from typing import Final

from plasmacloud.acceptance.power_switch import powered_off
from plasmacloud.acceptance.rig import AcceptanceRig
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all, in_background
from plasmacloud.base.waiting import Polling
from plasmacloud.cluster.acceptance.audit import audit
from plasmacloud.cluster.acceptance.flush_probe import must_survive
from plasmacloud.cluster.acceptance.messages import FLUSH_ROUTE, FlushWrite
from plasmacloud.cluster.machine_client import MachineRefused
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.lab.targets.cluster.acceptance.observations import FLUSHES, FlushResult, Step
from plasmacloud.verify.events import FaultInjected, FaultProof

_FAULT: Final = "real-power-cut"
"""The name in the evidence. Reports expect a count of dropped bytes for the lab's simulated ``power-cut``."""
_WARM_UP_BLOCKS: Final = 50
_PAUSE_S: Final = 0.01
_OPERATOR_S: Final = 900.0
_SWITCH_S: Final = 120.0


class FlushWriter:
    """Counts the blocks that a machine acknowledges. The last acknowledgement also dates the power cut."""

    def __init__(self, rig: AcceptanceRig, machine: str) -> None:
        self._rig, self._machine = rig, machine
        self._url, self._id = rig.members.urls[machine] + FLUSH_ROUTE, f"{rig.project.name}-{rig.trial}"
        self._directories: list[str] = []
        self._acknowledged = 0
        self._stopped_by = ""
        self.last_ns = 0
        self.refusal: MachineRefused | None = None

    @property
    def silent_s(self) -> float:
        return (time.monotonic_ns() - self.last_ns) / 1e9

    async def write(self) -> None:
        block = FlushWrite(self._id, self._acknowledged + 1)
        self._directories = await self._rig.members.client.call(list[str], "PUT", self._url, block)
        self._acknowledged, self.last_ns = block.number, time.monotonic_ns()

    async def keep_writing(self, boot_id: str) -> None:
        """Write until the task is cancelled, or the machine refuses. ``boot_id`` is from before the power cut."""
        while self.refusal is None:
            try:
                await self.write()
            except HttpFailed:
                await asyncio.sleep(0.5)
            except MachineRefused as refusal:
                self.refusal = refusal
            await asyncio.sleep(_PAUSE_S)
        self._rig.say(f"{self._machine}: the flush probe has stopped: {self.refusal}")
        # A machine also refuses after its reboot, and a drive may fail as it loses power. Neither spoils the probe.
        with contextlib.suppress(PlasmaError):
            if (await self._rig.members.status(self._machine)).boot_id == boot_id:
                self._stopped_by = str(self.refusal)

    async def read_back(self) -> list[FlushResult]:
        if not self._directories:
            return [FlushResult(self._rig.trial, self._machine, "", 0, 0)]
        intact = await self._rig.members.client.call(dict[str, list[int]], "GET", f"{self._url}?probe={self._id}")
        due = set(must_survive(self._acknowledged))
        if not intact:  # The machine's list of the probed drives was flushed too.
            return [FlushResult(self._rig.trial, self._machine, "the machine's data-dir", 1, 1)]
        lost = {directory: len(due - set(intact.get(directory, ()))) for directory in self._directories}
        return [
            FlushResult(self._rig.trial, self._machine, directory, len(due), count, self._stopped_by)
            for directory, count in lost.items()
        ]


async def cut_power(rig: AcceptanceRig, machine: str) -> int:
    """Have a machine switched off and on, check its drives, and return the time of the cut. Raises `PlasmaError`."""
    boot_id, writer = (await rig.members.status(machine)).boot_id, FlushWriter(rig, machine)
    await audit(rig.client, rig.machine.name, Step.POWER_CUT, machine)
    rig.faulted = machine
    for _ in range(_WARM_UP_BLOCKS):
        await writer.write()
    async with in_background(writer.keep_writing(boot_id)) as (writing,), _switched_off(rig, machine) as has_ended:
        rig.doing(f"waiting for {machine} to lose power")
        async for _ in Polling(rig.options.hold_s + (_OPERATOR_S if rig.options.pull_plug else _SWITCH_S), 0.2):
            if writer.silent_s >= rig.options.hold_s or has_ended():
                break
        await cancel_all(writing)
    rig.record(FaultInjected, at_ns=writer.last_ns, fault=_FAULT, nodes=(machine,))
    rig.doing(f"waiting for {machine} to boot")
    if (await rig.members.wait_until_back(machine, rig.options.rejoin_s)).boot_id == boot_id:
        raise PlasmaError(f"{machine} did not lose power, because it has not booted again")
    if writer.refusal is not None and writer.refusal.status == http.HTTPStatus.CONFLICT:
        raise PlasmaError(f"{machine} shut down in order, which tests no drive; cut its power instead")
    evidence = f"{machine} stopped answering without a shutdown, and returned with a new boot ID"
    rig.record(FaultProof, fault=_FAULT, landed=True, evidence=evidence)
    for result in await writer.read_back():
        rig.recorder.append(FLUSHES, result)
        rig.say(f"{machine}: {result}")
    await rig.members.remove_flush_probe(machine)
    return writer.last_ns


@contextlib.asynccontextmanager
async def _switched_off(rig: AcceptanceRig, machine: str) -> AsyncIterator[Callable[[], bool]]:
    options = rig.options
    if not options.pull_plug:
        rig.say(f"{machine}: power cut for {options.hold_s:g} s")
        limit_s = options.hold_s + _SWITCH_S
        async with powered_off(machine, options.power_off, options.power_on, limit_s, rig.show) as has_ended:
            yield has_ended
        return
    rig.say(f"==> Pull the plug of {machine} now, on all its power supplies. Do not shut it down.")
    try:
        yield lambda: False
    finally:
        rig.say(f"==> Switch {machine} on again. If it is still running, leave it on.")
