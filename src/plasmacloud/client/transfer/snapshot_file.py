"""Download and verification of a member's snapshot."""

import hashlib
from typing import TYPE_CHECKING, BinaryIO, Final

from plasmacloud.base.errors import StorageError

if TYPE_CHECKING:
    from plasmacloud.client.client import Client

_SHA_BYTES: Final = 32
_SECTOR_BYTES: Final = 512


async def receive_snapshot(client: "Client", endpoint: str, output: BinaryIO) -> int:
    """Download a snapshot into ``output``, an empty file open for reading and writing, and return its size.

    Raises `StorageError` if the snapshot is incomplete or its hash does not match.
    """
    size_bytes = 0
    left = -1
    async for chunk in client.snapshot(endpoint):
        output.write(chunk.blob)
        size_bytes += len(chunk.blob)
        left = chunk.remaining_bytes
    output.flush()
    # etcd's remaining_bytes excludes the hash, so 32 more bytes may follow a chunk that reports zero.
    if left > 0 or size_bytes == 0:
        raise StorageError(f"the snapshot from {endpoint} ended {max(left, 0)} bytes early")
    _check_trailer(output, size_bytes)
    return size_bytes


def _check_trailer(file: BinaryIO, size_bytes: int) -> None:
    """Verify that the last 32 bytes are the SHA-256 of the rest, as in both ChainFire and etcd snapshots."""
    if size_bytes % _SECTOR_BYTES != _SHA_BYTES:
        raise StorageError(f"the downloaded snapshot is incomplete: its {size_bytes} bytes do not end with a hash")
    digest = hashlib.sha256()
    left = size_bytes - _SHA_BYTES
    file.seek(0)
    while data := file.read(min(left, 1 << 20)):
        digest.update(data)
        left -= len(data)
    if file.read() != digest.digest():
        raise StorageError("the downloaded snapshot is corrupt: its hash does not match its contents")
