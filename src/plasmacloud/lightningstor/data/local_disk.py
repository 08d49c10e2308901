"""Async access to one local disk. A slow disk delays nothing else, and a failed one is taken out of service."""

import asyncio
import contextlib
import errno
import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

from plasmacloud.base.batcher import Batcher
from plasmacloud.base.errors import StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.lightningstor.data import block_checksums
from plasmacloud.lightningstor.data.entry_table import Entry
from plasmacloud.lightningstor.data.piece_files import SMALL_BYTES, NewPiece, Piece, PieceFiles
from plasmacloud.lightningstor.data.stripes import piece_checksum
from plasmacloud.lightningstor.records import now_ms
from plasmacloud.rpc.bulk import Bytes

T = TypeVar("T")
_PASSING: Final = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_UNWRITTEN_BYTES: Final = 256 << 20

log = get_logger("s3")


class LocalDisk:
    """One local disk. Its methods raise `StorageError`.

    ``problem`` says why it has failed. ``damaged`` counts the corrupt pieces found and removed. ``fence`` is a store
    revision: a healer with an older one may not remove pieces here.
    """

    def __init__(self, files: PieceFiles, fence: int) -> None:
        self.id, self.path = files.id, files.path
        self.size_bytes, self.free_bytes = files.space()
        self.problem = ""
        self.damaged = 0
        self._files = files
        self._fence = fence
        self._healing = asyncio.Lock()
        self._unwritten_bytes = 0
        self._writer, self._reader, self._others, self._catalog = (ThreadPoolExecutor(1) for _ in range(4))
        self._entry_writes = Batcher(self._write_entries, 64)
        self._small, self._large = Batcher(self._write, 64), Batcher(self._write, 16)  # they take turns
        self._reads = Batcher[bytes, list[Piece]](self._read_all, 32)
        self._quick_reads = Batcher[bytes, Bytes | None](self._read_named, 64)

    async def put(self, pieces: list[NewPiece]) -> None:
        """Durably write up to 64 pieces."""
        lengths = [len(data) for _, _, data in pieces]
        if (length := sum(lengths)) > self.free_bytes:
            raise StorageError(f"{self.path} is full")
        if self._unwritten_bytes > _UNWRITTEN_BYTES:
            raise StorageError(f"{self.path} cannot keep up with writes")
        self.free_bytes -= length
        self._unwritten_bytes += length
        try:
            await (self._large if max(lengths) > SMALL_BYTES else self._small).submit(pieces)
        finally:
            self._unwritten_bytes -= length

    async def get(self, prefix: bytes) -> list[tuple[bytes, int, Bytes]]:
        """Return the name, checksum and data of each intact piece whose name starts with ``prefix``."""
        found = await self._reads.submit(prefix)
        if any(piece.data is None for piece in found):
            async with self._healing:
                await self._remove_damaged(prefix)
        return [(name, checksum, data) for name, checksum, data in found if data is not None]

    async def get_range(self, name: bytes, start: int, end: int) -> list[tuple[bytes, int, Bytes]]:
        """Like `get`, but return only a range of one piece, with the checksum of that range."""
        data = await self._on(self._reader, self._files.read_range, name, start, end)
        ranges = [whole[start:end] for _, _, whole in await self.get(name)] if data is None else [data]
        return [(name, piece_checksum(name, each), each) for each in ranges]

    async def get_quickly(self, name: bytes, within_s: float) -> Bytes | None:
        """Return one piece's data, or None if it is missing, damaged, late or unreadable; `get` handles those cases."""
        reading = self._quick_reads.submit(name)
        timer = reading.get_loop().call_later(within_s, _give_up, reading)
        try:
            return await reading
        except StorageError:
            return None
        finally:
            timer.cancel()

    async def names(self, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Return up to ``limit`` piece names in [start, end), in order."""
        return await self._on(self._reader, self._files.names, start, end, limit)

    async def vouch(self, name: bytes, fence: int) -> bool:
        """Return whether the piece is intact, and stop healers older than ``fence`` from removing pieces."""
        async with self._healing:
            self._fence = max(self._fence, fence)
        return bool(await self.get(name))

    async def remove(self, prefixes: list[bytes], fence: int | None) -> None:
        """Remove the pieces with these name prefixes. ``fence`` is None for garbage, which needs no fencing."""
        async with self._healing:
            if fence is not None and fence < self._fence:
                raise StorageError("removal refused: a newer healer has fenced this disk")
            await self._on(self._writer, self._files.remove, prefixes)

    async def quarantine(self, start: bytes, end: bytes, names: list[bytes], before_ms: int, keep_ms: int) -> None:
        """Record the orphaned stripes in [start, end), and remove those whose quarantine is over.

        It is over if it began before the healer's ``before_ms``, and ``keep_ms`` ago by this machine's clock.
        """
        since_ms = await self._on(self._catalog, self._files.entries.quarantine, start, end, names, now_ms())
        if due := [name for name in names if since_ms[name] < min(before_ms, now_ms() - keep_ms)]:
            log.info("removing orphaned data after its quarantine", disk=str(self.path), stripes=len(due))
            await self.remove(due, None)

    async def write_entries(self, entries: list[Entry]) -> None:
        """Durably store catalog entries. They may use the disk's reserve, so that deletions work when it is full."""
        await self._entry_writes.submit(entries)

    async def read_entries(self, start: bytes, end: bytes) -> tuple[list[Entry], bytes]:
        """Return the first catalog entries in [start, end), and the end of the range that they cover."""
        return await self._on(self._catalog, self._files.entries.page, start, end)

    async def stamps(self, keys: list[bytes]) -> list[int]:
        """Return the stamp of each catalog entry, or 0 if it is missing."""
        return await self._on(self._catalog, self._files.entries.stamps, keys)

    async def drop_entries(self, entries: list[tuple[bytes, int]]) -> None:
        """Remove the catalog entries that still have these keys and stamps."""
        await self._on(self._catalog, self._files.entries.drop, entries)

    async def remove_strays(self) -> None:
        """Free the files and pack space that crashes have left unreferenced."""
        for first in range(256):
            await self._on(self._reader, self._files.remove_strays, first)
        for pack in await self._on(self._others, self._files.packs):
            await self._on(self._writer, self._files.sweep, pack)

    async def measure(self) -> None:
        """Update the size and free space, which also detects a missing directory."""
        with contextlib.suppress(StorageError):
            self.size_bytes, self.free_bytes = await self._on(self._others, self._files.space)

    def close(self) -> None:
        """Close the disk after the work in progress has finished."""
        self.problem = self.problem or "the disk is closed"
        for threads in (self._writer, self._reader, self._others, self._catalog):
            threads.shutdown()
        self._files.close()

    async def _remove_damaged(self, prefix: bytes) -> None:
        """Remove damaged pieces. They are read again first, since they may just have been removed or healed."""
        for piece in await self._reads.submit(prefix):
            if piece.data is None:
                log.error("a piece is damaged; it will be healed", disk=str(self.path), piece=piece.name.hex())
                await self._on(self._writer, self._files.remove, [piece.name])
                self.damaged += 1

    async def _write(self, groups: list[list[NewPiece]]) -> list[None]:
        pieces = [piece for group in groups for piece in group]
        blocks = [  # On the writing thread, each block would have to wait for the interpreter lock.
            (name, block_checksums.compute(name, data))
            for name, _, data in pieces
            if len(data) > block_checksums.WHOLE_READ_BYTES
        ]
        await self._on(self._writer, self._files.write, pieces, blocks)
        return [None] * len(groups)

    async def _write_entries(self, groups: list[list[Entry]]) -> list[None]:
        await self._on(self._catalog, self._files.entries.write, [entry for entries in groups for entry in entries])
        return [None] * len(groups)

    async def _read_named(self, names: list[bytes]) -> list[Bytes | None]:
        return await self._on(self._reader, self._files.read_named, names)

    async def _read_all(self, prefixes: list[bytes]) -> list[list[Piece]]:
        return await self._on(self._reader, lambda: [self._files.read(prefix) for prefix in prefixes])

    async def _on(self, threads: ThreadPoolExecutor, work: Callable[..., T], *arguments: Any) -> T:
        if self.problem:
            raise StorageError(f"{self.path} has failed: {self.problem}")
        try:
            return await asyncio.get_running_loop().run_in_executor(threads, work, *arguments)
        except (OSError, sqlite3.Error) as error:
            full = getattr(error, "sqlite_errorcode", 0) in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)
            if not full and getattr(error, "errno", 0) not in _PASSING:  # after a failed sync the cache is unreliable
                self.problem = str(error)
                log.error("disk failed and was taken out of service", disk=str(self.path), problem=self.problem)
            raise StorageError(f"{self.path}: {error}") from error


def _give_up(reading: asyncio.Future[Bytes | None]) -> None:
    if not reading.done():
        reading.set_result(None)
