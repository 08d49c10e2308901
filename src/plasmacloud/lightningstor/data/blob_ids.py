"""IDs for blobs: random, but those of small blobs that are written at one time begin alike.

Such a run prefers the same disks, where it shares calls and syncs, and lies on the same page of their indexes. At
random each piece would make a page of its own dirty, which is a third of what it costs a disk.
"""

import random
from typing import Final

_RUN_BLOBS: Final = 64
_RUN_BYTES: Final = 4 << 20
_random: Final = random.Random()
"""Seeded by the kernel. An ID has to be unique, not secret."""


def random_id(epoch: int) -> bytes:
    """See `Blob`."""
    return _random.randbytes(12) + epoch.to_bytes(4)


class IdRuns:
    """Of one server."""

    def __init__(self) -> None:
        self._beginning = b""
        self._blobs_left = self._bytes_left = 0

    def join(self, blob_id: bytes, size: int, *, alone: bool) -> bytes:
        """The ID to use in place of a random one. ``alone``: nothing else is being written."""
        if alone or not self._blobs_left or size > self._bytes_left:
            self._beginning, self._blobs_left, self._bytes_left = blob_id[:4], _RUN_BLOBS, _RUN_BYTES
        self._blobs_left -= 1
        self._bytes_left -= size
        return self._beginning + blob_id[4:]
