"""The course: all is well, something goes away for a while, a user is disabled meanwhile, and all is well again."""

import asyncio
import time
from typing import Final

from plasmacloud.lab.engine.status_poller import WaitedTooLong
from plasmacloud.lab.targets.iam.callers import Caller
from plasmacloud.lab.targets.iam.faults import course_here
from plasmacloud.lab.targets.iam.observations import Entry, State
from plasmacloud.lab.targets.iam.rig import IamRig
from plasmacloud.verify.events import CaughtUp, ServiceResumed, TrialBegan, WindowClosed

_OFTEN_S: Final = 0.05
"""Between two questions of somebody who is about to lose his right to ask."""


async def drive(rig: IamRig) -> None:
    """All trials. Raises `WaitedTooLong` where all is not well again in time."""
    await rig.start_all()
    outsider = await rig.add_machine("disabled-long-ago")
    rig.callers.add(outsider)
    await _disable(rig, outsider)
    for number in range(1, rig.plan.trials + 1):
        rig.trial = rig.progress.trial = rig.workload.trial = rig.callers.trial = number
        await _trial(rig, number)
        rig.flush()
    rig.trial = rig.workload.trial = rig.callers.trial = 0
    rig.doing("reading back")
    await rig.workload.stop()
    await rig.read_back()


async def _trial(rig: IamRig, number: int) -> None:
    course = course_here()
    fault = course[(number - 1) % len(course)]()
    leaver = await rig.add_machine(f"disabled-in-{number}")
    rig.callers.add(leaver, _OFTEN_S)
    await _is(rig, leaver, Entry.LET_IN)
    rig.record(TrialBegan, leader=await rig.store_leader(), leader_member=0, term=0)
    rig.doing("asking")
    await rig.traffic(rig.plan.min_traffic + 10)

    began_ns = await fault.inject(rig)
    rig.doing(f"without {fault.away}")
    over = time.monotonic() + rig.plan.load_s
    revoked = await rig.disable(leaver)
    await asyncio.sleep(max(0.0, over - time.monotonic()))
    mended_ns = time.monotonic_ns()
    rig.state(State(number, fault.name, fault.away, began_ns, mended_ns, fault.changes_wait, fault.service_deaf))
    await fault.undo(rig)

    rig.doing("waiting until all is well")
    await rig.all_well()
    rig.record(ServiceResumed, ok=True, waited_ms=(time.monotonic_ns() - mended_ns) / 1e6)
    if not revoked:
        await _disable(rig, leaver)
    else:
        await _is(rig, leaver, Entry.REFUSED)
    rig.callers.remove(leaver)
    rig.record(WindowClosed)
    rig.record(CaughtUp, ok=True, revision=number, waited_ms=(time.monotonic_ns() - mended_ns) / 1e6)


async def _disable(rig: IamRig, caller: Caller) -> None:
    if not await rig.disable(caller):
        raise WaitedTooLong(f"{caller.name} cannot be disabled, although all is well")
    await _is(rig, caller, Entry.REFUSED)


async def _is(rig: IamRig, caller: Caller, entry: Entry) -> None:
    """Wait until the service takes him so, asked from now on."""
    since_ns = time.monotonic_ns()

    def taken() -> bool:
        return caller.newest is not None and caller.newest.sent_ns > since_ns and caller.newest.entry is entry

    if not await rig.callers.wait(taken, timeout=rig.plan.recovery_deadline_s):
        raise WaitedTooLong(f"{caller.name} is not {entry.value} by the service")
