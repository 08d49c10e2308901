"""The server of an RBD pool on one host: watches the records, and executes the `steps` of each disk in its own task."""

import asyncio
import functools
import time
from collections.abc import Sequence
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all, run_until_first_ends
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.vmc.model.grants import Instance
from plasmacloud.vmc.model.invariant_alerts import refuse
from plasmacloud.vmc.model.invariants import Grounds, judge
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS
from plasmacloud.vmc.storage.rbd import steps
from plasmacloud.vmc.storage.rbd.contents import PoolContents
from plasmacloud.vmc.storage.rbd.definitions import Definitions
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.rbd.primary import Primary
from plasmacloud.vmc.storage.rbd.registration import Registration
from plasmacloud.vmc.storage.shared.ceph import fence
from plasmacloud.vmc.storage.shared.ceph.client_ledger import forget_dead_clients
from plasmacloud.vmc.storage.shared.disks.record_view import RecordView, vm_of
from plasmacloud.vmc.storage.shared.disks.steps import Vm, Write, report_problem
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec
from plasmacloud.vmc.storage.shared.error_throttle import ErrorThrottle
from plasmacloud.vmc.storage.shared.workers import in_thread

_POLL_S: Final = 1.0
_RETRY_S: Final = 0.5
_BLOCKLIST_S: Final = 30.0

log = get_logger("pool")


