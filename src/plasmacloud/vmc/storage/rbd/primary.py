"""Executes the actions of `steps` for one disk. Work on its volumes runs in the background, and delays no fence."""

import asyncio
import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.model.records import COPIES, VmSpec, decode_record
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.rbd.contents import PoolContents
from plasmacloud.vmc.storage.rbd.definitions import delete_definition
from plasmacloud.vmc.storage.rbd.disk import RbdDisk
from plasmacloud.vmc.storage.rbd.pool import RbdPool
from plasmacloud.vmc.storage.rbd.steps import Action, DiskState
from plasmacloud.vmc.storage.shared.disks.steps import Vm
from plasmacloud.vmc.storage.shared.workers import in_thread

_RETRY_S: Final = 2.0

log = get_logger("pool")


class Primary:
    """This server's role for the disk ``name`` during one `Copies.term`. Methods raise `PlasmaError` or `OSError`."""

    def __init__(self, pool: RbdPool, contents: PoolContents, name: str, term: int) -> None:
        self.disk = RbdDisk(pool, name)
        self.term = term
        self._pool, self._contents = pool, contents
        self._work: asyncio.Task[None] | None = None
        self._is_removed = False
        self._progress = self._problem = ""
        self._retry_at = 0.0

    async def take_over(self) -> None:
        """Begin a term in Ceph, which revokes the writers of all earlier ones."""
        self.resign()
        self.disk = RbdDisk(self._pool, self.disk.name)  # Operations that hold the previous object can change nothing.
        await self.disk.take_over(self._is_primary)
        self._pool.disks[self.disk.name] = self.disk

    def resign(self) -> None:
        """End the term at once. A call that still runs is fenced by the next term."""
        self._pool.disks.pop(self.disk.name, None)
        if self._work is not None:
            self._work.cancel()

    def state(self, vm: Vm) -> DiskState:
        record, spec = self.disk.record, vm.current_spec
        has_work = spec is not None and not spec.deleted and self._contents.has_work(spec, record)
        if not has_work:
            self._problem = ""
        return DiskState(
            record=record,
            needs_grant=self.disk.needs_grant(record.open_generation),
            has_work=has_work,
            is_working=self._work is not None and not self._work.done(),
            is_removed=self._is_removed,
            progress=self._progress,
            problem=self._problem,
            may_retry=time.monotonic() >= self._retry_at,
        )

    async def execute(self, action: Action, vm: Vm) -> None:
        disk = self.disk
        match action:
            case Action.ADVANCE if vm.owner and vm.copies:
                await disk.advance(vm.owner.generation, vm.copies.since_ns, has_host=bool(vm.owner.host))
            case Action.CLOSE:
                await disk.close()
            case Action.FENCE:
                await disk.fence()
            case Action.OPEN:
                await disk.open(disk.record.generation)
            case Action.GRANT:
                await disk.grant(disk.record.open_generation)
            case Action.WORK if vm.spec:
                self._work = asyncio.create_task(self._change_volumes(vm.spec))
            case Action.REMOVE:
                await self.cancel_work()
                await disk.close()
                await self._contents.remove(disk)
                await in_thread(delete_definition, self._pool.ceph, disk.name)
                await disk.update(lambda it: replace(it, generation=0, fenced_generation=0, restored="", restoring=""))
                self._is_removed = True
                log.info("deleted a disk", disk=disk.name)

    async def _is_primary(self) -> bool:
        stored = (await self._pool.client.get(COPIES + self.disk.name)).first
        return stored is not None and decode_record(stored.value, Copies).server == self._pool.server

    async def cancel_work(self) -> None:
        if self._work is not None:
            await cancel_all(self._work)

    async def _change_volumes(self, spec: VmSpec) -> None:
        try:
            await self._contents.work(self.disk, spec, self._report)
            self._problem = ""
        except Exception as error:
            if str(error) != self._problem:
                is_bug = not isinstance(error, PlasmaError | OSError)
                log.warning("cannot change a volume; retrying", disk=spec.disk, problem=str(error), exc_info=is_bug)
            self._problem, self._retry_at = str(error), time.monotonic() + _RETRY_S
        finally:
            self._report("")

    def _report(self, progress: str) -> None:
        self._progress = progress
        self._pool.changed(self.disk.name)
