"""Blob IDs. They are random, except that small blobs written at the same time share a prefix.

Such a run prefers the same disks, where it shares calls and syncs, and lands on the same index page. With fully random
IDs each piece would dirty its own page, which is a third of its cost to a disk.
"""

import random
from typing import Final

_RUN_BLOBS: Final = 64
_RUN_BYTES: Final = 4 << 20
_random: Final = random.Random()
"""Seeded by the kernel. An ID has to be unique, not secret."""


def random_id(epoch: int) -> bytes:
    """Return a new blob ID: 12 random bytes followed by the epoch (see `Blob`)."""
    return _random.randbytes(12) + epoch.to_bytes(4)


class IdRuns:
    """Assigns shared ID prefixes to one server's small blobs."""

    def __init__(self) -> None:
        self._beginning = b""
        self._blobs_left = self._bytes_left = 0

    def join(self, blob_id: bytes, size: int, *, alone: bool) -> bytes:
        """Return the ID with the current run's prefix. ``alone`` (no concurrent writes) starts a new run."""
        if alone or not self._blobs_left or size > self._bytes_left:
            self._beginning, self._blobs_left, self._bytes_left = blob_id[:4], _RUN_BLOBS, _RUN_BYTES
        self._blobs_left -= 1
        self._bytes_left -= size
        return self._beginning + blob_id[4:]
