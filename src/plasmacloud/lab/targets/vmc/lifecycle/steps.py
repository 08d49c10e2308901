"""The steps of `vm-lifecycle`. Each of six operations has two trials: a power cut in its middle, and one after it.

A run with fewer trials still performs all six operations, and draws the power cuts from its seed.
"""

import random
import re
import time
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from plasmacloud.base.waiting import wait_until
from plasmacloud.client.errors import ClientError
from plasmacloud.guests import uefi_ticker
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import cut_power, restore_power
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_in_sync
from plasmacloud.lab.targets.vmc.lifecycle.observations import RESTORES, Restore
from plasmacloud.lab.targets.vmc.lifecycle.rig import COMMAND_S, LifecycleRig
from plasmacloud.lab.targets.vmc.store_records import PREFIX
from plasmacloud.verify.events import CaughtUp, ServiceResumed, TrialBegan, WindowClosed

OPERATIONS: Final = ("install", "add-disk", "grow", "snapshot", "rollback", "clone")
CUTS: Final = tuple((operation, when) for operation in OPERATIONS for when in ("during", "after"))
VM: Final = "guest"
_SNAPSHOTS: Final = "/plasmacloud/vmc/snapshots/"
_MIB: Final = 1 << 20
_TICKS: Final = 10
_POLL_S: Final = 0.005


class _Step(msgspec.Struct, frozen=True, kw_only=True):
    """One command. It is under way once a record below ``key`` contains ``mark``."""

    words: tuple[str, ...]
    key: str = ""
    mark: str = ""
    vm: str = VM  # the VM that it results in
    new_disk: bool = False  # that VM's disk is created, and at first has only one replica


def draw(seed: int, trials: int) -> frozenset[tuple[str, str]]:
    """Return the power cuts of a run."""
    return frozenset(random.Random(seed).sample(CUTS, trials))


