"""Backups of a machine's configuration directory: ``server.toml``, the files beside it, and the CA.

They contain the CA's key, so they are taken only with an encryption key.
"""

import asyncio
from pathlib import Path
from typing import Final

from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.base.errors import StorageError
from plasmacloud.client import Client

CONFIG: Final = "server.toml"
AUTHORITY: Final = ("pki/ca.crt", "pki/ca.key")
_MOST_BYTES: Final = 1 << 20


class MachineSource:
    """Backs up the configuration of the machine that takes the backup. ``pki`` is its certificate directory."""

    kind = "machine"

    def __init__(self, name: str, config: Path, pki: Path | None) -> None:
        self.below = f"machines/{name}"
        self._config, self._pki = config, pki

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        files = {}
        for name, data in (await asyncio.to_thread(self._read)).items():
            files[name] = StoredFile(len(data), await writer.add(0, data))
        return await writer.finish(Manifest(source=self.below), files)

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Do nothing: the files are only their bytes."""

    def _read(self) -> dict[str, bytes]:
        try:
            paths = {file.name: file for file in sorted(self._config.parent.iterdir()) if file != self._config}
            paths[CONFIG] = self._config
            if self._pki is not None:
                paths |= {name: self._pki / Path(name).name for name in AUTHORITY}
            small = {name: file for name, file in paths.items() if file.is_file() and file.stat().st_size < _MOST_BYTES}
            return {name: file.read_bytes() for name, file in small.items()}
        except OSError as error:
            raise StorageError(f"cannot read {error.filename}: {error.strerror}") from error


async def read_machine_files(reader: ChunkReader) -> dict[str, bytes]:
    """Return the backed-up files, by their path relative to the configuration directory."""
    names = [name for name in reader.manifest.files if name in AUTHORITY or "/" not in name]
    return {name: b"".join([piece async for piece in reader.read(name)]) for name in names}
