"""Uniform access to the disks of all servers, local or remote."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from enum import IntEnum
from typing import Any, Final

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import StorageError
from plasmacloud.base.memory.aligned import AlignedMemory
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Mirror
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.piece_files import SMALL_BYTES, NewPiece
from plasmacloud.lightningstor.data.stripes import piece_checksum
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.records import ObjectDisk, ObjectServer, pack
from plasmacloud.rpc.bulk import BulkChannel, BulkFailed, Bytes, Message

ANSWER_S: Final = 15.0
_unpack: Final = msgspec.msgpack.Decoder().decode


class DiskCall(IntEnum):
    """The disk RPC methods. A call's header is an array of the disk's ID and the arguments listed here."""

    PUT = 1  # name, checksum; the body is the piece
    GET = 2  # stripe -> name, checksum and length of each piece; the body has one after the other
    NAMES = 3  # start, end, limit -> names
    VOUCH = 4  # name, fence -> whether it is whole
    REMOVE = 5  # prefixes, fence
    REBUILD = 6  # name, coded -> its length
    PUT_MANY = 7  # name, checksum and length of each piece; the body has one after the other
    WRITE_ENTRIES = 8  # catalog entries
    READ_ENTRIES = 9  # start, end -> entries, the end of the range that they cover
    STAMPS = 10  # keys -> stamps
    DROP_ENTRIES = 11  # pairs of key and stamp
    QUARANTINE = 12  # start, end, orphaned stripes, before_ms, keep_ms
    GET_RANGE = 13  # name, start, end -> as GET, for that range of one piece


class DiskPeers:
    """Sends and serves disk calls, which raise `PlasmaError`. ``memory`` provides buffers for large pieces."""

    rebuild: Callable[[bytes, bool], Awaitable[Bytes]]
    """A callback that reconstructs a piece from the others of its stripe."""

    def __init__(self, local: Mapping[str, LocalDisk], mirror: Mirror, secret: bytes, tls: ClientTls | None) -> None:
        self.local = local
        self.memory = AlignedMemory()
        self._mirror = mirror
        self._secret = secret
        self._tls = tls
        self._layout = DiskLayout(mirror.view)
        self._channels: dict[tuple[str, bool], BulkChannel] = {}

    @property
    def layout(self) -> DiskLayout:
        """The current disk layout, from the store's mirror."""
        if self._layout.view is not self._mirror.view:
            self._layout = DiskLayout(self._mirror.view, self._layout)
        return self._layout

    @property
    def revision(self) -> int:
        """The revision of the store that `layout` shows."""
        return self._mirror.revision

    async def ask(self, disk: ObjectDisk, method: DiskCall, *arguments: object, body: Bytes = b"") -> tuple[Any, Bytes]:
        """Call a disk, and return the result and the response body."""
        if disk.id in self.local:
            return await self._do(self.local[disk.id], method, arguments, body)
        return await self._call(disk, method, arguments, body)

    async def put(self, disk: ObjectDisk, pieces: list[NewPiece]) -> None:
        """Write up to 64 pieces to a disk. After an error, some of them may have been written."""
        if disk.id in self.local:
            await self.local[disk.id].put(pieces)
        else:
            heads = [(name, checksum, len(data)) for name, checksum, data in pieces]
            await self._call(disk, DiskCall.PUT_MANY, heads, *[data for _, _, data in pieces])

    async def answer(self, method: int, head: Bytes, body: Bytes) -> Message:
        """Serve a disk call from another server."""
        disk, *arguments = _unpack(head)
        if disk not in self.local:
            raise StorageError(f"disk {disk} is not on this server")
        result, body = await self._do(self.local[disk], method, arguments, body)
        return pack(result), body

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def _server_of(self, disk: ObjectDisk) -> ObjectServer:
        if (server := self.layout.servers.get(disk.server)) is None:
            raise BulkFailed(f"{disk.server} is offline")
        return server

    async def _call(
        self, disk: ObjectDisk, method: DiskCall, arguments: Iterable[object], *body: Bytes
    ) -> tuple[Any, Bytes]:
        """Call a remote disk. Large pieces use a separate connection, so that they do not block small calls."""
        lane = self._server_of(disk).peer, any(len(each) > SMALL_BYTES for each in body)
        if lane not in self._channels:
            self._channels[lane] = BulkChannel(parse_address(lane[0]), self._secret, self._tls)
        head, data = await self._channels[lane].call(method, pack((disk.id, *arguments)), *body, timeout_s=ANSWER_S)
        return _unpack(head), data

    async def _do(self, disk: LocalDisk, method: int, arguments: Any, body: Bytes) -> tuple[Any, Bytes]:
        match method:
            case DiskCall.PUT:
                await disk.put(_arrived([(*arguments, len(body))], body))
            case DiskCall.PUT_MANY:
                await disk.put(_arrived(arguments, body))
            case DiskCall.GET | DiskCall.GET_RANGE:
                found = await (disk.get if method == DiskCall.GET else disk.get_range)(*arguments)
                heads = [(name, checksum, len(data)) for name, checksum, data in found]
                return heads, b"".join([data for _, _, data in found])
            case DiskCall.NAMES:
                return await disk.names(*arguments), b""
            case DiskCall.VOUCH:
                return await disk.vouch(*arguments), b""
            case DiskCall.REMOVE:
                await disk.remove(*arguments)
            case DiskCall.REBUILD:
                data = await self.rebuild(*arguments)
                await disk.put([(arguments[0], piece_checksum(arguments[0], data), data)])
                return len(data), b""
            case DiskCall.WRITE_ENTRIES:
                await disk.write_entries(*arguments)
            case DiskCall.READ_ENTRIES:
                return await disk.read_entries(*arguments), b""
            case DiskCall.STAMPS:
                return await disk.stamps(*arguments), b""
            case DiskCall.DROP_ENTRIES:
                await disk.drop_entries(*arguments)
            case DiskCall.QUARANTINE:
                await disk.quarantine(*arguments)
            case _:
                raise StorageError(f"this release does not know the call {method}")
        return None, b""


def _arrived(heads: Iterable[tuple[bytes, int, int]], body: Bytes) -> list[NewPiece]:
    pieces, at = list[NewPiece](), 0
    for name, checksum, length in heads:
        data, at = body[at : at + length], at + length
        if piece_checksum(name, data) != checksum:
            raise StorageError("a piece was damaged in transit")
        pieces.append((name, checksum, data))
    return pieces
