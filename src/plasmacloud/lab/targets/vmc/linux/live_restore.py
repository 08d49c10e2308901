"""Restores the deleted VM live from a throttled destination, and cuts the power of its host and primary halfway."""

import asyncio
import fcntl
import os
import signal
import time
from pathlib import Path
from typing import Final

from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import cut_power, restore_power
from plasmacloud.lab.targets.vmc.linux.disk_faults import HEAL_S, StorageFault, all_healthy
from plasmacloud.lab.targets.vmc.linux.expectations import expect
from plasmacloud.lab.targets.vmc.linux.faults import PrimaryPowerCut
from plasmacloud.lab.targets.vmc.rig import VmRig

_CHUNK_S: Final = 1.5
_RESTORING: Final = "restoring from the backup"


class _Throttle:
    """Lets one chunk be opened every `interval_s`. The opening of a file waits for the lab to give up its lease."""

    def __init__(self, folder: Path) -> None:
        self.held = [os.open(path, os.O_RDONLY) for path in folder.glob("**/vms/*/chunks/*/*")]
        self.total, self.interval_s = len(self.held), _CHUNK_S
        for descriptor in self.held:
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # Unlike SIGIO, this signal is ignored.
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)

    async def run(self) -> None:
        wanted: dict[int, None] = {}  # in the order of the requests
        try:
            while True:
                await asyncio.sleep(self.interval_s)
                wanted |= {it: None for it in self.held if fcntl.fcntl(it, fcntl.F_GETLEASE) != fcntl.F_WRLCK}
                for descriptor in list(wanted)[:1]:
                    del wanted[descriptor]
                    self.held.remove(descriptor)
                    os.close(descriptor)
        finally:
            for descriptor in self.held:
                os.close(descriptor)


async def run_command(rig: VmRig, *arguments: str) -> str:
    rig.note(transcript := await rig.plasma(*arguments))
    if not transcript.endswith("\nexit status 0"):
        raise WaitTimeout(f"a command has failed: {' '.join(transcript.split())}")
    return transcript


async def add_destination(rig: VmRig) -> None:
    (rig.hosts.data / "nas").mkdir()
    await run_command(rig, "backup", "key", key := str(rig.hosts.data / "nas.key"))
    await run_command(rig, "backup", "destination", "create", "default", str(rig.hosts.data / "nas"), "--key-file", key)


class InterruptedLiveRestore(StorageFault):
    name = names.LIVE_RESTORE

    async def prepare(self, rig: VmRig) -> None:
        await add_destination(rig)

    async def inject(self, rig: VmRig) -> int:
        (vm,), at_ns = rig.vms, rig.record_fault(self.name, rig.victim)
        await run_command(rig, "vm", "stop", vm, "--force")
        await run_command(rig, "vm", "backup", "create", vm)
        await run_command(rig, "vm", "delete", vm, "--force", "--purge")
        await rig.until(lambda: not rig.store.names("copies"), what="the disk is deleted")
        throttle = _Throttle(rig.hosts.data / "nas")
        throttling, began_s = asyncio.create_task(throttle.run()), time.monotonic()
        try:
            await run_command(rig, "vm", "backup", "restore", vm, "--live")
            rig.note(f"{vm} ran after {time.monotonic() - began_s:.1f} s")
            await rig.all_settled(timeout=HEAL_S)
            throttle.interval_s *= 5  # The guest has booted, and the rest must outlast two migrations on a slow host.
            await run_command(rig, "vm", "migrate", vm)
            await PrimaryPowerCut().arrange(rig)
            shown, listed = await run_command(rig, "vm", "show", vm), await run_command(rig, "vm", "backup", "list", vm)
            expect(rig, "status", _RESTORING in shown and "live restore" in listed, "it shows the restore and the hold")
            machine, left = rig.host_of(vm), len(throttle.held)
            evidence = f"the guest commits on {machine}, and {left} of {throttle.total} chunks are unread"
            rig.record_proof(self.name, left > 0, evidence)
            await cut_power(rig, names.POWER_OFF, [machine])
            throttle.interval_s = _CHUNK_S
            await rig.until(lambda: rig.host_of(vm) not in ("", machine), what=f"{vm} fails over")
            await rig.all_settled(timeout=HEAL_S)
        finally:
            throttling.cancel()
        await rig.until(lambda: not rig.is_restoring(vm), timeout=HEAL_S, what="the restore ends without that machine")
        expect(
            rig,
            "released",
            "live restore" not in await run_command(rig, "vm", "backup", "list", vm),
            "the hold has ended",
        )
        await restore_power(rig, machine)
        await all_healthy(rig)
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: the cluster is whole again."""
