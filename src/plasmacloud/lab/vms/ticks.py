"""The guests' own words: each counts on its disk, and the lab reads that disk from outside, all the time.

A tick is a write that the guest's disk has acknowledged. It becomes an operation of the history: begun when the disk
still had the tick before, ended when it was seen. ``client`` is the VM, ``revision`` the guest's counter, ``value`` how
often the guest had been started, and ``node`` the host that had the VM then.
"""

import asyncio
import gzip
import struct
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import msgspec

from plasmacloud.guests.ticker import DISK_BYTES, MAGIC, SECTOR_BYTES, STATE_SECTOR
from plasmacloud.lab.changes import Changes, going_on
from plasmacloud.lab.recorder import Recorder
from plasmacloud.lab.vms.names import OTHER_TICKS
from plasmacloud.verify.files import encode_lines
from plasmacloud.verify.history import Op, Outcome

POLL_S = 0.02
_NUMBERS = struct.Struct("<6I")
_TRIES = 50


class Counted(msgspec.Struct, frozen=True):
    """The newest tick of a VM. ``boot``: how often its guest has been started."""

    counter: int = 0
    boot: int = 0
    at_ns: int = 0


class Ticks:
    """Reads the state of every VM's disk each 20 ms. ``host_of`` says who has a VM.

    ``disks``: where the servers of the pool keep them. Of several copies the newest counts.
    """

    def __init__(
        self, vms: tuple[str, ...], disks: Sequence[Path], host_of: Callable[[str], str], recorder: Recorder
    ) -> None:
        self.newest: dict[str, Counted] = dict.fromkeys(vms, Counted())
        self.seen = dict.fromkeys(vms, 0)
        """How many ticks the lab has seen. One that it was late for is not among them."""
        self.acknowledged = 0
        self.newest_invoke_acknowledged_ns = 0
        self.trial = 0
        self._disks = disks
        self._host_of = host_of
        self._recorder = recorder
        self._changes = Changes()
        self._kept: list[tuple[str, Op]] = []
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to read."""
        self._task = asyncio.create_task(self._read())
        self._task.add_done_callback(lambda _: self._changes.tell())

    async def stop(self) -> None:
        """Read no more."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def file_ticks(self, hit: Iterable[str]) -> None:
        """Write down what was seen since the last time: in the history that of the VMs that were hit."""
        mine = set(hit)
        for vm, op in self._kept:
            if vm in mine:
                self._recorder.op(op)
        with (self._recorder.directory / OTHER_TICKS).open("ab") as file:
            file.write(encode_lines(op for vm, op in self._kept if vm not in mine))
        self._kept.clear()

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until it holds; it is evaluated after every tick. Returns whether it did within ``timeout`` seconds."""
        return await self._changes.until(lambda: going_on(self._task) and condition(), timeout=timeout)

    def disk_of(self, vm: str) -> Path | None:
        """The disk of a VM, or its newest copy; None when there is none yet."""
        return max(self._copies_of(vm), key=lambda path: _age(_state(path)), default=None)

    def _copies_of(self, vm: str) -> list[Path]:
        return [path for disks in self._disks for path in sorted(disks.glob(f"{vm}-*.raw"))[:1]]

    def keep_disk(self, vm: str, file: Path) -> None:
        """Keep the part with the guest's log, as it was between two ticks. Raises `OSError`."""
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
            for number, vm in enumerate(self.newest, 1):
                copies = paths.get(vm) or self._copies_of(vm)
                if len(copies) == len(self._disks):
                    paths[vm] = copies
                if copies:
                    self._take(number, vm, max(map(_state, copies), key=_age), before_ns, now_ns)
            before_ns = now_ns
            await asyncio.sleep(POLL_S)

    def _take(self, number: int, vm: str, state: tuple[int, ...], before_ns: int, now_ns: int) -> None:
        magic, counter, boot, *_ = state
        last = self.newest[vm]
        if magic != MAGIC or counter == 0 or (counter == last.counter and boot >= last.boot):
            return  # a guest that was only started has not ticked yet
        if counter == last.counter - 1 and boot >= last.boot:
            # The lab can see a tick before it is synced and replicated, and a power cut can take that one tick back.
            # The guest's console shows whether it had been acknowledged.
            return
        self.newest[vm] = Counted(counter, boot, now_ns)
        self.seen[vm] += 1
        self.acknowledged += 1
        self.newest_invoke_acknowledged_ns = before_ns
        tick = Op(
            trial=self.trial,
            client=number,
            seq=counter,
            node=self._host_of(vm),
            key=f"{vm} tick {counter}",
            value=str(boot),
            invoke_ns=before_ns,
            return_ns=now_ns,
            outcome=Outcome.OK,
            revision=counter,
        )
        self._kept.append((vm, tick))
        self._changes.tell()


def _age(state: tuple[int, ...]) -> tuple[int, int]:
    """To compare copies by: boot and counter."""
    return state[2], state[1]


def _state(path: Path) -> tuple[int, ...]:
    try:
        with path.open("rb", buffering=0) as disk:
            disk.seek(STATE_SECTOR * SECTOR_BYTES)
            return _NUMBERS.unpack(disk.read(_NUMBERS.size))
    except (OSError, struct.error):  # it is just being made
        return (0,) * 6
