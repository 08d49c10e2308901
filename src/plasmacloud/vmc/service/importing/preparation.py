"""Opens the disks of a source, and turns them into the stream that `transfer` receives."""

import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.adopted_images import ADOPTED
from plasmacloud.vmc.model.devices import VARIABLES_BYTES, VARIABLES_VOLUMES
from plasmacloud.vmc.service.importing.description import DiskNotFound, SourceDisk, SourceError
from plasmacloud.vmc.service.importing.disk_data import DiskData
from plasmacloud.vmc.service.importing.disk_files import BY_SUFFIX, DiskFiles, FileRange, inspect_disk, probe_format
from plasmacloud.vmc.service.importing.in_place import ALL_OR_NONE
from plasmacloud.vmc.service.importing.plan import Plan
from plasmacloud.vmc.service.importing.sources import Source
from plasmacloud.vmc.service.importing.transfer import END, DiskWrite, ImportHeader, frame

_SECTOR: Final = 512
_VARIABLES_HEADER: Final = VARIABLES_BYTES.to_bytes(8, "little") + b"_FVH"
"""The length and the signature of the firmware volume, which are at offset 32 of a variable store."""


def open_disks(
    source: Source, paths: Mapping[str, Path | None], tolerated: Collection[str] = ()
) -> tuple[dict[str, int], dict[str, DiskData]]:
    """Return the sizes of the disks to import, and the contents of those that are not blank, both by key.

    ``paths`` has the files that the user has named, and None for a disk to leave out. A path of the form ``rbd:NAME``
    is noted in the source's disk instead. The ``tolerated`` disks may contradict their descriptions.
    Blocks, and raises `PlasmaError` and `OSError`.
    """
    keys = [disk.key for disk in source.vm.volumes]
    for key in {*paths, *tolerated} - set(keys):
        raise ConfigError(f"the VM has no disk {key!r}", hint=f"it has: {', '.join(keys) or 'none'}")
    adopted = {key: str(path).removeprefix(ADOPTED) for key, path in paths.items() if str(path).startswith(ADOPTED)}
    source.vm.disks = [dataclasses.replace(it, rbd_image=adopted.get(it.key, it.rbd_image)) for it in source.vm.disks]
    sizes, contents = {}, {}
    for disk in source.vm.disks:
        if (path := paths.get(disk.key)) is None and disk.key in paths:
            continue
        sizes[disk.key] = disk.size_bytes
        if (path or disk.reference) and not disk.rbd_image:
            if adopted:
                raise ConfigError(ALL_OR_NONE, hint=f"pass --disk {disk.key}=rbd:NAME or --disk {disk.key}=none")
            content = contents[disk.key] = _open_disk(source, disk, path, tolerant=disk.key in tolerated)
            sizes[disk.key] = max(disk.size_bytes, content.size_bytes)
    if (volume := source.vm.variables_disk) is not None and not adopted:
        _read_variables(source, volume, paths, tolerant=volume.key in tolerated)
    return sizes, contents


def _open_disk(source: Source, disk: SourceDisk, path: Path | None, *, tolerant: bool) -> DiskData:
    files = inspect_disk(FileRange(path.name, path), path.parent, BY_SUFFIX) if path else source.locate(disk)
    source.files_read[disk.key], problems = files.locations, list[str]()
    content = DiskData(files, problems.append)
    problems += _contradictions(disk, files, content)
    if problems and not tolerant:
        hint = f"export or copy it again; to import it as it is, pass --allow-mismatch {disk.key}"
        raise SourceError("; ".join(problems), hint=hint)
    source.warnings += problems
    return content


def _contradictions(disk: SourceDisk, files: DiskFiles, content: DiskData) -> Iterator[str]:
    """Yield the ways in which a disk differs from its description. A file with another name may be converted."""
    kind = files.options["driver"]
    if disk.size_bytes and abs(content.size_bytes - disk.size_bytes) >= _SECTOR:
        yield f"{files.name} holds {content.size_bytes} bytes, but the disk {disk.key} has {disk.size_bytes}"
    if files.origin is not None and disk.file_bytes not in (0, file_bytes := files.origin.size_bytes):
        yield f"the file {files.origin.name} has {file_bytes} bytes, but the descriptor states {disk.file_bytes}"
    if disk.format not in ("", kind) and disk.reference.endswith(files.name):
        yield f"{files.name} has the format {kind}, but the disk {disk.key} is described as {disk.format}"
    elif disk.format not in ("", "raw") and probe_format(content.head(_SECTOR)) == disk.format:
        yield f"{files.name} contains a {disk.format} file, not a disk, as after `qemu-img convert -f raw`"


def _read_variables(source: Source, volume: SourceDisk, paths: Mapping[str, Path | None], *, tolerant: bool) -> None:
    """Read the UEFI variables, or list why they are lost. Most guests also boot without them."""
    if volume.key in paths and paths[volume.key] is None:
        return
    try:
        variables = _open_disk(source, volume, paths.get(volume.key), tolerant=tolerant).head(VARIABLES_BYTES)
    except DiskNotFound:
        source.vm.losses.append(f"{volume.key}, which was not found; name it with --disk {volume.key}=PATH")
        return
    if not variables.startswith(_VARIABLES_HEADER, 32):
        source.vm.losses.append(f"{volume.key}, which is not a variable store of the type 4m")
    elif len(variables) < VARIABLES_BYTES:
        raise SourceError(f"{volume.key} ends too early", hint=f"copy it again, or pass --disk {volume.key}=none")
    else:
        source.vm.uefi_variables = variables


async def import_stream(
    plan: Plan, contents: Mapping[str, DiskData], progress: Callable[[int, int], None], variables: bytes = b""
) -> AsyncGenerator[bytes, None]:
    """Yield the stream of an import, with the UEFI ``variables`` if there are any. Raises `SourceError`."""
    done_bytes, total_bytes = 0, sum(content.data_bytes for content in contents.values())

    def advance(size_bytes: int) -> None:
        nonlocal done_bytes
        progress(done_bytes := done_bytes + size_bytes, total_bytes)

    # A fully allocated disk may hold mostly zeros, so its size does not tell how much space it needs.
    needed_bytes = sum(content.data_bytes for content in contents.values() if content.data_bytes < content.size_bytes)
    yield frame(ImportHeader(vm=plan.vm, data_bytes=needed_bytes, adopt=plan.adopted, uefi_variables=bool(variables)))
    if variables and plan.vm.firmware:
        yield frame(DiskWrite(disk=VARIABLES_VOLUMES[plan.vm.firmware], offset=0, length=len(variables))) + variables
    for disk in (disk for disk in plan.disks if disk.source.key in contents):
        async with contextlib.aclosing(contents[disk.source.key].read(advance)) as runs:
            async for offset, data in runs:
                yield frame(DiskWrite(disk=disk.name, offset=offset, length=len(data)))
                yield data
    for content in contents.values():
        content.check_unchanged()
    yield END