class RbdServer:
    def __init__(self, pool: RbdPool, contents: PoolContents, registration: Registration) -> None:
        self._pool, self._contents, self._registration = pool, contents, registration
        self._records = RecordView(pool.client, None)
        self._primaries: dict[str, Primary] = {}  # by disk
        self._working: dict[str, asyncio.Task[None]] = {}  # by disk
        self._due: set[str] = set()  # the disks to check next
        self._unclaimed: dict[str, str] = {}  # by disk without a `Copies` record: the name of its VM
        self._wake = asyncio.Event()
        pool.changed = self._mark_due

    async def run(self) -> None:
        """Serve until cancelled. Raises `ClientError` if the initial read of the store fails."""
        async with self._pool.client.mirror([COPIES, EXPORTS, OWNERS, VMS]) as mirror:
            self._records.mirror = mirror
            mirror.subscribe(self._records_changed)
            self._registration.changed = lambda: self._records_changed(list(mirror.current))
            try:
                await run_until_first_ends(
                    self._dispatch(), self._watch_blocklist(), Definitions(self._pool, self._vm).run()
                )
            finally:
                await cancel_all(*self._working.values())
                await asyncio.gather(*(primary.cancel_work() for primary in self._primaries.values()))

    def disk_of(self, instance: Instance) -> str | None:
        """Return the disk of an instance, if its last known owner is this host."""
        owned = self._registration.host, instance.uuid, instance.generation
        for vm in self._records.vms(instance.vm):
            if vm.owner is not None and (vm.owner.host, vm.uuid, vm.owner.generation) == owned:
                return vm.disk
        return None

    def _records_changed(self, keys: Sequence[str]) -> None:
        for key in keys:
            if key.startswith(COPIES):
                self._mark_due(key.removeprefix(COPIES))
            else:
                for vm in self._records.vms(vm_of(key)):
                    self._mark_due(vm.disk or "")
                    if vm.disk and vm.copies is None and vm.spec and vm.spec.pool == self._pool.config.name:
                        self._unclaimed[vm.disk] = vm.name

    def _mark_due(self, disk: str) -> None:
        self._due.add(disk)
        self._wake.set()

    def _vm(self, disk: str) -> Vm:
        """Return the records that belong to a disk. Its VM may have been renamed or deleted."""
        copies = self._records.copies(COPIES + disk)
        name = copies.vm if copies else self._unclaimed.get(disk) or vm_of(COPIES + disk)
        vm = next((vm for vm in self._records.vms(name) if vm.disk == disk), Vm(name=name, copies=copies))
        if copies is not None or vm.owner is None:
            self._unclaimed.pop(disk, None)
        return vm

    async def _dispatch(self) -> None:
        all_at = 0.0
        while True:
            self._wake.clear()
            if time.monotonic() >= all_at:
                all_at = time.monotonic() + _POLL_S
                self._due.update(self._primaries)
            due, self._due = self._due - self._working.keys(), set()  # A running task looks again before it ends.
            for disk in due:
                self._working[disk] = asyncio.create_task(self._work(disk))
            await wait_for_event(self._wake, _POLL_S)

    async def _work(self, disk: str) -> None:
        """Execute steps until nothing is left to do for this disk."""
        errors = ErrorThrottle(f"serve the disk {disk}")
        try:
            while True:
                try:
                    if not await self._step(disk):
                        return errors.succeeded()
                except (PlasmaError, OSError) as error:
                    errors.failed(str(error))
                    await self._report(self._vm(disk), str(error))
                    await asyncio.sleep(_RETRY_S)
        except Exception:
            log.error("internal error in the task of a disk", disk=disk, exc_info=True)
        finally:
            del self._working[disk]

    async def _step(self, disk: str) -> bool:
        """Execute one step, and return whether there was any."""
        vm, view, primary = self._vm(disk), self._registration.view, self._primaries.get(disk)
        term = vm.copies.term if vm.copies is not None and vm.copies.server == view.name else None
        if primary is not None and primary.term != term:
            self._primaries.pop(disk).resign()
            return True
        if term is None:
            return await self._store(vm, steps.claim(vm, view))
        if primary is None:
            primary = self._primaries[disk] = Primary(self._pool, self._contents, disk, term)
        if primary.disk.needs_takeover:
            await primary.take_over()
            return True
        step = steps.next_step(vm, primary.state(vm), view)
        if not isinstance(step, steps.Action):
            return await self._store(vm, step)
        await primary.execute(step, vm)
        return True

    async def _store(self, vm: Vm, step: steps.Commit | AmendSpec | Write | None) -> bool:
        """Write a record, provided that the disk's primary and the VM's owner are still as they were read."""
        if step is None:
            return False
        key = f"{COPIES}{vm.disk}"
        seen = map(self._records.as_seen, (key, OWNERS + vm.name))
        if isinstance(step, steps.Commit):
            if violation := judge(vm.name, vm.copies, step.copies, Grounds(may_delete=vm.may_be_removed)):
                await refuse(self._pool.client, violation)
            await self._records.put(key, step.copies, *seen)
        elif isinstance(step, AmendSpec):
            await self._records.put(VMS + vm.name, step.spec, self._records.as_seen(VMS + vm.name), *seen)
        elif await self._records.put(EXPORTS + vm.name, step.export, *seen) and step.export.name:
            log.info("opened a disk in Ceph", export=step.export.name, fenced=",".join(step.export.closed))
        return True

    async def _report(self, vm: Vm, problem: str) -> None:
        """Say why a VM waits. A proof that has been published remains true, and is kept."""
        if vm.owner is None or vm.copies is None or vm.copies.server != self._pool.server:
            return
        if vm.export is None or vm.export.generation < vm.owner.generation or vm.copies.deleted:
            await self._store(vm, report_problem(vm, problem))

    async def _watch_blocklist(self) -> None:
        """Reconnect the guests that someone else has blocklisted, and remove the entries of dead clients."""
        pool, known, errors = self._pool, set[str](), ErrorThrottle("check Ceph's blocklist")
        while True:
            await asyncio.sleep(_BLOCKLIST_S)
            try:
                listed = set(await in_thread(fence.read_blocklist, pool.ceph))
                for disk in tuple(pool.disks.values()) if listed - known else ():
                    if disk.record.open_generation:
                        await disk.update(functools.partial(fence.reconnect_guests, blocklisted=listed - known))
                known = listed
                await in_thread(forget_dead_clients, pool.ceph, pool.directory, listed, time.time())
                errors.succeeded()
            except (PlasmaError, OSError) as error:
                errors.failed(str(error))
