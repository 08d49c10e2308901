"""Events that a pool must handle: an interrupted resync, an unmounted disk, a trim, and many new disks at once.

After `ManyDisks`, each server must have three to five of the twelve replicas.
"""

import asyncio
from collections import Counter
from typing import Final

from plasmacloud.base.errors import ExitCode
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import cut_power, restore_power
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_tick
from plasmacloud.lab.targets.vmc.layout import POOL
from plasmacloud.lab.targets.vmc.linux.disk_faults import HEAL_S, StorageFault, all_healthy
from plasmacloud.lab.targets.vmc.linux.expectations import ask_what_if, expect
from plasmacloud.lab.targets.vmc.rig import VmRig

_FILL_BYTES: Final = 16 << 20
"""What the guest's command ``fill`` writes."""
_WAIT_S: Final = 60.0
_MORE_VMS: Final = 5


def _allocated(rig: VmRig, machine: str, vm: str) -> int:
    """Return the space that a replica's root volume occupies, or 0 if it does not exist."""
    try:
        return rig.hosts.disk_file(machine, vm).stat().st_blocks * 512
    except (OSError, ValueError):
        return 0


async def _stop_server(rig: VmRig, machine: str, vm: str) -> None:
    """Kill a storage server, and let the guest write without it."""
    await rig.hosts.stop_server(machine)
    await rig.until(lambda: machine not in (rig.replicas(vm) or [machine]), what=f"{machine} is dropped")
    await all_tick(rig)


class InterruptedResync(StorageFault):
    """Restarts one of two storage servers, and cuts the power of the other as soon as the resync has been ordered."""

    name = names.RESYNC_INTERRUPTED

    async def inject(self, rig: VmRig) -> int:
        vm = rig.victim_vms[0]
        restarted, other = rig.replicas(vm)[:: 1 if rig.trial % 2 else -1]
        at_ns, before = rig.record_fault(self.name, restarted), _allocated(rig, restarted, vm)
        await _stop_server(rig, restarted, vm)
        rig.record_proof(self.name, landed=True, evidence=f"the server on {restarted} was killed and dropped")
        may_die = await ask_what_if(rig)
        expect(rig, "only-replica", other not in may_die, f"{other} had the only replica; may die: {may_die}")
        await rig.hosts.start_server(restarted)
        await rig.until(lambda: restarted in (rig.joining(vm), *rig.replicas(vm)), what="the resync begins")
        await asyncio.sleep(0.05 * ((rig.trial - 1) // 2))
        await cut_power(rig, names.POWER_OFF, [other])
        after = _allocated(rig, restarted, vm)
        expect(rig, "replica-kept", after >= 0.9 * before, f"the old replica had {before:,} bytes, and has {after:,}")
        await restore_power(rig, other)
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        await all_healthy(rig)


class UnmountedDisk(StorageFault):
    """Restarts a storage server on an empty mount point. The disk then returns, or in even trials is replaced."""

    name = names.DISK_UNMOUNTED
    cuts_power = False
    _machine = ""

    async def inject(self, rig: VmRig) -> int:
        machine = self._machine = rig.replicas(rig.victim_vms[0])[0]
        directory, at_ns = rig.hosts.pool_directory(machine), rig.record_fault(self.name, machine)
        await _stop_server(rig, machine, rig.victim_vms[0])
        directory.rename(directory.with_name(f"unmounted-{rig.trial}"))
        directory.mkdir()
        rig.record_proof(self.name, landed=True, evidence=f"the pool directory of {machine} is empty")
        rig.hosts.expect_exit(machine, POOL)
        await rig.hosts.start_server(machine)

        def exited() -> bool:
            return f"exited with status {ExitCode.CONFIG:d}" in rig.hosts.role(machine, POOL).problem

        async def decided() -> bool:
            return exited() or any(directory.iterdir())

        await rig.happens(decided, timeout=_WAIT_S)
        written = sorted(entry.name for entry in directory.iterdir())
        status = rig.hosts.role(machine, POOL)
        expect(
            rig, "refused", exited() and not written, f"the server wrote {written}: {status.problem or status.state}"
        )
        await rig.hosts.stop_server(machine)  # Otherwise the supervisor would try again after a minute.
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        directory = rig.hosts.pool_directory(self._machine)
        if rig.trial % 2:
            directory.rename(directory.with_name(f"mount-point-{rig.trial}"))
            directory.with_name(f"unmounted-{rig.trial}").rename(directory)
        else:
            rig.note(await rig.plasma("drive", "replaced", str(directory)))
        await rig.hosts.start_server(self._machine)
        await all_healthy(rig)


class Trim(StorageFault):
    """Lets the guest write a file, delete it and run ``fstrim``."""

    name = names.TRIM
    cuts_power = False

    async def inject(self, rig: VmRig) -> int:
        vm, machines = rig.victim_vms[0], rig.replicas(rig.victim_vms[0])
        at_ns, sizes = rig.record_fault(self.name, *machines), []
        for command in ("trim", "fill", "trim"):
            await rig.hosts.type(rig.victim, vm, command)
            sizes.append([_allocated(rig, machine, vm) for machine in machines])
        empty, filled, trimmed = sizes
        grew = all(then - now >= 0.9 * _FILL_BYTES for now, then in zip(empty, filled, strict=True))
        rig.record_proof(self.name, grew, f"the replicas grew from {empty} to {filled} bytes")
        freed = [then - now for then, now in zip(filled, trimmed, strict=True)]
        expect(rig, "trimmed", min(freed) >= 0.9 * _FILL_BYTES, f"fstrim freed {freed} bytes on {machines}")
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: the guest has deleted its file."""


class ManyDisks(StorageFault):
    """Launches five more VMs at once, so that their disks are placed and resynced at the same time."""

    name = names.MANY_DISKS
    cuts_power = False

    def _vms(self, rig: VmRig) -> list[str]:
        return [f"more{rig.trial}x{number}" for number in range(_MORE_VMS)]

    async def inject(self, rig: VmRig) -> int:
        at_ns, more, file = (
            rig.record_fault(self.name, *rig.hosts.storages),
            self._vms(rig),
            rig.hosts.data / "more.toml",
        )
        file.write_text("".join(f'[vm.{vm}]\nimage = "{names.IMAGE}"\ndisk = "128MiB"\n' for vm in more))
        rig.note(await rig.plasma("vm", "apply", str(file)))
        landed = await rig.store.until(lambda: all(len(rig.replicas(vm)) == 2 for vm in more), timeout=HEAL_S)
        rig.record_proof(self.name, landed, f"{len(more)} VMs were launched")
        counts = Counter(machine for vm in (*more, *rig.vms) for machine in rig.replicas(vm))
        even = landed and all(3 <= counts[machine] <= 5 for machine in rig.hosts.storages)
        expect(rig, "spread", even, f"replicas by machine: {dict(sorted(counts.items()))}")
        return at_ns

    async def undo(self, rig: VmRig) -> None:
        more = self._vms(rig)
        for vm in more:
            rig.note(await rig.plasma("vm", "delete", vm, "--force", "--purge"))
        await rig.until(lambda: not any(map(rig.owner, more)), what="the other VMs are deleted")
