"""The keys of one store in another: copied, compared, and kept equal while the first is still written to.

What is equal afterwards: keys, values, which lease a key has, and in which order keys with a lease were created (locks
and elections go by it). Revisions and versions are the target's own.

A copy is a comparison that mends what it finds, so it may be interrupted and repeated. Nobody else may write to the
target meanwhile.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from enum import Enum
from types import TracebackType
from typing import Final, NamedTuple, Self

import msgspec

from plasmacloud.client.client import Client
from plasmacloud.client.errors import ClientError, Compacted
from plasmacloud.client.ops import Delete, Put, delete, put
from plasmacloud.client.transfer.bulk_writer import MAX_OPS, StoreWriter
from plasmacloud.client.transfer.lease_copy import LeaseCopies
from plasmacloud.client.transfer.source import Origin, StoreOrigin, newest_revision, scan
from plasmacloud.client.types import Event, EventKind, KeyValue, WatchBatch
from plasmacloud.client.watch import Watch

_EXAMPLES: Final = 5
_ATTEMPTS: Final = 3
_QUIET_S: Final = 0.5
"""So long nobody may write to the origin before it counts as left."""


class Found(Enum):
    """What a comparison finds for a key."""

    SAME = "same"
    MISSING = "missing"
    CHANGED = "changed"
    EXTRA = "extra"


_Pair = tuple[Found, KeyValue | None, KeyValue | None]
"""What is found for a key, how it should be, how it is."""


class Comparison(msgspec.Struct):
    """How the target differs from its origin: ``missing`` there, ``changed``, and ``extra``, which only it has.

    ``revision``: of the origin. ``keys``, ``size_bytes``: there. ``leased``: keys there that have a lease.
    ``examples``: some of the keys that differ.
    """

    revision: int
    keys: int = 0
    size_bytes: int = 0
    leased: int = 0
    missing: int = 0
    changed: int = 0
    extra: int = 0
    largest_bytes: int = 0
    examples: list[bytes] = []

    @property
    def is_same(self) -> bool:
        """Whether both hold the same."""
        return not (self.missing or self.changed or self.extra)

    def count(self, found: Found, wanted: KeyValue | None, present: KeyValue | None) -> None:
        """One key more."""
        if wanted is not None:
            size = len(wanted.key) + len(wanted.value)
            self.keys += 1
            self.size_bytes += size
            self.leased += bool(wanted.lease)
            self.largest_bytes = max(self.largest_bytes, size)
        if found is Found.SAME:
            return
        setattr(self, found.value, getattr(self, found.value) + 1)
        either = wanted or present
        assert either is not None
        if len(self.examples) < _EXAMPLES:
            self.examples.append(either.key)


class HandedOver(NamedTuple):
    """How it ended. ``further``: revisions that the origin has made since it was compared: somebody writes to it."""

    comparison: Comparison
    further: int


class StoreCopy:
    """From ``origin`` to ``target``, the keys under ``prefix``; with ``leased`` also those that have a lease.

    ``on_progress`` is called with each comparison as it grows. Use it with ``async with``.
    """

    def __init__(
        self,
        origin: Origin,
        target: Client,
        *,
        prefix: bytes = b"",
        leased: bool = True,
        on_progress: Callable[[Comparison], None] = lambda _: None,
    ) -> None:
        self._origin = origin
        self._target = target
        self._prefix = prefix
        self._leased = leased
        self._on_progress = on_progress
        self.leases = LeaseCopies(origin, target)
        self._renewing: asyncio.Task[None] | None = None
        self.revision = 0
        """Of the origin: the target has everything up to there."""
        self._moved = asyncio.Event()  # `revision` has

    async def __aenter__(self) -> Self:
        """Copied leases are renewed from now on, to the end of the ``async with``."""
        if self._leased:
            self._renewing = asyncio.create_task(self.leases.run())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.gather(self._renewing, return_exceptions=True)

    async def compare(self, revision: int = 0) -> Comparison:
        """Read both, and write nothing. ``revision``: the origin's that the target is compared with; 0: its newest."""
        comparison = Comparison(revision or await self._origin.revision())
        async for found, wanted, present in self._pairs(comparison.revision):
            comparison.count(found, wanted, present)
            self._on_progress(comparison)
        return comparison

    async def copy(self) -> Comparison:
        """Make the target equal, and say what had to be done for that."""
        comparison = Comparison(await self._origin.revision())
        leased: list[_Pair] = []
        if self._leased:
            await self.leases.copy_all()
        async with StoreWriter(self._target) as writer:
            async for found, wanted, present in self._pairs(comparison.revision):
                comparison.count(found, wanted, present)
                self._on_progress(comparison)
                if (wanted and wanted.lease) or (present and present.lease):
                    leased.append((found, wanted, present))
                elif found is Found.EXTRA:
                    assert present is not None
                    await writer.add(delete(present.key))
                elif found is not Found.SAME:
                    assert wanted is not None
                    await writer.add(_put(wanted))
        await self._copy_leased(leased)
        self.revision = comparison.revision
        self._moved.set()
        return comparison

    async def _copy_leased(self, pairs: Sequence["_Pair"]) -> None:
        """When one differs, all are written again, in the order in which they were created: there are few of them.

        What was created together is written together, and what was not has another revision here as well: two that wait
        for a lock must not both come first.
        """
        if all(found is Found.SAME for found, _, _ in pairs):
            return
        async with StoreWriter(self._target) as writer:
            for _, _, present in pairs:
                if present is not None:
                    await writer.add(delete(present.key))
        wanted = sorted((kv for _, kv, _ in pairs if kv is not None), key=lambda kv: (kv.create_revision, kv.key))
        for created in _grouped(wanted):
            await writer.write([_put(kv) for kv in created if not kv.lease or await self.leases.ensure(kv.lease)])

    async def _pairs(self, revision: int) -> AsyncIterator["_Pair"]:
        """One for every key that either of the two has."""
        wanted_keys = self._chosen(self._origin.scan(self._prefix, revision))
        present_keys = self._chosen(scan(self._target, self._prefix, await newest_revision(self._target)))
        wanted, present = await anext(wanted_keys, None), await anext(present_keys, None)
        while wanted is not None or present is not None:
            if present is None or (wanted is not None and wanted.key < present.key):
                yield Found.MISSING, wanted, None
                wanted = await anext(wanted_keys, None)
            elif wanted is None or present.key < wanted.key:
                yield Found.EXTRA, None, present
                present = await anext(present_keys, None)
            else:
                same = (wanted.value, wanted.lease) == (present.value, present.lease)
                yield Found.SAME if same else Found.CHANGED, wanted, present
                wanted, present = await anext(wanted_keys, None), await anext(present_keys, None)

    async def _chosen(self, keys: AsyncIterator[KeyValue]) -> AsyncIterator[KeyValue]:
        async for kv in keys:
            if self._leased or not kv.lease:
                yield kv

    # -- while the origin is written to ----------------------------------------------------------------------------

    async def follow(self) -> None:
        """Bring every change of the origin over, until this is cancelled. `revision` tells how far it is.

        When the origin has forgotten changes that are not here yet, the two are compared and made equal anew.
        """
        assert isinstance(self._origin, StoreOrigin), "a file does not change"
        assert self.revision, "copy first"
        while True:
            # All keys, whatever the prefix: so every revision is heard of.
            watch = self._origin.client.watch("", prefix=True, start_revision=self.revision + 1)
            arriving: asyncio.Queue[WatchBatch | ClientError] = asyncio.Queue(maxsize=MAX_OPS)
            filling = asyncio.create_task(_fill(arriving, watch))
            try:
                while True:
                    await self._apply(await _take(arriving))
            except Compacted:
                await self.copy()
            finally:
                filling.cancel()
                await watch.aclose()

    async def hand_over(
        self, on_caught_up: Callable[[int], None], stopped: Callable[[], Awaitable[object]]
    ) -> "HandedOver":
        """Follow the origin until nobody writes to it any more, which ``stopped`` tells, and compare at the end.

        ``on_caught_up`` is called, with the revision, when the target has all that there was a moment ago.
        """
        caring = [asyncio.create_task(self.follow())]
        try:
            await self._reach(await self._origin.revision(), caring)
            on_caught_up(self.revision)
            await _either(stopped(), caring)
            for _ in range(_ATTEMPTS):
                await self._reach(await self._origin.revision(), caring)
                comparison = await self.compare()
                await asyncio.sleep(_QUIET_S)
                further = await self._origin.revision() - comparison.revision
                if comparison.is_same and not further:
                    break
                if not further:  # such as the keys of a lease that was not renewed in time
                    await self.copy()
            return HandedOver(comparison, further)
        finally:
            for task in caring:
                task.cancel()
            await asyncio.gather(*caring, return_exceptions=True)

    async def _reach(self, revision: int, caring: Sequence["asyncio.Task[None]"]) -> None:
        async def reached() -> None:
            while self.revision < revision:
                self._moved.clear()
                await self._moved.wait()

        await _either(reached(), caring)

    async def _apply(self, batches: Sequence[WatchBatch]) -> None:
        """Make the same changes at the target: those of a revision together, when in arrears those of several."""
        writer = StoreWriter(self._target)
        changes: dict[bytes, Put | Delete] = {}
        for batch in batches:
            mine: dict[bytes, Put | Delete] = {}
            is_created = False
            for event in batch.events:
                if (change := await self._change(event)) is not None:
                    mine[event.kv.key] = change
                    is_created = is_created or bool(event.kv.lease and event.kv.version == 1)
            if is_created or len(changes) + len(mine) > MAX_OPS:
                await writer.write(list(changes.values()))
                changes.clear()
            changes.update(mine)
            if is_created:  # as in `_copy_leased`
                await writer.write(list(changes.values()))
                changes.clear()
        await writer.write(list(changes.values()))
        self.revision = batches[-1].revision
        self._moved.set()

    async def _change(self, event: Event) -> Put | Delete | None:
        kv = event.kv
        if not kv.key.startswith(self._prefix):
            return None
        if event.kind is EventKind.DELETE:
            return delete(kv.key)
        if kv.lease and not self._leased:
            return delete(kv.key)  # it may have had none before
        if kv.lease and not await self.leases.ensure(kv.lease):
            return None  # its deletion comes next
        return _put(kv)


