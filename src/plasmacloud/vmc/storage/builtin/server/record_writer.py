"""Writes the records that a storage server has decided on, provided that the reasons for them still hold."""

import contextlib
import time

from plasmacloud.base.logging import get_logger
from plasmacloud.client.ops import Compare
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.model.store_identity import ROLLBACK_MARK
from plasmacloud.vmc.storage.builtin.decisions.state import Commit
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle
from plasmacloud.vmc.storage.shared.disks.record_view import RecordView
from plasmacloud.vmc.storage.shared.disks.steps import Vm, Write
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec

log = get_logger("pool")


class RecordWriter:
    def __init__(self, server: str, records: RecordView) -> None:
        self._server, self._records = server, records

    async def publish(self, vm: Vm, export: Export, seen: list[Compare], began: float) -> None:
        if await self._records.put(EXPORTS + vm.name, export, *seen) and export.name:
            took_ms = round((time.perf_counter() - began) * 1000, 1)
            log.info("opened the NBD export of a disk", export=export.name, closed=",".join(export.closed), ms=took_ms)

    def conditions(self, vm: Vm, step: Write | Commit | AmendSpec) -> list[Compare]:
        """Return the compare-and-swap conditions of a step's write. Call this before any await after the decision."""
        if isinstance(step, AmendSpec):
            return [self._records.as_seen(VMS + vm.name)]
        # The export record of a replaced primary would prove no fence. A first record must not follow a rename.
        needs_owner = isinstance(step, Commit) and (step.takes_over or vm.copies is None)
        keys = (f"{COPIES}{vm.disk}", ROLLBACK_MARK, *[OWNERS + vm.name] * needs_owner)
        return [self._records.as_seen(key) for key in keys]

    async def commit(self, vm: Vm, disk: DiskHandle, step: Commit, seen: list[Compare], incarnation: str) -> None:
        copies, before = step.copies, vm.copies
        if not await self._records.put(COPIES + disk.name, copies if copies.holders else None, *seen):
            return
        fields = {"disk": disk.name, "epoch": copies.epoch}
        if copies.server == self._server:
            with contextlib.suppress(ConnectionError):  # The next worker begins a new term.
                await disk.run(Disk.committed, incarnation, before, copies)
        if self._server in copies.diverged and before is not None and self._server not in before.diverged:
            log.error("the local replica has writes that the primary lacks; it is kept, see `plasma vm show`", **fields)
        elif step.takes_over and copies.server == self._server:
            log.warning("taking over as the primary of a disk", **fields, before=copies.before)
        elif step.takes_over:
            log.info("handing the primary role of a disk to another server", **fields, to=copies.server)
        elif before is not None and before.joining in copies.synced:
            log.info("the secondary replica is in sync", **fields, server=before.joining)
        elif before is not None and not copies.deleted and (dropped := set(before.synced) - set(copies.synced)):
            log.info("secondary replicas are no longer kept in sync", **fields, servers=",".join(sorted(dropped)))
