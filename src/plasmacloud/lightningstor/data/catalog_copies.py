"""The copies of the catalog on the disks.

The catalog belongs on as many machines as an object does. An entry is valid on any disk, so a write may use another
machine while one is down, and a reader merges all disks.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Iterable
from typing import Any, Final, NamedTuple

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.lightningstor.data.entry_table import Entry
from plasmacloud.lightningstor.data.peers import ANSWER_S, DiskCall, DiskPeers
from plasmacloud.lightningstor.layout import DiskLayout, one_of_each_server
from plasmacloud.lightningstor.records import ObjectDisk

END: Final = b"\xff"
_PLACEMENT: Final = b"\0\0"


class MergedPage(NamedTuple):
    """The newest entry of each key in one range, sorted by key, and the stamps that each disk has for that range."""

    entries: list[Entry]
    stamps: dict[ObjectDisk, dict[bytes, int]]


class CatalogCopies:
    """Writes and reads catalog entries. ``short_writes`` counts the writes that a disk missed."""

    def __init__(self, peers: DiskPeers, copies: int) -> None:
        self.copies, self.majority = copies, copies // 2 + 1
        self.short_writes = 0
        self._peers = peers
        self._calls: set[asyncio.Task[None]] = set()
        self._cached: tuple[DiskLayout | None, list[ObjectDisk]] = None, []

    def online(self) -> list[ObjectDisk]:
        """Return the working disks in order of preference. Full disks have a reserve."""
        layout = self._peers.layout
        if self._cached[0] is not layout:
            disks = [disk for disk in layout.ranking(_PLACEMENT) if disk.id in layout.free_bytes]
            self._cached = layout, sorted(disks, key=lambda disk: disk.leaving)
        return self._cached[1]

    def homes(self, awaited: Collection[str] = ()) -> list[ObjectDisk]:
        """Return the disks that should hold the catalog. The ``awaited`` offline disks keep their place."""
        online = self.online()
        fit = (disk for disk in self._peers.layout.ranking(_PLACEMENT) if disk in online or disk.id in awaited)
        return one_of_each_server(disk for disk in fit if not disk.leaving)[: self.copies]

    def has_majority(self) -> bool:
        return len({disk.server for disk in self.online()}) >= self.majority

    async def write(self, entries: list[Entry]) -> bool:
        """Write entries to all copies. Return True once a majority has them, or False if that fails.

        A majority within one zone also waits for the remaining copies.
        """
        untried = one_of_each_server(self.online())
        durable, written = asyncio.get_running_loop().create_future(), list[str]()
        unsettled = min(self.copies, len(untried))

        async def write_copy(disk: ObjectDisk | None) -> None:
            nonlocal unsettled
            while disk is not None:
                try:
                    await self.ask(disk, DiskCall.WRITE_ENTRIES, entries)
                except PlasmaError:
                    self.short_writes += 1
                    disk = untried.pop(0) if untried else None
                else:
                    written.append(disk.zone)
                    break
            unsettled -= 1
            is_safe = len(written) >= self.majority and not self._peers.layout.depends_on_a_zone(written, 1)
            if not durable.done() and (is_safe or not unsettled):
                durable.set_result(len(written) >= self.majority)

        for _ in range(unsettled):
            call = asyncio.create_task(write_copy(untried.pop(0)))
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)
        return bool(unsettled) and bool(await durable)

    async def ask(self, disk: ObjectDisk, method: DiskCall, *arguments: object) -> Any:
        """Call one disk with a deadline, which local calls otherwise lack. Raises `PlasmaError`."""
        if disk.id not in self._peers.local:
            return (await self._peers.ask(disk, method, *arguments))[0]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                return (await self._peers.ask(disk, method, *arguments))[0]
        raise PlasmaError(f"{disk.path} did not respond in time")

    async def scan(self, disks: list[ObjectDisk], start: bytes = b"", end: bytes = END) -> AsyncIterator[MergedPage]:
        """Yield the merged entries of these disks in [start, end). Raises `PlasmaError` if a disk fails to answer."""
        while disks and start < end:
            pages = await asyncio.gather(*(self.ask(disk, DiskCall.READ_ENTRIES, start, end) for disk in disks))
            start = min(covered for _, covered in pages)
            held = [[entry for entry in entries if entry[0] < start] for entries, _ in pages]
            stamps = [{key: stamp for key, stamp, _ in entries} for entries in held]
            yield MergedPage(newest(entry for each in held for entry in each), dict(zip(disks, stamps, strict=True)))

    async def close(self) -> None:
        """Wait briefly for the writes in flight, then cancel them."""
        if self._calls:
            await asyncio.wait(self._calls, timeout=1.0)
        await cancel_all(*self._calls)


def newest(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entry with the highest stamp for each key, sorted by key."""
    found: dict[bytes, Entry] = {}
    for key, stamp, value in entries:
        if key not in found or stamp > found[key][1]:
            found[key] = key, stamp, value
    return [found[key] for key in sorted(found)]
