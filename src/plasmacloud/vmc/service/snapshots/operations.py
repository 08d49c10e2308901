"""Takes, lists and deletes the snapshots of a VM."""

import asyncio
import contextlib
import functools
import re
import time
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.client.errors import after_commit
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.vmc.model.bad_blocks import describe_bad_ranges
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.records import COPIES, VMS, VmSpec, decode_record
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots, new_snapshot_id, parse_snapshot_image
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.model.trash import KEEP_NS, deleted_disk, expires
from plasmacloud.vmc.service.disk_reader import find_copies, on_primary, refuse_during_rollback, wait_for_volume_changes
from plasmacloud.vmc.service.freeze import while_frozen
from plasmacloud.vmc.service.record_changes import watching
from plasmacloud.vmc.service.snapshots.quota import check_snapshot_quota
from plasmacloud.vmc.service.vms import BadName, Busy, NoSuchVm, VmError, check_name, no_such_vm, read_inventory
from plasmacloud.vmc.service.vms.errors import staging_only
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import LEASE_S, temporary_name
from plasmacloud.vmc.storage.shared.images.connection import Connection, ImageEndpoint
from plasmacloud.vmc.storage.shared.images.protocol import TakeSnapshot
from plasmacloud.vmc.storage.shared.images.snapshot_records import amend_snapshot

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

MAX_SNAPSHOTS: Final = 64
_DESCRIPTION_CHARACTERS: Final = 1000
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_SECONDARIES_S: Final = 10.0
"""How much longer than the primary the secondaries may take, before a snapshot is reported without them."""

Progress = Callable[[int, int], None]
"""A callback that receives the bytes that are done and their total."""


class NoSuchSnapshot(VmError):
    """The VM has no snapshot of this name."""

    exit_code = ExitCode.FAILED


class SnapshotStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot as users see it."""

    name: str
    vm: str
    state: str
    """``creating``, ``replicating`` (usable, but a replica lacks it), ``ready``, or ``lost`` (no server has it)."""
    description: str
    created_ns: int
    quiesced: bool
    """Whether the guest's file systems were frozen. Otherwise the snapshot is crash-consistent."""
    disks: dict[str, int]
    """The size of each volume in bytes."""
    servers: tuple[str, ...]
    """The storage servers that have it."""
    bad_ranges: dict[str, list[tuple[int, int]]] = {}
    """The offsets and lengths of up to 100 bad ranges of each disk that are not repaired yet."""
    expires_ns: int | None = None
    """Set for a deleted snapshot, and for the state before a rollback or restore. It goes earlier if space runs out."""


def no_progress(_done_bytes: int, _total_bytes: int) -> None:
    """Ignore progress."""


async def read_spec(client: "Client", name: str) -> tuple[VmSpec, int]:
    """Return a VM's spec and the revision of that record. Raises `VmError`."""
    stored = (await client.get(VMS + check_name(name))).first
    if stored is None:
        raise no_such_vm(name, (await read_inventory(client)).vms)
    try:
        spec = decode_record(stored.value, VmSpec)
    except msgspec.MsgspecError as error:
        raise VmError(f"the record of {name} cannot be read", hint=f"see `plasma kv get {VMS}{name}`") from error
    if spec.deleted:
        raise NoSuchVm(f"{name} is being deleted")
    if spec.staging:
        raise staging_only(name)
    return spec, stored.mod_revision


async def list_snapshots(client: "Client", vm: str) -> list[SnapshotStatus]:
    """Return a VM's snapshots, oldest first, except those that the trash lists as deleted disks. Raises `VmError`."""
    spec, _ = await read_spec(client, vm)
    return [await status_of(client, spec, it) for it in await read_snapshots(client, spec) if not deleted_disk(it.name)]


async def status_of(client: "Client", spec: VmSpec, snapshot: Snapshot) -> SnapshotStatus:
    _, copies = await find_copies(client, spec)
    everywhere = set(copies.complete) <= set(snapshot.holders)
    state = "ready" if everywhere else "replicating" if snapshot.holders else "lost" if snapshot.sizes else "creating"
    return SnapshotStatus(
        name=snapshot.name,
        vm=spec.name,
        state=state,
        description=snapshot.description,
        created_ns=snapshot.created_ns,
        quiesced=snapshot.quiesced,
        disks={volume or ROOT_DISK: size_bytes for volume, size_bytes in snapshot.sizes.items()},
        servers=snapshot.holders,
        bad_ranges={volume or ROOT_DISK: ranges for volume, ranges in snapshot.bad_ranges.items()},
        expires_ns=snapshot.kept_since_ns + KEEP_NS if expires(snapshot.name) else None,
    )


