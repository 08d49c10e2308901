"""Opens the disks of a source, and turns them into the stream that `transfer` receives."""

import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.adopted_images import ADOPTED
from plasmacloud.vmc.service.importing.description import SourceError
from plasmacloud.vmc.service.importing.disk_data import DiskData
from plasmacloud.vmc.service.importing.disk_files import BY_SUFFIX, FileRange, inspect_disk
from plasmacloud.vmc.service.importing.in_place import ALL_OR_NONE
from plasmacloud.vmc.service.importing.plan import Plan
from plasmacloud.vmc.service.importing.sources import Source
from plasmacloud.vmc.service.importing.transfer import END, DiskWrite, ImportHeader, frame


def open_disks(source: Source, paths: Mapping[str, Path | None]) -> tuple[dict[str, int], dict[str, DiskData]]:
    """Return the sizes of the disks to import, and the contents of those that are not blank, both by key.

    ``paths`` has the files that the user has named, and None for a disk to leave out. A path of the form ``rbd:NAME``
    is noted in the source's disk instead. Blocks, and raises `PlasmaError` and `OSError`.
    """
    keys = [disk.key for disk in source.vm.disks]
    for key in paths.keys() - set(keys):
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
            files = inspect_disk(FileRange(path.name, path), path.parent, BY_SUFFIX) if path else source.locate(disk)
            content = contents[disk.key] = DiskData(files)
            if files.options["driver"] == "raw" and content.size_bytes < disk.size_bytes:
                problem = f"{files.name} has {content.size_bytes} bytes, but the disk {disk.key} has {disk.size_bytes}"
                raise SourceError(problem, hint="copy it again, or correct the size in the configuration")
            sizes[disk.key] = max(disk.size_bytes, content.size_bytes)
    return sizes, contents


async def import_stream(
    plan: Plan, contents: Mapping[str, DiskData], progress: Callable[[int, int], None]
) -> AsyncGenerator[bytes, None]:
    """Yield the stream of an import. Raises `SourceError`."""
    done_bytes, total_bytes = 0, sum(content.data_bytes for content in contents.values())

    def advance(size_bytes: int) -> None:
        nonlocal done_bytes
        progress(done_bytes := done_bytes + size_bytes, total_bytes)

    # A fully allocated disk may hold mostly zeros, so its size does not tell how much space it needs.
    needed_bytes = sum(content.data_bytes for content in contents.values() if content.data_bytes < content.size_bytes)
    yield frame(ImportHeader(vm=plan.vm, data_bytes=needed_bytes, adopt=plan.adopted))
    for disk in (disk for disk in plan.disks if disk.source.key in contents):
        async with contextlib.aclosing(contents[disk.source.key].read(advance)) as runs:
            async for offset, data in runs:
                yield frame(DiskWrite(disk=disk.name, offset=offset, length=len(data))) + data
    for content in contents.values():
        content.check_unchanged()
    yield END
