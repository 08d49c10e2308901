"""Operations that start a VM while its data is still arriving from a backup."""

import asyncio
import signal
from typing import Final

from plasmacloud.base import process_tree
from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.inventory import RUNNING
from plasmacloud.lab.targets.cluster.storm.operations.backups import back_up, restore_backup
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change
from plasmacloud.lab.targets.cluster.storm.operations.vms import ensure_running, ensure_stopped
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm

_FEEDER: Final = " backup serve"


@operation()
async def restore_live(storm: Storm, step: Step) -> None:
    await back_up(storm, step)
    await _restore_newest(storm, step)


@operation(slow=True, staged=True)
async def stall_live_restore(storm: Storm, step: Step) -> None:
    """Freeze the only feeder for a while, so that the faults meet a disk whose blocks are still missing."""

    async def freeze() -> None:
        async with storm.deployment.in_use[machine]:
            process_tree.send(signal.SIGSTOP, pids := storm.deployment.processes(machine, _FEEDER))
            storm.journal.write(f"    SIGSTOP was sent to {len(pids)} backup schedulers on {machine}")
            try:
                await asyncio.sleep(step.pick(10, 20, digit=2))
            finally:
                process_tree.send(signal.SIGCONT, pids)

    await ensure_running(storm, step.vm)
    await heal(storm)
    await back_up(storm, step)
    machine = storm.deployment.with_role("backup")[0]
    frozen = asyncio.create_task(freeze())
    try:
        await storm.release_faults()
        await _restore_newest(storm, step)
        await frozen
    finally:
        await cancel_all(frozen)


async def _restore_newest(storm: Storm, step: Step) -> None:
    """Restore the newest backup as a new VM or in place, and wait until the VM no longer depends on it."""
    backup, disk = storm.backups[-1], storm.disks[step.vm]
    if step.pick(False, True):
        await restore_backup(storm, backup, step.pick(step.vm, step.other_vm, digit=1), live=True)
    else:
        await asyncio.sleep(2)  # The guest writes something that the restore must undo.
        await ensure_stopped(storm, step)
        storm.capture(step.vm)
        storm.causes.started.add(disk.uuid)
        storm.causes.moved.add(disk.uuid)
        request = f"POST /v1/vms/{step.vm}/backups/{backup.name}/restore"
        await change(storm, request, {"in_place": True, "live": True}, {f"vm/{step.vm}": RUNNING})
        backup.was_restored = True  # The request that starts the VM is also the one for the restore.
        disk.roll_back(backup.capture, acknowledged=True)
    await heal(storm)
