"""The scrubber: reads every piece of a disk periodically, to find damage while other copies are still good."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.records import now_ms

_EVERY_MS: Final = 14 * 86_400_000
_PAGE: Final = 1000
_SEEK_BYTES: Final = 64 << 10
"""The minimum size that a piece counts as for rate limiting."""


class ScrubState(msgspec.Struct):
    """Scrub progress, saved on the disk to survive restarts. ``order`` is the revision of the last request served."""

    finished_ms: int = 0
    order: int = 0
    at: bytes = b""


class Scrubber:
    """Scrubs one disk. ``ordered`` returns the revision of the operator's latest scrub request."""

    def __init__(self, disk: LocalDisk, ordered: Callable[[], int], bytes_per_s: int) -> None:
        self.state = ScrubState()
        self._disk = disk
        self._ordered = ordered
        self._bytes_per_s = bytes_per_s
        self._file = disk.path / "scrub.json"
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self.state = msgspec.json.decode(self._file.read_bytes(), type=ScrubState)

    async def step(self) -> None:
        """Run a full pass if one is due. Raises `StorageError`."""
        state, order = self.state, self._ordered()
        if self._disk.problem or (order == state.order and abs(now_ms() - state.finished_ms) < _EVERY_MS):
            return
        while names := await self._disk.names(state.at, b"\xff" * 32, _PAGE):
            for name in names:
                length = sum(len(data) for _, _, data in await self._disk.get(name))
                await asyncio.sleep(max(length, _SEEK_BYTES) / self._bytes_per_s)
            state.at = names[-1] + b"\0"
            await self._save()
        await self._disk.remove_strays()
        self.state = ScrubState(now_ms(), order)
        await self._save()

    async def _save(self) -> None:
        with contextlib.suppress(OSError):  # a full disk is scrubbed all the same
            await asyncio.to_thread(write_durably, self._file, msgspec.json.encode(self.state))
