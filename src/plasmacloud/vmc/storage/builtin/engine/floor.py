"""Keeps guests' writes out of a file system's minimum free space, its *floor*; see `base.files.free_space`.

A write is refused before any replica has it, so the replicas stay in sync. QEMU pauses the guest, and its host repeats
the write every second. A write that needs no space is always allowed.
"""

import time
from typing import Final

from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.files.sparse_files import write_allocates
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.files.health import FLOOR_MARKER
from plasmacloud.vmc.storage.builtin.files.links import data_path
from plasmacloud.vmc.storage.shared import reserve

_CREDIT_S: Final = 0.1
_CREDIT_SHARE: Final = 64
"""Between two measurements, this many volumes can write at full speed without reaching the floor."""


class Floor:
    """Admits the writes to one volume, and keeps this ``share`` of the floor free."""

    def __init__(self, share: float) -> None:
        self._share = share
        self._credit_bytes = 0
        self._expires_at = 0.0

    def admits(self, volume: Volume, offset: int, length: int) -> bool:
        self._credit_bytes -= length
        if self._credit_bytes >= 0 and time.monotonic() < self._expires_at:
            return True
        try:
            return volume.call(self._check, volume, volume.file().fileno(), offset, length)
        except OSError:
            return True  # The write itself reports a failing drive.

    def _check(self, volume: Volume, descriptor: int, offset: int, length: int) -> bool:
        if self._renew_credit(descriptor, length) or not write_allocates(descriptor, offset, length):
            return True
        file = data_path(volume.path)
        if not (file.parents[1 if file == volume.path else 2] / FLOOR_MARKER).exists():
            return True
        reserve.reclaim(file.parent)
        return self._renew_credit(descriptor, length)

    def _renew_credit(self, descriptor: int, length: int) -> bool:
        space = measure(descriptor)
        left_bytes = space.free_bytes - length - int(self._share * space.margin(Fullness.FULL))
        self._credit_bytes, self._expires_at = left_bytes // _CREDIT_SHARE, time.monotonic() + _CREDIT_S
        return left_bytes >= 0 or not space.total_bytes  # Some network file systems report no size.