async def find_snapshot(client: "Client", spec: VmSpec, name: str, *, usable: bool = True) -> Snapshot:
    """Return a snapshot by name. Raises `VmError`, with ``usable`` also if no server has all of it."""
    snapshots = await read_snapshots(client, spec)
    for snapshot in snapshots:
        if snapshot.name == name:
            if usable and not snapshot.holders:
                raise VmError(f"the snapshot {name} {'is lost' if snapshot.sizes else 'is still being taken'}")
            if usable and snapshot.single_use:
                raise Busy(f"the snapshot {name} is about to become a clone or an image")
            return snapshot
    known = ", ".join(snapshot.name for snapshot in snapshots)
    raise NoSuchSnapshot(f"{spec.name} has no snapshot {name!r}", hint=f"it has {known}" if known else None)


def volume_named(sizes: dict[str, int], disk: str, owner: str) -> str:
    """Return the volume that users call ``disk``. Raises `VmError` unless it is among ``sizes``."""
    volume = ROOT if disk == ROOT_DISK else disk
    if volume not in sizes:
        raise VmError(f"{owner} has no disk {disk!r}", hint=f"it has {', '.join(each or ROOT_DISK for each in sizes)}")
    return volume


async def create_snapshot(
    client: "Client",
    vm: str,
    name: str,
    tls: "TlsFiles | None",
    *,
    description: str = "",
    progress: Progress = no_progress,
) -> SnapshotStatus:
    """Take a snapshot of all volumes, and wait for the secondary replicas to have it too. Raises `PlasmaError`."""
    if not _NAME.fullmatch(name):
        raise BadName(f"{name!r} is not a valid snapshot name", hint="use up to 63 letters, digits, '.', '_' and '-'")
    return await take_snapshot(client, vm, name, tls, description=description, progress=progress)


async def take_snapshot(
    client: "Client", vm: str, name: str, tls: "TlsFiles | None", *, description: str, progress: Progress = no_progress
) -> SnapshotStatus:
    """Work like `create_snapshot`, but also accept the names that users cannot give."""
    if len(description) > _DESCRIPTION_CHARACTERS:
        raise VmError(f"a description can have at most {_DESCRIPTION_CHARACTERS} characters")
    spec, _ = await read_spec(client, vm)
    existing = await read_snapshots(client, spec)
    if any(snapshot.name == name for snapshot in existing):
        raise VmError(f"{vm} already has a snapshot {name!r}", hint="choose another name, or delete it first")
    if sum(not expires(snapshot.name) for snapshot in existing) >= MAX_SNAPSHOTS:
        raise VmError(f"{vm} has {MAX_SNAPSHOTS} snapshots, which is the limit", hint="delete one first")
    await check_snapshot_quota(client, spec)
    began_s = time.monotonic()
    async with recording(client, "snapshot", vm, uuid=spec.uuid) as task:
        task.log(f"taking the snapshot {name}")
        taken = await _take(client, spec, name, description, tls, task.tee_bytes(progress), counted=True)
        task.result = f"took the snapshot {name}"
        for each in taken.bad_ranges.items():
            task.fail(f"the snapshot {name} is incomplete: {describe_bad_ranges(*each)}")
    deadline = time.monotonic() + (time.monotonic() - began_s) + _SECONDARIES_S
    with after_commit():
        async with watching(client, f"{SNAPSHOTS}{spec.uuid}/", COPIES + spec.disk) as changed:
            while True:
                status = await status_of(client, spec, await find_snapshot(client, spec, name))
                if status.state == "ready" or time.monotonic() >= deadline:
                    return status
                await changed()


async def ensure_snapshot(client: "Client", spec: VmSpec, name: str, purpose: str, tls: "TlsFiles | None") -> None:
    """Take a snapshot that saves data from being overwritten, unless it exists. No quota or limit prevents it."""
    try:
        await find_snapshot(client, spec, name)
    except NoSuchSnapshot:
        await _take(client, spec, name, purpose, tls, no_progress)


