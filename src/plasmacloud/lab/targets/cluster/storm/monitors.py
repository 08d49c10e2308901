"""The observers that run throughout a round, until they are cancelled."""

import asyncio
import contextlib
import time
from typing import Final

from plasmacloud.lab.targets.cluster.storm.api import Unavailable
from plasmacloud.lab.targets.cluster.storm.inventory import RUNNING
from plasmacloud.lab.targets.cluster.storm.state import Storm

_CONSOLE_S: Final = 0.2
_STARVED_S: Final = 1.5
_STATUS_S: Final = 2.0


async def follow_consoles(storm: Storm) -> None:
    """Read the consoles, and notice if the computer is too busy to do so on time."""
    while True:
        due_s, writes = time.monotonic() + _CONSOLE_S, storm.consoles.writes
        await asyncio.sleep(_CONSOLE_S)
        if (late_s := time.monotonic() - due_s) > _STARVED_S and not storm.causes.starved:
            storm.causes.starved = True
            storm.journal.write(f"the lab was delayed by {late_s:.1f} s; timeouts are excused until the next audit")
        storm.consoles.read()
        storm.journal.observations.acknowledged += storm.consoles.writes - writes


async def watch_progress(storm: Storm) -> None:
    """Report a guest that writes nothing while the cluster keeps calling it running and protected."""
    stalled_s: dict[str, float] = {}
    while True:
        since_s = storm.now_s()
        await asyncio.sleep(_STATUS_S)
        running = (vm for vm in storm.disks if storm.facts.get(f"vm/{vm}") == RUNNING)
        silent = [vm for vm in running if not storm.has_written(storm.disks[vm].uuid, since_s)]
        # Only the pauses count, so a slow computer, on which the requests take long, gets more time.
        stalled_s = {vm: stalled_s.get(vm, 0.0) + _STATUS_S for vm in silent if await _is_called_up(storm, vm)}
        for vm in [vm for vm, seconds in stalled_s.items() if seconds >= storm.plan.threshold("stall_max_s")]:
            problem = f"{vm} was called running and protected for {stalled_s.pop(vm):g} s in which it wrote nothing"
            storm.journal.check("truth/no-progress", problem)


async def _is_called_up(storm: Storm, vm: str) -> bool:
    with contextlib.suppress(Unavailable):
        status = (await storm.api.get(f"/v1/vms/{vm}"))["status"]
        return bool(status["state"] == RUNNING and status["protected"] and not status["reason"])
    return False
