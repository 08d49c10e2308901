"""Rolls a VM's volumes back to a snapshot.

The request is one write of `VmSpec.rollback`. From then on the pool finishes it, also after a failover, and the VM
cannot start before that. Everything that could make it fail is checked before the VM is touched, except for the
snapshot of its last state, which can be taken only once its guest has ended.
"""

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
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
from plasmacloud.vmc.model.snapshots import MASK_PREFIX, Snapshot, is_rollback_pending, next_rollback, rollback_number
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.model.trash import undo_snapshot_name
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.disk_reader import find_copies, on_primary, refuse_during_rollback
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.record_changes import watching
from plasmacloud.vmc.service.snapshots.operations import find_snapshot, read_spec
from plasmacloud.vmc.service.snapshots.undo import check_undo, keeping
from plasmacloud.vmc.service.vms.errors import NO_UNDO, CannotUndo, check_writable, refuse_if_protected
from plasmacloud.vmc.storage.shared.images.connection import Connection, ImageEndpoint, ask
from plasmacloud.vmc.storage.shared.images.protocol import CheckRollback, ImageRefused
from plasmacloud.vmc.tasks.goals import record_vm_request

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_STOP_S: Final = 60.0

Admit = Callable[[VmSpec], Awaitable[tuple[VmSpec, Txn]]]
"""Checks a spec that is about to be written, and returns its final form with the transaction that must go with it."""


class RollbackPending(PlasmaError):
    """The wait has timed out. The request is stored, and the pool is still carrying it out."""

    exit_code = ExitCode.FAILED


async def request_rollback(
    client: "Client",
    vm: str,
    name: str,
    tls: "TlsFiles | None",
    *,
    force: bool = False,
    start: bool = False,
    undo: bool = True,
    say: Callable[[str], None] = lambda _: None,
) -> VmSpec:
    """Request a rollback, and return the spec that was written. Raises `PlasmaError`.

    A running VM needs ``force``, and is powered off first. It starts again afterwards, as any VM does with ``start``.
    With ``undo``, its last state is kept in a snapshot that expires, whose name ``say`` learns.
    """
    spec, _ = await read_spec(client, vm)
    refuse_if_protected(spec)
    check_writable(spec)
    snapshot = await find_snapshot(client, spec, name)
    runs = not await is_stopped(client, vm)
    if runs and not force:
        hint = f"stop {vm} first, or force the rollback, which powers it off and starts it again"
        raise vms.VmRuns(f"{vm} is running", hint=hint)
    await _check(client, spec, snapshot, tls)
    if undo:
        await check_undo(client, spec, NO_UNDO)
    start |= runs and spec.running

    async def request() -> VmSpec:
        purpose = "a restore in place" if snapshot.is_upload else f"the rollback to {name}"
        async with _keeping_state(client, spec, purpose, tls, say, undo=undo) as is_kept:
            if is_kept:
                try:
                    await _check(client, spec, snapshot, tls)  # The new snapshot may have taken the space.
                except ImageRefused as error:
                    raise CannotUndo(vm, str(error), NO_UNDO) from error
            return await _request_once_stopped(client, spec, snapshot, start=start, is_kept=is_kept)

    if not runs and not spec.running:
        return await request()
    await vms.stop(client, vm, force=True)
    with after_commit():
        try:
            return await request()
        except CannotUndo as error:
            if runs and spec.running:
                await vms.start(client, vm)
                error.hint = f"{vm} was powered off, and is starting again; {error.hint}"
            raise


async def request_live_restore(
    client: "Client",
    spec: VmSpec,
    source: LiveRestore,
    admit: Admit,
    tls: "TlsFiles | None" = None,
    *,
    undo: bool = True,
    say: Callable[[str], None] = lambda _: None,
) -> VmSpec:
    """Request a stopped VM's rollback to a backup and its start. Raises `PlasmaError`."""
    async with _keeping_state(client, spec, "a live restore in place", tls, say, undo=undo) as is_kept:
        return await _request_once_stopped(client, spec, source, start=True, is_kept=is_kept, admit=admit)


@contextlib.asynccontextmanager
async def _keeping_state(
    client: "Client", spec: VmSpec, purpose: str, tls: "TlsFiles | None", say: Callable[[str], None], *, undo: bool
) -> AsyncIterator[bool]:
    """Take the snapshot for an undo once the guest has ended, and yield whether there is one.

    There is nothing to keep during an earlier rollback, because no guest has run since that one's snapshot.
    """
    copies = (await find_copies(client, spec))[1] if undo else None
    if copies is None or copies.restoring or is_rollback_pending(spec.rollback, copies.restored):
        yield False
        return
    deadline = time.monotonic() + _STOP_S
    async with watching(client, OWNERS + spec.name) as changed:
        while not await is_stopped(client, spec.name):
            if time.monotonic() > deadline:
                raise _still_stopping(spec.name)
            await changed()
    async with keeping(client, spec, undo_snapshot_name(), f"the state before {purpose}", tls, NO_UNDO) as kept:
        yield True
    say(f"the previous state of {spec.name} is kept for a day in the snapshot {kept.name}")


def _still_stopping(vm: str) -> vms.Busy:
    hint = f"try again once it has stopped; it stays off until `plasma vm start {vm}`"
    return vms.Busy(f"{vm} is still stopping, and has not been rolled back", hint=hint)


async def _request_once_stopped(
    client: "Client",
    spec: VmSpec,
    source: Snapshot | LiveRestore,
    *,
    start: bool,
    is_kept: bool,
    admit: Admit | None = None,
) -> VmSpec:
    vm, snapshot = spec.name, source if isinstance(source, Snapshot) else None
    name, source_id = (source.name, source.id) if isinstance(source, Snapshot) else (source.backup_name, str(source))
    deadline = time.monotonic() + _STOP_S
    async with watching(client, VMS + vm, OWNERS + vm) as changed:
        while time.monotonic() < deadline:
            now, revision = await read_spec(client, vm)
            was_used = (now.starts, now.last_rollback) != (spec.starts, spec.last_rollback)
            is_outdated = (is_kept and was_used) or (snapshot and snapshot.is_patch and (was_used or spec.running))
            if now.uuid != spec.uuid or now.running or is_outdated:
                raise vms.Busy(f"{vm} was started or replaced meanwhile, and has not been rolled back")
            refuse_if_protected(now)
            if await is_stopped(client, vm):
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
                wanted, txn = await admit(wanted) if admit else (wanted, Txn())
                stored = (await client.get(VMS + vm)).first
                txn = txn.when(mod_revision(VMS + vm) == revision).then(put(VMS + vm, rewrite(stored, wanted)))
                if (await client.txn(txn)).succeeded:
                    return await record_vm_request(client, "rollback", wanted, f"rollback to {name} requested")
            await changed()
    raise _still_stopping(vm)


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


async def is_stopped(client: "Client", vm: str) -> bool:
    stored = (await client.get(OWNERS + vm)).first
    return stored is None or decode_record(stored.value, Owner).phase in (Phase.STOPPED, Phase.FAILED)
