"""Serves the disks of a backup as read-only NBD exports on a Unix socket. The client is not trusted."""

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from plasmacloud.backup.files.disks import BackupDisks
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.storage.shared.nbd import wire

_READ_ONLY: Final = 1 | 2
_MOST_OPTION_BYTES: Final = 4096
_MOST_READ_BYTES: Final = 4 << 20
_READS_AT_ONCE: Final = 8


@contextlib.asynccontextmanager
async def exporting(disks: BackupDisks, path: Path) -> AsyncIterator[None]:
    """Serve each disk under its name during the block."""
    connections = set[asyncio.Task[None]]()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.add(task := asyncio.create_task(_serve(disks, reader, writer)))
        task.add_done_callback(connections.discard)

    server = await asyncio.start_unix_server(accept, path)
    try:
        yield
    finally:
        server.close()
        await cancel_all(*connections)


async def _serve(disks: BackupDisks, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    reads, turns = set[asyncio.Task[None]](), asyncio.Semaphore(_READS_AT_ONCE)

    async def answer(disk: str, cookie: int, offset: int, length: int) -> None:
        try:
            is_valid = length <= _MOST_READ_BYTES and offset + length <= disks.sizes[disk]
            data = await disks.read(disk, offset, length) if is_valid else None
            if not writer.is_closing():
                writer.write(
                    wire.REPLY.pack(wire.REPLY_MAGIC, errno.EIO if data is None else 0, cookie) + (data or b"")
                )
        finally:
            turns.release()

    try:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            disk = await _negotiate(disks, reader, writer)
            while True:
                magic, _, command, *request = wire.REQUEST.unpack(await reader.readexactly(wire.REQUEST.size))
                if (magic, command) != (wire.REQUEST_MAGIC, wire.READ):
                    break
                await turns.acquire()
                await writer.drain()
                reads.add(task := asyncio.create_task(answer(disk, *request)))
                task.add_done_callback(reads.discard)
    finally:
        writer.transport.abort()
        await cancel_all(*reads)


async def _negotiate(disks: BackupDisks, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
    """Return the disk that the client has opened."""

    def reply(kind: int, data: bytes = b"") -> None:
        writer.write(wire.OPTION_REPLY.pack(wire.OPTION_REPLY_MAGIC, option, kind, len(data)) + data)

    writer.write(wire.GREETING.pack(wire.SERVER_MAGIC, wire.OPTION_MAGIC, wire.FIXED_NEWSTYLE))
    await reader.readexactly(4)
    while True:
        await writer.drain()
        magic, option, length = wire.OPTION.unpack(await reader.readexactly(wire.OPTION.size))
        if magic != wire.OPTION_MAGIC or length > _MOST_OPTION_BYTES or option == wire.OPT_ABORT:
            raise ConnectionError
        data = await reader.readexactly(length)
        disk = data[4 : 4 + int.from_bytes(data[:4])].decode(errors="replace")
        if option != wire.OPT_GO or disk not in disks.sizes:
            reply(wire.ERR_UNKNOWN if option == wire.OPT_GO else wire.ERR_UNSUPPORTED)
            continue
        limits = b"".join(each.to_bytes(4) for each in (1, 4096, _MOST_READ_BYTES))
        reply(wire.REP_INFO, wire.INFO_EXPORT.to_bytes(2) + disks.sizes[disk].to_bytes(8) + _READ_ONLY.to_bytes(2))
        reply(wire.REP_INFO, wire.INFO_BLOCK_SIZE.to_bytes(2) + limits)
        reply(wire.REP_ACK)
        return disk