class Lifecycle:
    """Takes one guest through all operations."""

    def __init__(self, rig: LifecycleRig) -> None:
        self._rig = rig
        self._sizes = {"root": 8 * _MIB}
        self._snapshots: dict[str, Restore] = {}  # by name: what a boot from it must find
        self._trial = 0
        self._was_on = ""  # the guest's host when the trial began

    async def drive(self) -> None:
        """Run all trials. Raises `WaitTimeout` if the cluster does not recover enough to continue."""
        rig, cuts = self._rig, draw(self._rig.plan.seed, self._rig.plan.trials)
        await rig.start_all()
        await rig.until(lambda: len(rig.store.names("servers")) == len(names.HOSTS), what="all storage servers run")
        iso = rig.hosts.data / "installer.iso"
        iso.write_bytes(uefi_ticker.installer_iso())
        await rig.run("image", "import", str(iso), "--as", "installer")
        for operation in OPERATIONS:
            for when in [when for name, when in CUTS if name == operation and (name, when) in cuts] or [""]:
                rig.doing(f"{operation}, with a power cut {when} it" if when else operation)
                await getattr(self, f"_{operation.replace('-', '_')}")(when)
        rig.trial = 0
        rig.doing("finishing")

    async def _install(self, when: str) -> None:
        rig = self._rig
        if rig.vms:  # The guest has been installed once, so it only loses its CD.
            await self._perform(_Step(words=("vm", "cdrom", "eject", VM)), when)
            return
        rig.guests.watch(VM)
        words = ("vm", "create", "blank", VM, "--cdrom", "installer", "--firmware", "uefi", "--disk", "8MiB")
        await self._perform(_Step(words=(*words, "--memory", f"{uefi_ticker.MEMORY_MIB}MiB"), new_disk=True), when)
        await all_in_sync(rig)
        await rig.run("vm", "migrate", VM, "--with-disk")  # From now on, its host is also its disk's primary.

    async def _add_disk(self, when: str) -> None:
        disk, size_bytes = f"data{len(self._sizes)}", (1 + len(self._sizes)) * _MIB
        self._sizes[disk] = size_bytes
        words = ("vm", "disk", "create", VM, f"{size_bytes // _MIB}MiB", "--name", disk)
        await self._perform(_Step(words=words, key=f"{PREFIX}vms/{VM}", mark=disk), when)

    async def _grow(self, when: str) -> None:
        disk, size_bytes = "root" if when == "during" else "data1", max(self._sizes.values()) + 2 * _MIB
        self._sizes[disk] = size_bytes
        words = ("vm", "disk", "grow", VM, disk, f"{size_bytes // _MIB}MiB")
        await self._perform(_Step(words=words, key=f"{PREFIX}vms/{VM}", mark=f":{size_bytes}"), when)

    async def _snapshot(self, when: str) -> None:
        rig, name = self._rig, f"snapshot{len(self._snapshots) + 1}"
        least, used = rig.guests.newest[VM].counter, len(rig.guests.boots_of(VM)[-1].found)

        async def taken() -> None:
            await self._ticking(VM)
            self._snapshots[name] = Restore(VM, 0, least, rig.guests.newest[VM].counter, used)

        await self._perform(_Step(words=("vm", "snapshot", "create", VM, name), key=_SNAPSHOTS, mark=name), when, taken)

    async def _rollback(self, when: str) -> None:
        name = (min if when == "during" else max)(self._snapshots)
        await self._ticking(VM)
        self._expect(VM, self._snapshots[name])
        words = ("vm", "snapshot", "rollback", VM, name, "--force")
        await self._perform(_Step(words=words, key=f"{PREFIX}vms/{VM}", mark='"rollback":"[1-9]'), when)

    async def _clone(self, when: str) -> None:
        rig, name = self._rig, max(self._snapshots)
        clone = f"clone-{when or 'only'}"
        rig.guests.watch(clone)
        self._expect(clone, self._snapshots[name])
        words = ("vm", "clone", VM, clone, "--snapshot", name, "--start")
        await self._perform(_Step(words=words, key=f"{PREFIX}copies/{clone}", vm=clone, new_disk=True), when)
        await rig.run("vm", "delete", clone, "--force", "--purge")

    def _expect(self, vm: str, snapshot: Restore) -> None:
        index = len(self._rig.guests.boots_of(vm))
        self._rig.recorder.append(RESTORES, msgspec.structs.replace(snapshot, vm=vm, boot_index=index))

    async def _perform(self, step: _Step, when: str, done: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run a step with a power cut ``when`` it, or with none. ``done`` is called once its command has ended."""
        rig = self._rig
        if when:
            await self._begin_trial()
        boots, victim = len(rig.guests.boots_of(step.vm)), rig.host_of(VM)
        restarts = "rollback" in step.words or step.new_disk
        command = rig.begin(*step.words, avoiding=victim)
        if when == "during" and step.key:
            await self._until(lambda: self._has_begun(step), what=f"`plasma {command.name}` has begun")
        else:
            await rig.finish(command)
            if when == "during":
                victim = await self._installing()
            else:
                await self._ticking(step.vm, after_boots=boots if restarts else 0)
                if done is not None:
                    await done()
                await all_in_sync(rig)
                victim = rig.host_of(step.vm)
        rig.vms = (VM,)
        if not when:
            return
        interrupted = command.running
        boots = len(rig.guests.boots_of(VM))
        own_boots = len(rig.guests.boots_of(step.vm))
        at_ns = await cut_power(rig, names.POWER_OFF, [victim])
        is_only_replica = when == "during" and step.new_disk
        if is_only_replica:
            await rig.until(lambda: victim not in rig.store.names("alive"), what=f"{victim} has lost its lease")
            await restore_power(rig, victim)
        if when == "during" and step.key:
            await rig.finish(command, interrupted=interrupted)
        await self._ticking(step.vm, after_boots=own_boots)
        if step.vm != VM:
            await self._ticking(VM, after_boots=boots if victim == self._was_on else 0)
        rig.record(ServiceResumed, ok=True, waited_ms=(time.monotonic_ns() - at_ns) / 1e6)
        if when == "during" and done is not None:
            await done()
        await rig.inspect(step.vm, self._sizes, self._first_ticks(step.vm))
        await self._end_trial("" if is_only_replica else victim, step.vm)

    async def _begin_trial(self) -> None:
        rig = self._rig
        await rig.all_alive()
        if rig.vms:
            await all_in_sync(rig)
            await rig.until(
                lambda: rig.replicas(VM)[:1] == [rig.host_of(VM)] and len(rig.replicas(VM)) > 1,
                what="the guest's host has the primary replica",
            )
            await self._ticking(VM)
        self._was_on = rig.host_of(VM)
        self._trial += 1
        rig.trial = rig.workload.trial = rig.progress.trial = self._trial
        leader = await rig.store_leader()
        rig.record(TrialBegan, leader=leader, leader_member=names.HOSTS.index(leader) + 1, term=self._trial)

    async def _end_trial(self, victim: str, vm: str) -> None:
        rig, began_ns = self._rig, time.monotonic_ns()
        rig.record(WindowClosed)
        rig.workload.file_ticks([vm])
        rig.recorder.flush()
        if victim:
            await restore_power(rig, victim)
        await rig.all_members()
        await rig.all_alive()
        rig.record(CaughtUp, ok=True, revision=self._trial, waited_ms=(time.monotonic_ns() - began_ns) / 1e6)
        rig.record_ends()

    def _first_ticks(self, vm: str) -> dict[int, int]:
        """Return, by position, the latest tick at which each disk was first written. A rollback can empty one."""
        first: dict[int, int] = {}
        for boot in self._rig.guests.boots:
            used = [tick for _, tick in boot.found if tick]
            if boot.vm in (VM, vm):
                first |= dict.fromkeys(range(len(used), len(boot.found)), min(used, default=0) + 1)
        return first

    async def _installing(self) -> str:
        """Wait until the installer runs, and return its host."""
        rig = self._rig

        async def has_started() -> bool:
            return any(b"installing" in rig.hosts.console(host, VM) for host in names.HOSTS)

        await self._until(has_started, what="the installer runs")
        return rig.host_of(VM)

    async def _has_begun(self, step: _Step) -> bool:
        try:
            found = await self._rig.client.get(step.key, prefix=True)
        except ClientError:
            return False
        return any(re.search(step.mark.encode(), kv.value) for kv in found)

    async def _until(self, condition: Callable[[], Awaitable[bool]], *, what: str) -> None:
        """Poll much faster than the rig does, so that the power cut falls inside a short operation."""
        if not await wait_until(condition, COMMAND_S, _POLL_S):
            raise WaitTimeout(f"timed out after {COMMAND_S:g} s waiting for: {what}")

    async def _ticking(self, vm: str, *, after_boots: int = 0) -> None:
        """Wait until a VM has booted more than ``after_boots`` times, and has then written some more ticks."""
        guests = self._rig.guests
        booted = await guests.wait(lambda: guests.newest[vm].boot > after_boots, timeout=COMMAND_S)
        wanted = guests.seen[vm] + _TICKS
        if not booted or not await guests.wait(lambda: guests.seen[vm] >= wanted, timeout=COMMAND_S):
            raise WaitTimeout(f"{vm} was not writing within {COMMAND_S:g} s", hint=f"see {self._rig.directory}/logs")