@contextlib.asynccontextmanager
async def snapshot_or_now(
    client: "Client",
    spec: VmSpec,
    name: str,
    purpose: str,
    tls: "TlsFiles | None",
    progress: Progress,
    *,
    single_use: bool = False,
) -> AsyncIterator[Snapshot]:
    """Yield the snapshot ``name``. Without a name, take one for the duration of the block.

    One for a ``single_use`` may be stored on only one server, and can become only one clone or image.
    """
    if name:
        if (named := await find_snapshot(client, spec, name)).is_patch:
            raise Busy(f"the snapshot {name} holds only the blocks that a restore in place replaces")
        yield named
        return
    async with client.lease(LEASE_S) as lease:
        snapshot = await _take(client, spec, temporary_name(lease.id), purpose, tls, progress, single_use=single_use)
        try:
            if lease.lost.is_set():
                raise Busy(f"the store was unreachable for too long while {spec.name} was copied", hint="try again")
            yield snapshot
        finally:
            with after_commit():
                await discard_snapshot(client, snapshot.key)


async def delete_snapshot(client: "Client", vm: str, name: str) -> None:
    """Permanently delete a snapshot. Its files stay until no clone or rollback needs them. Raises `VmError`."""
    spec, _ = await read_spec(client, vm)
    await discard_snapshot(client, (await find_snapshot(client, spec, name, usable=False)).key)


async def _take(
    client: "Client",
    spec: VmSpec,
    name: str,
    description: str,
    tls: "TlsFiles | None",
    progress: Progress,
    *,
    counted: bool = False,
    single_use: bool = False,
) -> Snapshot:
    """Take a snapshot, within the quota if it is ``counted``. If the primary fails, its successor takes a new one."""
    await wait_for_volume_changes(client, spec)
    await refuse_during_rollback(client, spec)
    await _refuse_while_copying(client, spec)
    keys: list[str] = []

    async def attempt(place: ImageEndpoint, disk: str) -> Snapshot:
        if keys and (finished := await discard_snapshot(client, keys[-1], unless_finished=True)):
            return finished  # Only the response was lost.
        snapshot_id = new_snapshot_id(spec.uuid)
        keys.append(f"{SNAPSHOTS}{spec.uuid}/{snapshot_id}")
        request = functools.partial(TakeSnapshot, disk=disk, id=snapshot_id, name=name, description=description)
        request = functools.partial(request, single_use=single_use and not place.shared)
        async with Connection(place) as server:
            _, quiesced = await while_frozen(client, spec, lambda frozen: server.ask_first(request(quiesced=frozen)))
            if not quiesced:  # The guest may have been thawed before the moment was fixed.
                await amend_snapshot(client, keys[-1], lambda it: msgspec.structs.replace(it, quiesced=False))
            if counted:
                await check_snapshot_quota(client, spec, keys[-1])
            await server.follow(await server.send(b""), lambda answer: progress(answer.done_bytes, answer.total_bytes))
        return await find_snapshot(client, spec, name, usable=not single_use)

    try:
        return await on_primary(client, spec, tls, attempt)
    except (PlasmaError, asyncio.CancelledError):
        for key in keys[-1:]:
            await discard_snapshot(client, key)
        raise


async def _refuse_while_copying(client: "Client", spec: VmSpec) -> None:
    """Raise `Busy` while a cloned or restored disk is missing, because a snapshot would lack its data."""
    _, copies = await find_copies(client, spec)
    for volume in spec.volumes:
        if parse_snapshot_image(volume.image) and not volume.deleted and volume.name not in copies.volumes:
            raise Busy(f"the disk {volume.name} of {spec.name} is still being created", hint="try again later")


async def discard_snapshot(client: "Client", key: str, *, unless_finished: bool = False) -> Snapshot | None:
    """Mark a record as deleted. With ``unless_finished``, return a usable snapshot instead."""
    after = await amend_snapshot(
        client, key, lambda it: it if unless_finished and it.sizes else msgspec.structs.replace(it, deleted=True)
    )
    return None if after is None or after.deleted else after


async def read_snapshots(client: "Client", spec: VmSpec) -> list[Snapshot]:
    found = decode_snapshots(await client.get(f"{SNAPSHOTS}{spec.uuid}/", prefix=True))
    return [snapshot for snapshot in found if not snapshot.deleted and snapshot.disk == spec.disk]
