"""The steps of each IAM trial: inject a fault, disable a user during it, undo the fault and wait for recovery."""

import asyncio
import time
from typing import Final

from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.iam.callers import Caller
from plasmacloud.lab.targets.iam.faults import ServersKilled, supported_faults
from plasmacloud.lab.targets.iam.observations import Entry, State
from plasmacloud.lab.targets.iam.rig import IamRig
from plasmacloud.verify.events import CaughtUp, ServiceResumed, TrialBegan, WindowClosed

_OFTEN_S: Final = 0.05
"""The request interval of a caller who is about to be disabled."""


async def drive(rig: IamRig) -> None:
    """Run all trials. Raises `WaitTimeout` if the system does not recover in time."""
    await rig.start_all()
    outsider = await rig.add_machine("disabled-long-ago")
    rig.callers.add(outsider)
    await _disable(rig, outsider)
    for number in range(1, rig.plan.trials + 1):
        rig.trial = rig.progress.trial = rig.workload.trial = rig.callers.trial = number
        await _trial(rig, number)
        rig.recorder.flush()
    rig.trial = rig.workload.trial = rig.callers.trial = 0
    rig.doing("reading back")
    await rig.workload.abort()
    await rig.read_back()


async def _trial(rig: IamRig, number: int) -> None:
    faults = supported_faults()
    fault = faults[(number - 1) % len(faults)]()
    leaver = await rig.add_machine(f"disabled-in-{number}")
    rig.callers.add(leaver, _OFTEN_S)
    await _wait_for_entry(rig, leaver, Entry.LET_IN)
    rig.record(TrialBegan, leader=await rig.store_leader(), leader_member=0, term=0)
    rig.doing("sending requests")
    await rig.traffic(rig.plan.min_traffic + 10)

    async with fault.active(rig) as began_ns:
        rig.doing(f"without {fault.away}")
        # A server without a store refuses a change only after its timeout, and the fault must outlast that.
        refuses_late = fault.changes_wait and not isinstance(fault, ServersKilled)
        over = time.monotonic() + rig.plan.load_s * (rig.site.slowdown if refuses_late else 1)
        revoked = await rig.disable(leaver)
        await asyncio.sleep(max(0.0, over - time.monotonic()))
        mended_ns = time.monotonic_ns()
        rig.state(State(number, fault.name, fault.away, began_ns, mended_ns, fault.changes_wait, fault.service_deaf))

    rig.doing("waiting for recovery")
    await rig.wait_until_healthy()
    rig.record(ServiceResumed, ok=True, waited_ms=(time.monotonic_ns() - mended_ns) / 1e6)
    if not revoked:
        await _disable(rig, leaver)
    else:
        await _wait_for_entry(rig, leaver, Entry.REFUSED)
    rig.callers.remove(leaver)
    rig.record(WindowClosed)
    rig.record(CaughtUp, ok=True, revision=number, waited_ms=(time.monotonic_ns() - mended_ns) / 1e6)


async def _disable(rig: IamRig, caller: Caller) -> None:
    if not await rig.disable(caller):
        raise WaitTimeout(f"cannot disable {caller.name}, although no fault is active")
    await _wait_for_entry(rig, caller, Entry.REFUSED)


async def _wait_for_entry(rig: IamRig, caller: Caller, entry: Entry) -> None:
    """Wait until a request that the caller sends from now on has the result ``entry``."""
    since_ns = time.monotonic_ns()

    def taken() -> bool:
        return caller.newest is not None and caller.newest.sent_ns > since_ns and caller.newest.entry is entry

    if not await rig.callers.wait(taken, timeout=rig.plan.recovery_deadline_s):
        raise WaitTimeout(f"no request of {caller.name} had the result {entry.value!r} before the deadline")
