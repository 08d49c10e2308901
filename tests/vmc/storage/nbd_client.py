"""A minimal NBD client, which takes the place of QEMU in tests."""

import asyncio
import contextlib
import struct
from types import TracebackType
from typing import Self

from support.wait import DEADLINE_S

SECTOR = 512
_READ, _WRITE, _FLUSH, _TRIM, _WRITE_ZEROES = 0, 1, 3, 4, 6


class Gone(Exception):
    """There is no such export, or it was closed."""


class Failed(Exception):
    """The server has returned an error. QEMU would pause the VM and retry the request."""


class NbdClient:
    """A connection to one export, inside ``async with``."""

    def __init__(self, address: str, export: str) -> None:
        self._address = address
        self._export = export.encode()
        self._handle = 0

    async def __aenter__(self) -> Self:
        host, _, port = self._address.rpartition(":")
        self._reader, self._writer = await asyncio.open_connection(host, int(port))
        try:
            await self._read(18)
            self._writer.write(struct.pack(">I", 1))
            # NBD_OPT_EXPORT_NAME: the server answers with the size, or not at all.
            self._writer.write(b"IHAVEOPT" + struct.pack(">II", 1, len(self._export)) + self._export)
            (self.size_bytes,) = struct.unpack(">Q", (await self._read(134))[:8])
        except BaseException:  # This includes a cancellation during the handshake.
            await self._close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._close()

    async def _close(self) -> None:
        self._writer.transport.abort()
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()

    async def read(self, sector: int) -> bytes:
        await self._request(_READ, sector, b"")
        return await self._read(SECTOR)

    async def write(self, sector: int, data: bytes, *, fua: bool = False) -> None:
        await self._request(_WRITE, sector, data.ljust(SECTOR, b"\0"), flags=int(fua))

    async def fill(self, sector: int, data: bytes) -> None:
        await self._request(_WRITE, sector, data, len(data))

    async def trim(self, sector: int, length: int) -> None:
        await self._request(_TRIM, sector, b"", length)

    async def write_zeroes(self, sector: int, length: int) -> None:
        await self._request(_WRITE_ZEROES, sector, b"", length)

    async def flush(self) -> None:
        await self._request(_FLUSH, 0, b"", 0)

    async def _request(self, kind: int, sector: int, data: bytes, length: int = SECTOR, flags: int = 0) -> None:
        self._handle += 1
        header = struct.pack(">IHHQQI", 0x25609513, flags, kind, self._handle, sector * SECTOR, length)
        self._writer.write(header + data)
        _, error, handle = struct.unpack(">IIQ", await self._read(16))
        assert handle == self._handle
        if error:
            raise Failed(f"error {error}")

    async def _read(self, count: int) -> bytes:
        try:
            async with asyncio.timeout(DEADLINE_S):
                return await self._reader.readexactly(count)
        except (asyncio.IncompleteReadError, ConnectionError) as gone:
            raise Gone(f"{self._export.decode()} is not there") from gone


class Guest:
    """Writes as a VM does: it connects again, and repeats what has failed, until its write is acknowledged."""

    def __init__(self, address: str, export: str) -> None:
        self._address = address
        self._export = export
        self._client: NbdClient | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.leave()

    async def write(self, sector: int, data: bytes) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                try:
                    if self._client is None:
                        self._client = await NbdClient(self._address, self._export).__aenter__()
                    return await self._client.write(sector, data)
                except Failed:
                    pass
                except (Gone, ConnectionError):
                    await self.leave()
                await asyncio.sleep(0.01)

    async def leave(self) -> None:
        if self._client is not None:
            await self._client.__aexit__(None, None, None)
        self._client = None


async def is_open(address: str, export: str) -> bool:
    """Whether an export can be reached."""
    try:
        async with NbdClient(address, export) as client:
            await client.read(0)
    except (Gone, ConnectionError):
        return False
    return True
