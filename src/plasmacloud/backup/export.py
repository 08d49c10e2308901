"""Writes one volume, object, image or configuration file of an incremental backup to a local file."""

import asyncio
import contextlib
import io
import tempfile
from pathlib import Path
from typing import IO, BinaryIO, Final

from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.coverage import name_sources
from plasmacloud.backup.management.vm_settings import SETTINGS_ITEM, format_settings
from plasmacloud.backup.services.vms import SavedVm
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.qemu_programs import INSTALL_HINT, find_qemu
from plasmacloud.vmc.storage.shared.chunks import Range
from plasmacloud.vmc.storage.shared.images.pipeline import transfer

_SLOWEST_BYTES_PER_S: Final = 1 << 20


async def export_item(reader: ChunkReader, item: str, output: BinaryIO) -> None:
    """Write an item to ``output``, which must be a named file. Raises `PlasmaError` and `OSError`."""
    files, is_vm = reader.manifest.files, reader.manifest.source.startswith("vms/")
    item = ROOT if is_vm and item == ROOT_DISK else item
    if is_vm and item == SETTINGS_ITEM and item not in files:
        output.write(format_settings(SavedVm.of(reader.manifest).spec).encode())
        return
    if item in reader.manifest.sealed_parts:
        raise ConfigError(f"the item {item!r} is sealed", hint="restore the VM in a cluster that has the sealing key")
    if item not in files:
        known = name_sources([name or ROOT_DISK for name in files if "\0" not in name]) or "nothing"
        known += f", and {SETTINGS_ITEM}" if is_vm else ""
        raise ConfigError(f"the backup has no item {item!r}", hint=f"choose one with --item; it has {known}")
    if files[item].encrypted_parts:
        hint = "restore its bucket with `plasma backup restore-bucket`, and download it from there"
        raise ConfigError(f"the backup holds only the ciphertext of {item!r}", hint=hint)
    if not is_vm:
        await _write_sparse(reader, item, output)
        return
    qemu = find_qemu()
    if qemu.img is None:
        raise ConfigError("qemu-img is not installed", hint=INSTALL_HINT)
    with tempfile.NamedTemporaryFile(dir=Path(output.name).parent, suffix=".raw") as raw:
        await _write_sparse(reader, item, raw.file)
        process = await asyncio.create_subprocess_exec(
            *(qemu.img, "convert", "-f", "raw", "-O", "qcow2", raw.name, f"file:{output.name}"),
            stderr=asyncio.subprocess.PIPE,
            env=qemu.full_environment(),
        )
        try:
            async with asyncio.timeout(60 + files[item].size_bytes / _SLOWEST_BYTES_PER_S):
                _, problem = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
    if process.returncode:
        raise StorageError(f"qemu-img convert failed: {problem.decode(errors='replace').strip()}")


async def _write_sparse(reader: ChunkReader, item: str, output: IO[bytes]) -> None:
    def write(ranges: list[Range], data: bytes) -> None:
        pieces = io.BytesIO(data)
        for offset, length in ranges:
            output.seek(offset)
            output.write(pieces.read(length))

    async with contextlib.aclosing(reader.read_allocated(item)) as chunks:
        await transfer(chunks, lambda chunk: asyncio.to_thread(write, *chunk))
    output.truncate(reader.manifest.files[item].size_bytes)
    output.flush()
