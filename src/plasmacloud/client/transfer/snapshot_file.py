"""A member's snapshot as a file: received, and known to be what the member sent."""

import hashlib
from typing import TYPE_CHECKING, BinaryIO, Final

from plasmacloud.base.errors import StorageError

if TYPE_CHECKING:
    from plasmacloud.client.client import Client

_SHA_BYTES: Final = 32
_SECTOR_BYTES: Final = 512


async def receive_snapshot(client: "Client", endpoint: str, output: BinaryIO) -> int:
    """Write the snapshot to an empty file that can be read, too. Returns its size.

    Raises `StorageError` when it did not arrive as it was sent.
    """
    size_bytes = 0
    left = -1
    async for chunk in client.snapshot(endpoint):
        output.write(chunk.blob)
        size_bytes += len(chunk.blob)
        left = chunk.remaining_bytes
    output.flush()
    # etcd counts what remains before its hash; so 32 bytes may follow a chunk that says that nothing does.
    if left > 0 or size_bytes == 0:
        raise StorageError(f"the snapshot from {endpoint} ended {max(left, 0)} bytes early")
    _check_trailer(output, size_bytes)
    return size_bytes


def _check_trailer(file: BinaryIO, size_bytes: int) -> None:
    """The last 32 bytes are the SHA-256 of the rest, in our snapshots as in etcd's."""
    if size_bytes % _SECTOR_BYTES != _SHA_BYTES:
        raise StorageError(f"the snapshot has no hash at its end ({size_bytes} bytes): it did not arrive completely")
    digest = hashlib.sha256()
    left = size_bytes - _SHA_BYTES
    file.seek(0)
    while data := file.read(min(left, 1 << 20)):
        digest.update(data)
        left -= len(data)
    if file.read() != digest.digest():
        raise StorageError("the snapshot is not what the member sent: its hash is wrong")
