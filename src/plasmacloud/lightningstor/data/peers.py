"""The disks of all servers, asked alike whether they are here or elsewhere."""

from collections.abc import Awaitable, Callable, Mapping
from enum import IntEnum
from typing import Any, Final

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import StorageError
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Mirror
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.stripes import piece_checksum
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.records import ObjectDisk, pack
from plasmacloud.rpc.bulk import BulkChannel, BulkFailed, Bytes, Message

_ANSWER_S: Final = 15.0
_unpack: Final = msgspec.msgpack.Decoder().decode


class DiskCall(IntEnum):
    """The head of a call is an array: the disk's ID, and these arguments."""

    PUT = 1  # name, checksum; the body is the piece
    GET = 2  # stripe -> name, checksum and length of each piece; the body has one after the other
    NAMES = 3  # start, end, limit -> names
    VOUCH = 4  # name, fence -> whether it is whole
    REMOVE = 5  # prefixes, fence
    REBUILD = 6  # name, coded -> its length


class DiskPeers:
    """Everything raises `PlasmaError`."""

    rebuild: Callable[[bytes, bool], Awaitable[Bytes]]
    """Makes a piece from the others of its stripe."""

    def __init__(self, local: Mapping[str, LocalDisk], mirror: Mirror, secret: bytes, tls: ClientTls | None) -> None:
        self.local = local
        self._mirror = mirror
        self._secret = secret
        self._tls = tls
        self._layout = DiskLayout(mirror.view)
        self._channels: dict[str, BulkChannel] = {}

    @property
    def layout(self) -> DiskLayout:
        """As the store has it now."""
        if self._layout.view is not self._mirror.view:
            self._layout = DiskLayout(self._mirror.view, self._layout)
        return self._layout

    async def ask(self, disk: ObjectDisk, method: DiskCall, *arguments: object, body: Bytes = b"") -> tuple[Any, Bytes]:
        """The result, and the body of the answer."""
        if disk.id in self.local:
            return await self._do(self.local[disk.id], method, arguments, body)
        server = self.layout.servers.get(disk.server)
        if server is None:
            raise BulkFailed(f"{disk.server} is away")
        if server.peer not in self._channels:
            self._channels[server.peer] = BulkChannel(parse_address(server.peer), self._secret, self._tls)
        head, body = await self._channels[server.peer].call(
            method, pack((disk.id, *arguments)), body, timeout_s=_ANSWER_S
        )
        return _unpack(head), body

    async def answer(self, method: int, head: Bytes, body: Bytes) -> Message:
        """What another server asks."""
        disk, *arguments = _unpack(head)
        if disk not in self.local:
            raise StorageError(f"the disk {disk} is not here")
        if method == DiskCall.PUT and piece_checksum(arguments[0], body) != arguments[1]:
            raise StorageError("the piece was damaged on its way")
        result, body = await self._do(self.local[disk], method, arguments, body)
        return pack(result), body

    def close(self) -> None:
        """All connections."""
        for channel in self._channels.values():
            channel.close()

    async def _do(self, disk: LocalDisk, method: int, arguments: Any, body: Bytes) -> tuple[Any, Bytes]:
        match method:
            case DiskCall.PUT:
                await disk.put(arguments[0], arguments[1], body)
            case DiskCall.GET:
                found = await disk.get(*arguments)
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
                await disk.put(arguments[0], piece_checksum(arguments[0], data), data)
                return len(data), b""
            case _:
                raise StorageError(f"this release does not know the call {method}")
        return None, b""
