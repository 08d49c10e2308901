"""Incremental VM backups: all volumes at one point in time, with the settings, cloud-init data and security groups."""

import asyncio
import copy
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkReader
from plasmacloud.backup.chunks.volume_writer import VolumeWriter
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.coverage import vms_with_disks
from plasmacloud.backup.records import Backup
from plasmacloud.backup.services.old_formats import converted
from plasmacloud.backup.services.vm_secrets import seal_vm_secrets
from plasmacloud.backup.templates import Family, family_of
from plasmacloud.base.errors import StorageError, reported_as
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.network_model.references import Reference
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import SecurityGroup
from plasmacloud.control.cluster_level import allows
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.associations import read_associations
from plasmacloud.vmc.model.cloud_init import without_secrets
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.ec2_records import read_ec2_records
from plasmacloud.vmc.model.records import CloudInit, VmSpec, decode_record
from plasmacloud.vmc.model.site_roles import JOURNAL
from plasmacloud.vmc.model.snapshots import parse_snapshot_image
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.disk_reader import find_copies, open_disk
from plasmacloud.vmc.storage.shared.chunks import joined
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused

_RETRY_PAUSES_S: Final = (1.0, 5.0)


class SavedVm(msgspec.Struct, frozen=True):
    """The settings of a backed-up VM. ``groups`` are the security groups that it was a member of."""

    spec: VmSpec
    seed: CloudInit | None
    groups: dict[str, SecurityGroup] = {}
    ec2: dict[str, dict[str, Any]] = {}
    associations: tuple[Reference, ...] | None = None
    """The references that its deletion removes from the topology. Releases up to 0.4.0 did not save them."""
    floating: dict[str, str] = {}
    """The floating address that led to it, by name."""

    @classmethod
    def of(cls, manifest: Manifest) -> "SavedVm":
        """Return the settings in a manifest. Raises `StorageError`."""
        with reported_as(StorageError, "the backup's VM settings cannot be read", msgspec.MsgspecError):
            return msgspec.json.decode(manifest.settings, type=cls)


class VmSource:
    """Backs up a VM, without the data of the ``excluded`` volumes."""

    kind = "vm"

    def __init__(self, name: str, tls: TlsFiles | None, excluded: tuple[str, ...] = ()) -> None:
        self._excluded = excluded
        self.below = f"vms/{vm_service.check_name(name)}"
        self._name = name
        self._tls, self._seals = tls, False

    def without_secrets(self) -> Self:
        source = copy.copy(self)
        source._seals = True
        return source

    async def family(self, client: Client) -> Family:
        """Return the VMs whose chunks it may share. Release 0.7.0 ignores loans, so there are none while it may run."""
        stored = [decode_or_none(each, VmSpec) async for each in client.scan(records.VMS, prefix=True)]
        specs = {each.name: each for each in stored if each is not None}
        family = family_of(specs[self._name], [*specs.values()]) if self._name in specs else Family("", ())
        return family if await allows(client, "shared-chunks") else Family("", ())

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        pauses_s = list(_RETRY_PAUSES_S)
        while True:
            state = writer.previous
            try:
                return await self._attempt(client, writer)
            except (ImageRefused, ChunkDamaged):  # A failover has interrupted the read, or more data must be read.
                if writer.previous is not state:
                    pauses_s = list(_RETRY_PAUSES_S)
                if not pauses_s:
                    raise
            await asyncio.sleep(pauses_s.pop(0))

    async def _attempt(self, client: Client, writer: ChunkWriter) -> Manifest:
        saved = await self._settings(client)
        seals, seed = self._seals and await allows(client, "sealed-vm-secrets"), saved.seed
        if seals and seed is not None:
            saved = replace(saved, seed=without_secrets(seed))
        since = checkpoint_of(writer.previous, saved.spec)
        _, copies = await find_copies(client, saved.spec)
        async with open_disk(client, saved.spec, self._tls, since=since) as disk:
            check_complete(saved.spec, copies, disk.sizes, self._excluded)
            volumes = tuple(  # An excluded disk comes back blank.
                replace(each, image="", origin=each.declared_image, size_bytes=copies.volumes[each.name])
                if each.name in self._excluded and each.name in copies.volumes
                else each
                for each in saved.spec.volumes
            )
            head = Manifest(
                source=self.below,
                identity=saved.spec.uuid,
                checkpoint=disk.checkpoint,
                settings=msgspec.json.encode(replace(saved, spec=replace(saved.spec, volumes=volumes))),
                excluded=self._excluded,
                quiesced=disk.quiesced,
                unverified=tuple(each for each in disk.unverified if each not in self._excluded),
            )
            if seals:
                head = await seal_vm_secrets(client, head, seed, disk)
            files = await save_volumes(disk, writer, head)
        return await writer.finish(replace(head, bad_ranges=disk.bad_ranges), files)

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        SavedVm.of(reader.manifest)

    async def try_restore(self, backup: Backup, file: Path) -> None:
        async with converted(file) as reader:
            SavedVm.of(reader.manifest)

    async def _settings(self, client: Client) -> SavedVm:
        found, seed = [(await client.get(prefix + self._name)).first for prefix in (records.VMS, records.SEEDS)]
        if found is None:
            raise vm_service.no_such_vm(self._name, await names_with_disks(client))
        state = await read_state(client)
        return SavedVm(
            spec := decode_record(found.value, VmSpec),
            None if seed is None else decode_record(seed.value, CloudInit),
            state.confirmed.groups_of(self._name),
            await read_ec2_records(client, spec),
            tuple(sorted(await read_associations(client, state, spec))),
            {name: it.address for name, it in state.confirmed.floating.items() if it.to == self._name},
        )


