"""Rolls a VM's volumes back to a snapshot.

The request is one write of `VmSpec.rollback`. From then on the pool finishes it, also after a failover, and the VM
cannot start before that. Everything that could make it fail is checked before the VM is touched.
"""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.client import Txn, mod_revision, put
from plasmacloud.client.errors import after_commit
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.devices import CD_PREFIX, ROOT_DISK, TPM_VOLUME, VARIABLES_VOLUMES
from plasmacloud.vmc.model.live_restores import LiveRestore
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS, Owner, Phase, VmSpec, decode_record
from plasmacloud.vmc.model.snapshots import MASK_PREFIX, Snapshot, next_rollback, rollback_number
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.disk_reader import find_copies, on_primary, refuse_during_rollback
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.record_changes import watching
from plasmacloud.vmc.service.snapshots.operations import find_snapshot, read_spec
from plasmacloud.vmc.service.vms.errors import check_writable, refuse_if_protected
from plasmacloud.vmc.storage.shared.images.connection import Connection, ImageEndpoint, ask
from plasmacloud.vmc.storage.shared.images.protocol import CheckRollback
from plasmacloud.vmc.tasks.goals import record_vm_request

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_STOP_S: Final = 60.0


class RollbackPending(PlasmaError):
    """The wait has timed out. The request is stored, and the pool is still carrying it out."""

    exit_code = ExitCode.FAILED


async def request_rollback(
    client: "Client", vm: str, name: str, tls: "TlsFiles | None", *, force: bool = False, start: bool = False
) -> VmSpec:
    """Request a rollback, and return the spec that was written. Raises `PlasmaError`.

    A running VM needs ``force``, and is powered off first. It starts again afterwards, as any VM does with ``start``.
    """
    spec, _ = await read_spec(client, vm)
    refuse_if_protected(spec)
    check_writable(spec)
    snapshot = await find_snapshot(client, spec, name)
    runs = not await _is_stopped(client, vm)
    if runs and not force:
        hint = f"stop {vm} first, or force the rollback, which powers it off and starts it again"
        raise vms.VmRuns(f"{vm} is running", hint=hint)
    await _check(client, spec, snapshot, tls)
    start |= runs and spec.running
    if not runs and not spec.running:
        return await _request_once_stopped(client, spec, snapshot, start=start)
    await vms.stop(client, vm, force=True)
    with after_commit():
        return await _request_once_stopped(client, spec, snapshot, start=start)


async def request_live_restore(client: "Client", spec: VmSpec, source: LiveRestore, also: Txn) -> VmSpec:
    """Request a stopped VM's rollback to a backup and its start, together with ``also``. Raises `PlasmaError`."""
    return await _request_once_stopped(client, spec, source, start=True, also=also)


