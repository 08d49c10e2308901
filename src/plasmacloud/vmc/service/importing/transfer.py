"""Creates a VM from a stream of its settings and the data of its disks.

The stream is a sequence of JSON messages, each preceded by its length in four big-endian bytes: one `ImportHeader`, any
number of `DiskWrite`, each followed by its data, and a length of zero. The VM is created only after that end mark, in
one transaction, so an interrupted import leaves nothing behind.
"""

import functools
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Annotated, Final, TypeVar

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.client.errors import after_commit
from plasmacloud.common.tasks.recorder import TaskRecorder, recording
from plasmacloud.vmc.controller.capacity import host_capacities, where_now
from plasmacloud.vmc.model.admission import BLANK
from plasmacloud.vmc.model.devices import ROOT_DISK, VARIABLES_VOLUMES
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.images import image_servers, recipients
from plasmacloud.vmc.service.importing.in_place import ALL_OR_NONE, await_adoption, with_adopted_images
from plasmacloud.vmc.service.importing.unpacking import ByteStream
from plasmacloud.vmc.service.requests.vm_requests import ImportResult
from plasmacloud.vmc.service.snapshots.upload import SnapshotData, Write, upload_for_new_vm
from plasmacloud.vmc.service.vms.creation import NewVm, create_vm
from plasmacloud.vmc.storage.shared.images.protocol import READ_BYTES, WriteExtents

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

END: Final = bytes(4)
_MAX_MESSAGE_BYTES: Final = 1 << 20
T = TypeVar("T")


class ImportHeader(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A stopped VM with blank disks, and the space that its data is known to need."""

    vm: NewVm
    data_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    adopt: dict[str, str] = {}
    """This maps each disk to the RBD image that takes its place. The stream then has no data."""
    uefi_variables: bool = False
    """Whether the stream also writes the volume with the UEFI variables."""


class DiskWrite(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The place of the bytes that follow."""

    disk: str
    offset: Annotated[int, msgspec.Meta(ge=0)]
    length: Annotated[int, msgspec.Meta(ge=1, le=READ_BYTES)]


def frame(message: ImportHeader | DiskWrite) -> bytes:
    """Encode one message of the stream. Unset settings are omitted, because an older server may not know them."""
    fields = msgspec.to_builtins(message)
    if isinstance(message, ImportHeader):
        fields["vm"] = {name: value for name, value in fields["vm"].items() if value is not None}
    encoded = msgspec.json.encode(fields)
    return len(encoded).to_bytes(4) + encoded


async def import_vm(
    client: "Client",
    name: str,
    data: AsyncIterator[bytes],
    tls: "TlsFiles | None",
    *,
    dry_run: bool = False,
    authorize_adoption: Callable[[], object] = lambda: None,
) -> ImportResult:
    """Create the VM ``name``. With ``dry_run``, only check the header. Raises `PlasmaError`."""
    stream = ByteStream(data)
    header = await _read_message(stream, ImportHeader)
    if header is None or header.vm.name != name:
        raise ConfigError(f"the import does not begin with the settings of {name}")
    new, disks = header.vm, header.vm.disks or {}
    if new.running or new.image != BLANK or not new.disk_bytes or any(disk.image for disk in disks.values()):
        raise ConfigError("an import must describe a stopped VM with blank disks and their sizes")
    if header.adopt:
        authorize_adoption()
    warnings: list[str] = []
    create = functools.partial(vms.create, client, cloud_init=new.cloud_init, inherits=bool(new.inherit_references))
    spec = await create_vm(client, new, warnings.append, dry_run=True)
    inventory = await vms.read_inventory(client)
    if not host_capacities(inventory):
        warnings.append(f"no host is ready, so it is unknown whether {name} can start")
    servers = (await image_servers(client, spec.pool, tls))[spec.pool]
    if header.adopt:
        if await _read_message(stream, DiskWrite) is not None:
            raise ConfigError(ALL_OR_NONE)
        spec = await with_adopted_images(spec, header.adopt, (await recipients(servers))[0])
        await create(spec, dry_run=True)
        if not dry_run:
            async with recording(client, "import", name, uuid=spec.uuid) as task:
                await create(spec)
                with after_commit():
                    await await_adoption(client, spec)
                task.result = f"adopted {', '.join(header.adopt.values())} in the pool {spec.pool}"
    elif not dry_run:
        written = {*disks, VARIABLES_VOLUMES.get(spec.devices.firmware) if header.uefi_variables else None}
        sizes = {ROOT: spec.disk_bytes} | {it.name: it.size_bytes for it in spec.volumes if it.name in written}
        async with recording(client, "import", name, uuid=spec.uuid) as task:
            task.expect(header.data_bytes)
            content = SnapshotData(
                sizes, header.data_bytes, _writes(stream, task), "import", "temporary, from an import"
            )
            async with upload_for_new_vm(client, spec, servers, content) as (spec, record):
                await create(spec, also=lambda _: record)
            task.result = f"imported into the pool {spec.pool}"
    return ImportResult(name=name, uuid=spec.uuid, warnings=warnings, cannot_start=_why_no_host(spec, inventory))


def _why_no_host(spec: VmSpec, inventory: Inventory) -> str:
    """Return why the placement rejects all ready hosts, or "". The reason reveals no usage of other VMs."""
    own = {spec.name: Vm(name=spec.name, spec=spec)}
    choice = where_now(replace(inventory, vms={**inventory.vms, **own}), spec.name)
    if choice is None or choice.host or not host_capacities(inventory):
        return ""
    alone = where_now(replace(inventory, vms=own), spec.name)
    return alone.why if alone is not None and not alone.host else "the suitable hosts lack free memory or vCPUs"


async def _writes(stream: ByteStream, task: TaskRecorder) -> AsyncIterator[Write]:
    written_bytes = 0
    while (write := await _read_message(stream, DiskWrite)) is not None:
        task.count(written_bytes, f"written, now to the disk {write.disk}")
        written_bytes += write.length
        volume = ROOT if write.disk == ROOT_DISK else write.disk
        yield WriteExtents(volume=volume, extents=((write.offset, write.length),)), await _read(stream, write.length)


async def _read_message(stream: ByteStream, kind: type[T]) -> T | None:
    """Return the next message, or None for the end mark."""
    length = int.from_bytes(await _read(stream, 4))
    if length > _MAX_MESSAGE_BYTES:
        raise ConfigError("the data is not an import stream", hint="send an OVA with `plasma vm import`")
    with reported_as(ConfigError, "the import is invalid", msgspec.MsgspecError, UnicodeError):
        return msgspec.json.decode(await _read(stream, length), type=kind) if length else None


async def _read(stream: ByteStream, length: int) -> bytes:
    if len(data := await stream.read(length)) < length:
        raise ConfigError("the import ended too early, so no VM was created")
    return data
