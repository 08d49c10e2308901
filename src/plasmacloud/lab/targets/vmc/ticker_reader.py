"""Observes ticker guests, which write a counter to their disks, by reading the disk files directly."""

import asyncio
import gzip
import struct
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from plasmacloud.guests.ticker import DISK_BYTES, MAGIC, SECTOR_BYTES, STATE_SECTOR
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.vmc.guest_load import POLL_S, Counted, GuestLoad

_NUMBERS = struct.Struct("<6I")
_TRIES = 50


class Ticks(GuestLoad):
    """Reads the counter on every VM's disk every 20 ms. ``host_of`` returns a VM's host.

    ``disks`` are the storage servers' disk directories; the newest replica counts. ``served_from`` returns the
    directory that holds the primary replica of a VM's disk, if that is known.
    """

    unit = "tick"

    def __init__(
        self,
        vms: tuple[str, ...],
        disks: Sequence[Path],
        host_of: Callable[[str], str],
        served_from: Callable[[str], Path | None],
        recorder: Recorder,
    ) -> None:
        super().__init__(vms, recorder)
        self._disks = disks
        self._host_of = host_of
        self._served_from = served_from

    def disk_of(self, vm: str) -> Path | None:
        """Return the primary replica of a VM's disk, or else its newest copy, or None if there is none yet.

        A replica that is being resynchronised can have the newest tick and still lack earlier ones.
        """
        primary = self._served_from(vm)
        return max(self._copies_of(vm), key=lambda path: (path.parent == primary, _age(_state(path))), default=None)

    def _copies_of(self, vm: str) -> list[Path]:
        return [path for disks in self._disks for path in sorted(disks.glob(f"{vm}-*.raw"))[:1]]

    def keep_disk(self, vm: str, file: Path) -> None:
        """Save the part of the disk with the guest's log, as read between two ticks. Raises `OSError`."""
        path = self.disk_of(vm)
        if path is None:
            return
        with path.open("rb", buffering=0) as disk:
            for _ in range(_TRIES):
                disk.seek(0)
                content = disk.read(DISK_BYTES)
                if _state(path) == _NUMBERS.unpack_from(content, STATE_SECTOR * SECTOR_BYTES):
                    break
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(gzip.compress(content, mtime=0))

    async def _read(self) -> None:
        paths: dict[str, list[Path]] = {}
        before_ns = time.monotonic_ns()
        while True:
            now_ns = time.monotonic_ns()
            for vm in self.newest:
                copies = paths.get(vm) or self._copies_of(vm)
                if len(copies) == len(self._disks):
                    paths[vm] = copies
                if copies:
                    self._take(vm, max(map(_state, copies), key=_age), before_ns, now_ns)
            before_ns = now_ns
            await asyncio.sleep(POLL_S)

    def _take(self, vm: str, state: tuple[int, ...], before_ns: int, now_ns: int) -> None:
        magic, counter, boot, *_ = state
        last = self.newest[vm]
        if magic != MAGIC or counter == 0 or (counter == last.counter and boot >= last.boot):
            return  # the guest has booted, but not written a new tick
        if counter == last.counter - 1 and boot >= last.boot:
            # The lab can see a tick before it is synced and replicated, and a power cut can take that one tick back.
            # The guest's console shows whether it had been acknowledged.
            return
        self._saw(vm, self._host_of(vm), Counted(counter, boot, now_ns), before_ns)


def _age(state: tuple[int, ...]) -> tuple[int, int]:
    """Return the (boot, counter) key that orders replicas by recency."""
    return state[2], state[1]


def _state(path: Path) -> tuple[int, ...]:
    try:
        with path.open("rb", buffering=0) as disk:
            disk.seek(STATE_SECTOR * SECTOR_BYTES)
            return _NUMBERS.unpack(disk.read(_NUMBERS.size))
    except (OSError, struct.error):  # the file is still being created
        return (0,) * 6
