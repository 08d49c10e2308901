"""VM backups: the disk as qcow2, then the settings and cloud-init data as JSON, then the JSON's length (8 bytes).

QEMU can open such a file directly.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.operations.backup.records import Backup
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.network_names import requested_network
from plasmacloud.vmc.model.records import CloudInit, VmSpec, decode_record
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.images import image_servers, import_everywhere, receive_disk, until_known
from plasmacloud.vmc.storage.images.protocol import PART_BYTES, ImportImage
from plasmacloud.vmc.storage.images.provisioning import make_disk


class SavedVm(msgspec.Struct, frozen=True):
    """The settings and cloud-init data of a backed-up VM."""

    spec: VmSpec
    seed: CloudInit | None


class VmSource:
    """Backs up a VM. The test restore creates a disk from the backup, as a pool would, but does not boot the guest."""

    kind = "vm"

    def __init__(self, name: str, tls: TlsFiles | None) -> None:
        self.below = f"vms/{vm_service.check_name(name)}"
        self._name = name
        self._tls = tls

    async def save(self, client: Client, file: BinaryIO) -> dict[str, Any]:
        found, seed = [(await client.get(prefix + self._name)).first for prefix in (records.VMS, records.SEEDS)]
        if found is None:
            raise vm_service.no_such_vm(self._name, await names_with_disks(client))
        spec = decode_record(found.value, VmSpec)
        places = (await image_servers(client, spec.pool, self._tls))[spec.pool]
        await receive_disk(places, records.disk_name(spec.name, spec.uuid), file)
        rest = msgspec.json.encode(SavedVm(spec, None if seed is None else decode_record(seed.value, CloudInit)))
        file.write(rest + len(rest).to_bytes(8))
        return {}

    async def try_restore(self, backup: Backup, file: Path) -> None:
        _take_settings(file)
        image = await asyncio.to_thread(file.rename, file.with_name("saved.qcow2"))
        with image.open("rb") as lock:
            await make_disk(
                find_qemu(),
                file.parent,
                "saved",
                0,
                file.with_name("disk"),
                progress=lambda _: None,
                lock=lock.fileno(),
                must_boot=False,
            )


async def names_with_disks(client: Client) -> list[str]:
    """Return the VMs that have a disk, that is, those that have been started at least once."""
    vms = (await vm_service.read_inventory(client)).vms.values()
    return [vm.name for vm in vms if vm.spec is not None and not vm.spec.deleted and vm.highest_generation]


async def restore_vm(client: Client, file: Path, name: str, image: str, tls: TlsFiles | None, *, start: bool) -> None:
    """Import a backup as a new image, and create a VM from it. Raises `PlasmaError`."""
    saved = _take_settings(file)
    spec = saved.spec

    async def parts() -> AsyncIterator[bytes]:
        with await asyncio.to_thread(file.open, "rb") as source:
            while part := await asyncio.to_thread(source.read, PART_BYTES):
                yield part

    places = (await image_servers(client, spec.pool, tls))[spec.pool]
    await import_everywhere(places, ImportImage(name=image, replace=True, must_boot=False), parts(), lambda _: None)
    await until_known(client, spec.pool, image)
    same = {field: getattr(spec, field) for field in ("cpus", "memory_mib", "pool", "priority", "spread", "screen")}
    after = (await vm_service.read_inventory(client)).vms.keys() & spec.after
    await vm_service.launch(
        client,
        image,
        name,
        running=start,
        after=sorted(after),
        network=requested_network(spec),
        hardware=spec.hardware,
        cloud_init=saved.seed,
        **same,
    )


def _take_settings(path: Path) -> SavedVm:
    """Read the settings from the end of a backup and truncate them, leaving only the disk."""
    try:
        with path.open("rb+") as file:
            file.seek(-8, os.SEEK_END)
            length = int.from_bytes(file.read())
            end = file.seek(-8 - length, os.SEEK_END)
            saved = msgspec.json.decode(file.read(length), type=SavedVm)
            file.truncate(end)
    except (OSError, ValueError, OverflowError) as error:
        raise StorageError(f"the file is not a VM backup: {error}") from None
    return saved
