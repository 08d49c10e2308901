"""Makes copies of a VM, as it is now or as it was at a snapshot: another VM, an image, or a file."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.client.errors import after_commit
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.model.bad_blocks import INCOMPLETE_CLONE, UNVERIFIED_EXPORT, describe_bad_ranges
from plasmacloud.vmc.model.cloud_init import stored_seed
from plasmacloud.vmc.model.devices import CD_PREFIX, ROOT_DISK, Devices
from plasmacloud.vmc.model.origins import with_origins
from plasmacloud.vmc.model.records import VMS, VmSpec, Volume
from plasmacloud.vmc.model.snapshots import Snapshot, snapshot_image
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.disk_reader import find_holder, open_disk, open_snapshot, wait_for_volume_changes
from plasmacloud.vmc.service.images import default_cloud_init, image_servers, list_everywhere, until_known
from plasmacloud.vmc.service.snapshots.operations import (
    Progress,
    find_snapshot,
    no_progress,
    read_spec,
    snapshot_or_now,
    volume_named,
)
from plasmacloud.vmc.service.vms.memberships import read_groups
from plasmacloud.vmc.storage.shared.images.connection import Connection, RemoteVolumes, commit
from plasmacloud.vmc.storage.shared.images.pipeline import copy_volume
from plasmacloud.vmc.storage.shared.images.protocol import ImageInfo, ImageRefused, SaveImage, check_image_name
from plasmacloud.vmc.storage.shared.images.qemu_img import write_image
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress, VolumeSource, sync_path

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client


def clone_template(spec: VmSpec, snapshot: Snapshot) -> VmSpec:
    """Return the spec of a VM with the settings of ``spec``, whose volumes are created from the snapshot.

    A disk that was added later is left out, and one that was deleted since then comes back detached.
    """
    present = {volume.name: volume for volume in spec.volumes if not volume.deleted}
    volumes = [
        present.get(name, Volume(name=name)).copied_from(snapshot_image(snapshot.id, name), size_bytes)
        for name, size_bytes in snapshot.sizes.items()
        if name != ROOT and (name in present or not name.startswith(CD_PREFIX))
    ]
    volumes += [present[name] for name in spec.devices.state_volumes if name in present.keys() - snapshot.sizes.keys()]
    return msgspec.structs.replace(
        spec,
        image=snapshot_image(snapshot.id, ROOT),
        disk_bytes=snapshot.sizes[ROOT],
        volumes=tuple(volumes),
        devices=attached_to(spec.devices, {volume.name for volume in volumes}),
    )


def with_pending_changes(template: VmSpec, spec: VmSpec) -> VmSpec:
    """Add to a `clone_template` the disks, CDs and sizes that ``spec`` requests, but the pool has not provided yet."""
    volumes = {volume.name: volume for volume in template.volumes}
    for wanted in spec.volumes:
        copied = volumes.pop(wanted.name, wanted)
        if not wanted.deleted:
            volumes[wanted.name] = msgspec.structs.replace(copied, size_bytes=max(copied.size_bytes, wanted.size_bytes))
    return msgspec.structs.replace(
        template,
        disk_bytes=max(template.disk_bytes, spec.disk_bytes),
        volumes=tuple(volumes.values()),
        devices=spec.devices,
    )


def attached_to(devices: Devices, volumes: set[str]) -> Devices:
    gone = {disk.volume for disk in devices.disks} - volumes
    return msgspec.structs.replace(
        devices,
        disks=tuple(disk for disk in devices.disks if disk.volume not in gone),
        cdrom=devices.cdrom if devices.cdrom in volumes else "",
        driver_cdrom=devices.driver_cdrom if devices.driver_cdrom in volumes else "",
        boot=tuple(name for name in devices.boot if name not in gone) or Devices().boot,
    )


async def clone_vm(
    client: "Client",
    vm: str,
    name: str,
    tls: "TlsFiles | None",
    *,
    snapshot: str = "",
    running: bool = False,
    warn: vms.Warn = None,
    progress: Progress = no_progress,
) -> VmSpec:
    """Create the VM ``name`` as an independent copy, with its own identity and MAC addresses. Raises `PlasmaError`."""
    spec, _ = await read_spec(client, vm)
    if (await client.get(VMS + vms.check_name(name))).first is not None:
        raise vms.NameTaken(f"VM {name!r} already exists", hint="choose another name")
    seed, groups = await stored_seed(client, spec), await read_groups(client, spec)
    async with (
        recording(client, "clone", vm, uuid=spec.uuid) as task,
        snapshot_or_now(
            client, spec, snapshot, f"for the clone {name}", tls, task.tee_bytes(progress), single_use=True
        ) as source,
    ):
        task.result = f"created {name}" if project_of(name) == spec.project else "created a VM in another project"
        template = with_origins(clone_template(spec, source), spec)
        if not snapshot:
            template = with_pending_changes(template, spec)
        clone = await vms.create_like(
            client,
            template,
            name,
            image=template.image,
            volumes=template.volumes,
            running=running,
            cloud_init=seed,
            warn=warn,
            groups=groups,
        )
        for each in source.bad_ranges.items():
            task.fail(problem := f"{INCOMPLETE_CLONE}: {describe_bad_ranges(*each)}")
            if warn is not None:
                warn(problem)
        return clone


async def save_image(
    client: "Client",
    vm: str,
    name: str,
    tls: "TlsFiles | None",
    *,
    snapshot: str = "",
    disk: str = ROOT_DISK,
    replace: bool = False,
    no_cloud_init: bool = False,
    progress: Progress = no_progress,
) -> tuple[str, ImageInfo]:
    """Make an image of one disk of a VM, and return its pool and its description. Raises `PlasmaError`."""
    spec, _ = await read_spec(client, vm)
    check_image_name(name)
    there = await list_everywhere((await image_servers(client, spec.pool, tls))[spec.pool])
    if not replace and any(image.name == name for images in there.values() for image in images):
        raise ImageRefused(f"the image {name!r} already exists", hint="pass --replace, or choose another name")
    cloud_init = bool(spec.cloud_init) and not no_cloud_init and await default_cloud_init(client, spec.pool, name)
    async with (
        recording(client, "save-image", name, "image") as task,
        snapshot_or_now(client, spec, snapshot, f"for the image {name}", tls, progress, single_use=True) as source,
    ):
        task.result, progress = f"saved in the pool {spec.pool}", task.tee_bytes(progress)
        volume = volume_named(source.sizes, disk, vm)
        request = SaveImage(name=name, id=source.id, volume=volume, replace=replace, cloud_init=cloud_init)
        async with Connection(await find_holder(client, source, tls)) as server:
            saving = server.ask(request, lambda step: progress(step.done_bytes, step.total_bytes))
            (image,) = (await commit(saving)).images
    with after_commit():
        await until_known(client, spec.pool, name, image)
    return spec.pool, image


@contextlib.asynccontextmanager
async def open_volume(
    client: "Client", vm: str, tls: "TlsFiles | None", *, snapshot: str = "", disk: str = ROOT_DISK
) -> AsyncIterator[tuple[RemoteVolumes, str]]:
    """Yield the volumes of a VM or of its snapshot, and the name of the one that is ``disk``. Raises `PlasmaError`."""
    spec, _ = await read_spec(client, vm)
    saved = await find_snapshot(client, spec, snapshot) if snapshot else None
    if saved is None:
        await wait_for_volume_changes(client, spec)
    source = open_disk(client, spec, tls, keep_checkpoint=False) if saved is None else open_snapshot(client, saved, tls)
    async with recording(client, "export", vm, uuid=spec.uuid) as task, source as volumes:
        task.log(f"reading the disk {disk}")
        task.result = f"exported the disk {disk}"
        yield volumes, (volume := volume_named(volumes.sizes, disk, vm))
        for each in volumes.bad_ranges.items():
            task.fail(f"the export is incomplete: {describe_bad_ranges(*each)}")
        if volume in volumes.unverified:
            task.warn(UNVERIFIED_EXPORT)


async def export_volume(volumes: VolumeSource, volume: str, target: Path, kind: str, progress: Progress) -> None:
    """Write a volume to a file in the QEMU format ``kind``, or leave no file. Raises `PlasmaError`."""
    qemu = None if kind == "raw" else find_qemu()
    raw, converted = (target.with_name(f".{target.name}.{secrets.token_hex(4)}.part") for _ in range(2))
    try:
        for path in (raw, converted):
            await asyncio.to_thread(path.touch, 0o600)
        copying = CopyProgress(lambda copy: progress(copy.done_bytes, copy.total_bytes))
        await copy_volume(volumes, volume, raw, copying, keep_reserve=False)
        if qemu is not None:
            await write_image(qemu, raw, converted, kind)
            await asyncio.to_thread(sync_path, converted)
        await asyncio.to_thread((raw if qemu is None else converted).rename, target)
        await asyncio.to_thread(sync_directory, target.parent)
    except OSError as error:
        raise StorageError(f"cannot write {target}: {error.strerror}") from error
    finally:
        for path in (raw, converted):
            with contextlib.suppress(OSError):
                path.unlink()