def check_complete(spec: VmSpec, copies: Copies, sizes: Mapping[str, int], excluded: tuple[str, ...] = ()) -> None:
    """Raise `ImageRefused` unless ``sizes`` covers every volume that the pool has recorded for the VM.

    A standby is read between two rounds, without its journal.
    """
    deleted = {volume.name for volume in spec.volumes if volume.deleted}
    for volume, size_bytes in copies.sizes.items():
        if volume not in (JOURNAL, *deleted, *excluded) and sizes.get(volume, -1) < size_bytes:
            problem = f"has only {sizes[volume]} of {size_bytes} bytes" if volume in sizes else "is missing"
            raise ImageRefused(
                f"the disk {volume or ROOT_DISK} of {spec.name} {problem} on {copies.server}, so no backup was taken",
                hint=f"see `plasma vm show {spec.name}`; the earlier backups are kept",
            )
    for copied in spec.volumes:
        if parse_snapshot_image(copied.image) and copied.name not in (*deleted, *excluded, *sizes):
            raise ImageRefused(f"the disk {copied.name} of {spec.name} is still being created", hint="try again later")


def checkpoint_of(manifest: Manifest, spec: VmSpec) -> str:
    """Return a backup's checkpoint if it is one of this VM's disk. A restored or moved VM has a new disk."""
    if not manifest.checkpoint:
        return ""
    before = SavedVm.of(manifest).spec
    is_same = (before.uuid, before.created_ns, before.disk) == (spec.uuid, spec.created_ns, spec.disk)
    return manifest.checkpoint if is_same else ""


async def save_volumes(disk: RemoteVolumes, writer: ChunkWriter, head: Manifest) -> dict[str, StoredFile]:
    """Store a disk's volumes. Meanwhile its server keeps only the overwritten data that has yet to be read."""
    files: dict[str, StoredFile] = {}
    disk.skips_bad = writer.is_paged = True

    async def keep_progress(volume: str, file: StoredFile) -> None:
        old, new = writer.previous.bad_ranges, disk.bad_ranges
        lacking = {name: joined(sorted([*old.get(name, ()), *new.get(name, ())])) for name in old | new}
        await writer.keep_progress(replace(head, bad_ranges=lacking), {**files, volume: file})

    left_out = disk.sizes.keys() & {*head.excluded, *head.sealed_parts}
    for volume in left_out:
        await disk.narrow(volume, disk.sizes[volume])
    parts = [VolumeWriter(disk, volume, writer) for volume in disk.sizes if volume not in left_out]
    for part in parts:
        await part.prepare()
    # In this order, new progress is stored only once it includes all of the previous attempt's.
    for part in sorted(parts, key=lambda each: -each.tracked_share):
        files[part.volume] = await part.save(functools.partial(keep_progress, part.volume))
    return {part.volume: files[part.volume] for part in parts}


async def names_with_disks(client: Client) -> list[str]:
    """Return the VMs that have a disk: clones, restored VMs, and those that have been started."""
    return list(vms_with_disks(await vm_service.read_inventory(client)))
