"""Carries out a move between pools. Each step follows from the records, so repeating the request resumes a move.

CDs, UEFI variables and TPM state move with the disks. An interruption during the copy deletes the partial copy, and
after a later one nothing is copied again. The old pool deletes its disks whenever it is next online. A VM that has
never been started has nothing to copy, but its old pool must be online to confirm that.
"""

import asyncio
import secrets
import time
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from plasmacloud.base.units import format_duration, format_size
from plasmacloud.client import OutcomeUnknown, Txn, put, still_unknown
from plasmacloud.common.tasks.recorder import TaskRecorder, recording
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model import replica_status
from plasmacloud.vmc.model.admission import BLANK
from plasmacloud.vmc.model.inventory import InventoryReader, View, Vm
from plasmacloud.vmc.model.records import EXPORTS, OWNERS, VMS, VmSpec
from plasmacloud.vmc.model.snapshots import is_copy
from plasmacloud.vmc.model.storage_records import disk_name
from plasmacloud.vmc.model.store_identity import (
    read_store_id,
)
from plasmacloud.vmc.model.transactions import unchanged
from plasmacloud.vmc.model.vm_definitions import ORPHANS
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.moving import plan
from plasmacloud.vmc.service.moving.plan import IdleDisk
from plasmacloud.vmc.service.moving.staging import discard
from plasmacloud.vmc.service.requests.vm_requests import VmChange
from plasmacloud.vmc.service.snapshots.operations import Progress, no_progress, read_spec
from plasmacloud.vmc.service.snapshots.upload import content_of_disk, upload_for_new_vm
from plasmacloud.vmc.service.vms.reads import read_keys
from plasmacloud.vmc.storage.shared.disks.placement import Placement

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_SOURCE_S: Final = 30.0
"""How long the old pool may take to fence the last guest and to finish its work on the volumes."""
_TARGET_S, _TARGET_S_PER_GIB = 120.0, 30.0
"""How long the new pool may report no progress. It reports none while it creates a further volume."""
_MIN_POLL_S, _MAX_POLL_S = 0.05, 2.0


async def move_vm(
    client: "Client",
    vm: str,
    pool: str,
    tls: "TlsFiles | None",
    *,
    say: vms.Warn = None,
    progress: Progress = no_progress,
) -> VmChange:
    """Move all disks of a stopped VM to ``pool``, unless they are there already. Raises `PlasmaError`."""
    spec, _ = await read_spec(client, vm)
    if spec.pool != pool and pool not in (pools := (await vms.read_inventory(client)).pools):
        raise vms.NoSuchPool(f"the pool {pool!r} is offline or does not exist", hint=f"online: {', '.join(pools)}")
    async with recording(client, "move", vm, uuid=spec.uuid) as task:
        move = _Move(client, spec, pool, tls, task, say, progress)
        await move.run()
        task.result = f"moved from the pool {spec.pool} to {pool}" if spec.pool != pool else f"already in {pool}"
    return VmChange(name=vm, uuid=spec.uuid, warnings=move.warnings)