async def _request_once_stopped(
    client: "Client", spec: VmSpec, source: Snapshot | LiveRestore, *, start: bool, also: Txn | None = None
) -> VmSpec:
    vm, snapshot = spec.name, source if isinstance(source, Snapshot) else None
    name, source_id = (source.name, source.id) if isinstance(source, Snapshot) else (source.backup_name, str(source))
    deadline = time.monotonic() + _STOP_S
    async with watching(client, VMS + vm, OWNERS + vm) as changed:
        while time.monotonic() < deadline:
            now, revision = await read_spec(client, vm)
            was_used = (now.starts, now.last_rollback) != (spec.starts, spec.last_rollback)
            if now.uuid != spec.uuid or now.running or (snapshot and snapshot.is_patch and (was_used or spec.running)):
                raise vms.Busy(f"{vm} was started or replaced meanwhile, and has not been rolled back")
            refuse_if_protected(now)
            if await _is_stopped(client, vm):
                _, copies = await find_copies(client, now)
                latest = max(now.rollback, copies.restoring, copies.restored, key=rollback_number)
                rollback = next_rollback(latest, source_id, time.time_ns() // 10**6)
                check_writable(now)
                wanted = msgspec.structs.replace(now, rollback=rollback, last_rollback=rollback)
                if start:
                    wanted = msgspec.structs.replace(
                        wanted, running=True, force=False, paused=False, starts=now.starts + 1
                    )
                if snapshot is not None:
                    await find_snapshot(client, spec, name)
                stored = (await client.get(VMS + vm)).first
                txn = (
                    (also or Txn())
                    .when(mod_revision(VMS + vm) == revision)
                    .then(put(VMS + vm, rewrite(stored, wanted)))
                )
                if (await client.txn(txn)).succeeded:
                    return await record_vm_request(client, "rollback", wanted, f"rollback to {name} requested")
            await changed()
    hint = f"try again once it has stopped; it stays off until `plasma vm start {vm}`"
    raise vms.Busy(f"{vm} is still stopping, and has not been rolled back", hint=hint)


async def is_rolled_back(client: "Client", ordered: VmSpec) -> bool:
    """Return whether the rollback that ``ordered`` requests is complete on every in-sync replica."""
    return (await find_copies(client, ordered))[1].restored == ordered.rollback


async def await_rollback(
    client: "Client", ordered: VmSpec, within_s: float, tell: Callable[[str], None] = lambda _: None
) -> None:
    """Wait for a rollback, passing the pool's messages to ``tell``. Each new message restarts the timeout."""
    deadline, told = time.monotonic() + within_s, {""}
    async with watching(client, COPIES + ordered.disk, EXPORTS + ordered.name) as changed:
        while not await is_rolled_back(client, ordered):
            stored = (await client.get(EXPORTS + ordered.name)).first
            message = "" if stored is None else decode_record(stored.value, Export).problem
            if message not in told:
                told.add(message)
                deadline = time.monotonic() + within_s
                tell(message)
            if time.monotonic() > deadline:
                raise RollbackPending(
                    f"the rollback of {ordered.name} has made no progress for {format_duration(within_s)}",
                    hint=f"it continues, and the VM cannot start before it ends; see `plasma vm show {ordered.name}`",
                )
            await changed()


def check_volumes(spec: VmSpec, snapshot: Snapshot, copies: Copies) -> None:
    """Raise `VmError` unless the VM still has room for each disk of the snapshot.

    Leaving one out would restore half of a file system that spans several. CDs and firmware state do not count.
    """
    sizes = copies.sizes
    deleted = {volume.name for volume in spec.volumes if volume.deleted}
    for volume, size_bytes in snapshot.sizes.items():
        if volume.startswith((CD_PREFIX, MASK_PREFIX)) or volume in (TPM_VOLUME, *VARIABLES_VOLUMES.values()):
            continue
        if volume in deleted or sizes.get(volume, 0) < size_bytes:
            raise vms.VmError(
                f"the snapshot {snapshot.name} has the disk {volume or ROOT_DISK} of {format_size(size_bytes)}, "
                f"which {spec.name} no longer has",
                hint="add a disk of that name and size again, or clone the snapshot",
            )


async def _check(client: "Client", spec: VmSpec, snapshot: Snapshot, tls: "TlsFiles | None") -> None:
    async def attempt(primary: ImageEndpoint, _disk: str) -> None:
        _, copies = await find_copies(client, spec)
        check_volumes(spec, snapshot, copies)
        async with Connection(primary) as connection:
            needed = (await connection.ask(CheckRollback(id=snapshot.id, reports=True))).total_bytes
        for place in (await image_servers(client, spec.pool, tls))[spec.pool]:
            if place.server in copies.synced:
                await ask(place, CheckRollback(id=snapshot.id, size_bytes=needed))

    if snapshot.is_patch:
        await refuse_during_rollback(client, spec)
    await on_primary(client, spec, tls, attempt)


async def _is_stopped(client: "Client", vm: str) -> bool:
    stored = (await client.get(OWNERS + vm)).first
    return stored is None or decode_record(stored.value, Owner).phase in (Phase.STOPPED, Phase.FAILED)