def _put(kv: KeyValue) -> Put:
    return put(kv.key, kv.value, lease=kv.lease)


def _grouped(keys: Iterable[KeyValue]) -> list[list[KeyValue]]:
    """By the revision that created them."""
    groups: dict[int, list[KeyValue]] = {}
    for kv in keys:
        groups.setdefault(kv.create_revision, []).append(kv)
    return list(groups.values())


async def _fill(queue: "asyncio.Queue[WatchBatch | ClientError]", watch: Watch) -> None:
    try:
        async for batch in watch:
            await queue.put(batch)
    except ClientError as error:
        await queue.put(error)


async def _take(queue: "asyncio.Queue[WatchBatch | ClientError]") -> list[WatchBatch]:
    """All that there is, at least one. Raises the error when there is nothing before it."""
    items: list[WatchBatch] = []
    while not items or not queue.empty():
        item = await queue.get()
        if isinstance(item, ClientError):
            if not items:
                raise item
            await queue.put(item)  # nothing comes behind it
            break
        items.append(item)
    return items


async def _either(awaited: Awaitable[object], caring: Sequence["asyncio.Task[None]"]) -> None:
    """Wait for it, or raise why one of the tasks, which have no end, has ended."""
    waiting = asyncio.ensure_future(awaited)
    try:
        done, _ = await asyncio.wait([waiting, *caring], return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        waiting.cancel()