class _Move:
    """One attempt to move the VM ``spec``."""

    def __init__(
        self,
        client: "Client",
        spec: VmSpec,
        pool: str,
        tls: "TlsFiles | None",
        task: TaskRecorder,
        say: vms.Warn,
        progress: Progress,
    ) -> None:
        self._task, self._say = task, task.tee(say)
        self.warnings: list[str] = []
        self._client, self._spec, self._pool, self._tls, self._progress = client, spec, pool, tls, progress
        self._reader = InventoryReader()
        self._has_had_copy = False
        self._unknown: OutcomeUnknown | None = None
        self._status, self._status_since_s = "", time.monotonic()

    async def run(self) -> None:
        pause_s = _MIN_POLL_S
        while True:
            with still_unknown(self._unknown):
                if await self._step():
                    return
            await asyncio.sleep(pause_s)
            pause_s = min(_MAX_POLL_S, pause_s * 1.2)

    async def _step(self) -> bool:
        """Take the next step, and return whether the VM is in the new pool."""
        prefixes = (*vms.PREFIXES, *replica_status.PREFIXES, plan.snapshot_prefix(self._spec))
        view, name = await read_keys(self._client, *prefixes), self._spec.name
        placement = Placement(self._reader.read(view), replica_status.replica_status_in(view))
        inventory = placement.inventory
        vm = inventory.vms.get(name)
        if vm is None or vm.spec is None or vm.spec.uuid != self._spec.uuid or vm.spec.deleted:
            raise vms.Busy(f"{name} was renamed or deleted during its move", hint="see `plasma task list`")
        stagings = plan.staging_specs(inventory, vm.spec.uuid)
        if vm.spec.pool == self._pool:
            await discard(self._client, self._tls, view, inventory, stagings)
            return True
        try:
            plan.check_movable(view, placement, vm, self._pool)
        except vms.VmRuns:
            await discard(self._client, self._tls, view, inventory, stagings)
            raise
        if not vm.highest_generation and not is_copy(vm.spec):
            return await self._reassign(view, placement, vm.spec)
        if (source := plan.idle_disk(placement, vm)) is None:
            self._wait(f"the disk of {name} is not ready: {plan.describe_disk(placement, vm)}", _SOURCE_S)
            return False
        fingerprint = source.fingerprint(await read_store_id(self._client))
        current = [each for each in stagings if (each.pool, each.staging) == (self._pool, fingerprint)][:1]
        await discard(self._client, self._tls, view, inventory, [each for each in stagings if each not in current])
        if self._has_had_copy and not current:
            raise vms.Busy(f"the move of {name} was cancelled, or its disks have changed; it stays in {vm.spec.pool!r}")
        self._has_had_copy = True
        if current:
            return await self._finish(view, placement, source, inventory.vms[current[0].name])
        plan.check_servers(placement, source, self._pool)
        await self._upload(source, fingerprint)
        return False

    async def _reassign(self, view: View, placement: Placement, spec: VmSpec) -> bool:
        """Change the pool of a VM that has never been started, and so has no disk."""
        await self._check_no_forgotten_disk(placement, spec)
        images = {spec.image, *(each.image for each in spec.volumes if not each.deleted)} - {"", BLANK}
        record = placement.inventory.pools.get(self._pool)
        if missing := sorted(images.difference(record.images if record else ())):
            problem = f"{spec.name} has no disk yet, and the pool {self._pool!r} has no image {missing[0]!r}"
            raise vms.NoSuchImage(problem, hint="import the image there, or start and stop the VM first")
        moved = replace(spec.in_pool(self._pool), local_disk=False)
        await vms.create(self._client, plan.disks_only(moved, secrets.token_hex(3)), dry_run=True, exempt=True)
        compares = unchanged(view, VMS + spec.name, OWNERS + spec.name, EXPORTS + spec.name)
        return await self._commit(
            Txn().when(*compares).then(put(VMS + spec.name, rewrite(view[VMS + spec.name], moved)))
        )

    async def _check_no_forgotten_disk(self, placement: Placement, spec: VmSpec) -> None:
        """Raise `VmError` if the VM may have a disk from a first start that a restored store has forgotten."""
        for report in await self._client.get(ORPHANS, prefix=True, keys_only=True):
            disk = report.key.decode().rpartition("/")[2]
            if disk == disk_name(disk.rpartition("-")[0], spec.uuid):  # The VM may have had another name.
                raise vms.VmError(
                    f"{spec.name} has a disk that the store does not know, so it has not been moved",
                    hint=f"first run `plasma pool adopt {disk}`",
                )
        if spec.pool not in placement.inventory.pools:
            raise vms.NoSuchPool(
                f"the pool {spec.pool!r} is offline and may have a disk of {spec.name}, so it has not been moved",
                hint="start that pool; if it will not return, delete the VM and create it in the new pool",
            )

    async def _upload(self, source: IdleDisk, fingerprint: str) -> None:
        """Copy the data, and then create the staging VM. An interruption before that leaves nothing behind."""
        client, staging = self._client, plan.staging_spec(source, self._pool, secrets.token_hex(3), fingerprint)
        await vms.create(client, staging, dry_run=True, exempt=True, warn=self.warnings.append)
        servers = (await image_servers(client, self._pool, self._tls))[self._pool]
        async with open_disk(client, source.spec, self._tls, keep_checkpoint=False) as disk:
            if any(disk.sizes.get(volume) != size_bytes for volume, size_bytes in source.sizes.items()):
                raise vms.Busy(
                    f"the disks of {source.spec.name} are changing, so they were not moved", hint="try again"
                )

            def advanced(done_bytes: int, total_bytes: int) -> None:
                self._progress(done_bytes, total_bytes)
                self._task.expect(total_bytes)
                self._task.count(done_bytes)

            volumes = {volume: volume for volume in source.sizes}
            async with content_of_disk(disk, volumes, "move", "temporary, from a move", advanced) as content:
                self._say(f"copying {format_size(content.data_bytes)} to the pool {self._pool}")
                async with upload_for_new_vm(client, staging, servers, content) as (staging, record):
                    await vms.create(client, staging, also=lambda _: record, exempt=True)
        self._say(f"waiting for the pool to store the copy, which is listed as {staging.name} until the move ends")

    async def _finish(self, view: View, placement: Placement, source: IdleDisk, staging: Vm) -> bool:
        copy = plan.finished_copy(placement, staging)
        if copy is None or len(copy.copies.complete) < plan.needed_replicas(placement, source, self._pool):
            within_s = _TARGET_S + _TARGET_S_PER_GIB * (source.copies.total_bytes >> 30)
            self._wait(f"the copy in {self._pool!r} is not ready: {plan.describe_disk(placement, staging)}", within_s)
            return False
        return await self._commit(plan.exchange(view, source, copy))

    async def _commit(self, txn: Txn) -> bool:
        self._wait(f"the records of {self._spec.name} keep changing", _SOURCE_S)
        try:
            return (await self._client.txn(txn)).succeeded
        except OutcomeUnknown as error:
            self._unknown = error
            return False

    def _wait(self, status: str, within_s: float) -> None:
        """Give up once the same ``status`` has lasted for ``within_s``."""
        if status != self._status:
            self._status, self._status_since_s = status, time.monotonic()
            self._task.progress(status)
        if time.monotonic() > self._status_since_s + within_s:
            hint = f"{self._spec.name} stays in its pool; repeat the request to resume the move"
            raise vms.Busy(f"after {format_duration(within_s)}, {status}", hint=hint)
