"""Copying and comparing the keys of two stores, and keeping the target in sync while the source is in use.

A copy preserves keys, values, lease attachments and the creation order of leased keys, on which locks and elections
depend. Revisions and versions are assigned by the target.

A copy compares both stores and repairs the differences, so it can be interrupted and repeated. No other client may
write to the target meanwhile.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from enum import Enum
from types import TracebackType
from typing import Final, NamedTuple, Self

import msgspec

from plasmacloud.base.tasks import cancel_all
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
"""How long the source must go without writes to count as idle."""


class KeyStatus(Enum):
    """The result of comparing one key."""

    SAME = "same"
    MISSING = "missing"
    CHANGED = "changed"
    EXTRA = "extra"


_Pair = tuple[KeyStatus, KeyValue | None, KeyValue | None]
"""The comparison result for a key, its entry in the source and its entry in the target."""


class Comparison(msgspec.Struct):
    """A summary of how the target differs from the source.

    ``missing``, ``changed`` and ``extra`` count the target's differing keys, and ``examples`` lists a few of them.
    ``revision``, ``keys``, ``size_bytes`` and ``leased`` (the number of keys with a lease) describe the source.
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
        """Whether source and target are identical."""
        return not (self.missing or self.changed or self.extra)

    def count(self, found: KeyStatus, wanted: KeyValue | None, present: KeyValue | None) -> None:
        """Add one key's result to the totals."""
        if wanted is not None:
            size = len(wanted.key) + len(wanted.value)
            self.keys += 1
            self.size_bytes += size
            self.leased += bool(wanted.lease)
            self.largest_bytes = max(self.largest_bytes, size)
        if found is KeyStatus.SAME:
            return
        setattr(self, found.value, getattr(self, found.value) + 1)
        either = wanted or present
        assert either is not None
        if len(self.examples) < _EXAMPLES:
            self.examples.append(either.key)


class HandoverResult(NamedTuple):
    """The result of a handover. ``further`` counts the source's revisions since the final comparison."""

    comparison: Comparison
    further: int


class StoreCopy:
    """Copies the keys under ``prefix`` from ``origin`` to ``target``. Use it with ``async with``.

    Keys with a lease are included only if ``leased`` is set. ``on_progress`` receives the running totals after each
    key.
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
        """The source revision up to which the target is in sync."""
        self._moved = asyncio.Event()  # set when `revision` advances

    async def __aenter__(self) -> Self:
        """Start renewing copied leases, until the block exits."""
        if self._leased:
            self._renewing = asyncio.create_task(self.leases.run())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._renewing is not None:
            await cancel_all(self._renewing)

    async def compare(self, revision: int = 0) -> Comparison:
        """Compare the target with the source at ``revision`` (0 for the latest), without writing anything."""
        comparison = Comparison(revision or await self._origin.revision())
        async for found, wanted, present in self._pairs(comparison.revision):
            comparison.count(found, wanted, present)
            self._on_progress(comparison)
        return comparison

    async def copy(self) -> Comparison:
        """Make the target equal to the source and return the differences that were repaired."""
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
                elif found is KeyStatus.EXTRA:
                    assert present is not None
                    await writer.add(delete(present.key))
                elif found is not KeyStatus.SAME:
                    assert wanted is not None
                    await writer.add(_put(wanted))
        await self._copy_leased(leased)
        self.revision = comparison.revision
        self._moved.set()
        return comparison

    async def _copy_leased(self, pairs: Sequence["_Pair"]) -> None:
        """Rewrite all leased keys in creation order if any of them differs. There are usually few.

        Keys created in one revision are written together, and other keys in separate revisions, so that two waiters for
        a lock never both come first.
        """
        if all(found is KeyStatus.SAME for found, _, _ in pairs):
            return
        async with StoreWriter(self._target) as writer:
            for _, _, present in pairs:
                if present is not None:
                    await writer.add(delete(present.key))
        wanted = sorted((kv for _, kv, _ in pairs if kv is not None), key=lambda kv: (kv.create_revision, kv.key))
        for created in _grouped(wanted):
            await writer.write([_put(kv) for kv in created if not kv.lease or await self.leases.ensure(kv.lease)])

    async def _pairs(self, revision: int) -> AsyncIterator["_Pair"]:
        """Yield a comparison result for every key in either store."""
        wanted_keys = self._chosen(self._origin.scan(self._prefix, revision))
        present_keys = self._chosen(scan(self._target, self._prefix, await newest_revision(self._target)))
        wanted, present = await anext(wanted_keys, None), await anext(present_keys, None)
        while wanted is not None or present is not None:
            if present is None or (wanted is not None and wanted.key < present.key):
                yield KeyStatus.MISSING, wanted, None
                wanted = await anext(wanted_keys, None)
            elif wanted is None or present.key < wanted.key:
                yield KeyStatus.EXTRA, None, present
                present = await anext(present_keys, None)
            else:
                same = (wanted.value, wanted.lease) == (present.value, present.lease)
                yield KeyStatus.SAME if same else KeyStatus.CHANGED, wanted, present
                wanted, present = await anext(wanted_keys, None), await anext(present_keys, None)

    async def _chosen(self, keys: AsyncIterator[KeyValue]) -> AsyncIterator[KeyValue]:
        async for kv in keys:
            if self._leased or not kv.lease:
                yield kv

    # -- following a live source -----------------------------------------------------------------------------------

    async def follow(self) -> None:
        """Replicate every change in the source until cancelled, advancing `revision`.

        If the source compacts changes that have not been replicated yet, `copy` runs again.
        """
        assert isinstance(self._origin, StoreOrigin), "only a running store can be followed"
        assert self.revision, "copy() must run before follow()"
        while True:
            # Watch all keys regardless of the prefix, so that every revision is seen.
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
    ) -> "HandoverResult":
        """Follow the source until ``stopped`` completes, which signals that writes have ended, then compare the stores.

        ``on_caught_up`` is called with the revision when the target first catches up with the source.
        """
        background = [asyncio.create_task(self.follow())]
        try:
            await self._reach(await self._origin.revision(), background)
            on_caught_up(self.revision)
            await _either(stopped(), background)
            for _ in range(_ATTEMPTS):
                await self._reach(await self._origin.revision(), background)
                comparison = await self.compare()
                await asyncio.sleep(_QUIET_S)
                further = await self._origin.revision() - comparison.revision
                if comparison.is_same and not further:
                    break
                if not further:  # for example, the keys of a lease that was not renewed in time
                    await self.copy()
            return HandoverResult(comparison, further)
        finally:
            await cancel_all(*background)

    async def _reach(self, revision: int, background: Sequence["asyncio.Task[None]"]) -> None:
        async def reached() -> None:
            while self.revision < revision:
                self._moved.clear()
                await self._moved.wait()

        await _either(reached(), background)

    async def _apply(self, batches: Sequence[WatchBatch]) -> None:
        """Apply changes to the target, one revision per transaction, or several when catching up."""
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
            return delete(kv.key)  # an earlier version without a lease may have been copied
        if kv.lease and not await self.leases.ensure(kv.lease):
            return None  # the lease has ended, so the key's deletion follows
        return _put(kv)


def _put(kv: KeyValue) -> Put:
    return put(kv.key, kv.value, lease=kv.lease)


def _grouped(keys: Iterable[KeyValue]) -> list[list[KeyValue]]:
    """Group keys by their creation revision."""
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
    """Return all queued batches, waiting for at least one. A queued error is raised once it is first."""
    items: list[WatchBatch] = []
    while not items or not queue.empty():
        item = await queue.get()
        if isinstance(item, ClientError):
            if not items:
                raise item
            await queue.put(item)  # the error is always the last item
            break
        items.append(item)
    return items


async def _either(awaited: Awaitable[object], background: Sequence["asyncio.Task[None]"]) -> None:
    """Wait for ``awaited``, or raise the error of a background task that fails first."""
    waiting = asyncio.ensure_future(awaited)
    try:
        done, _ = await asyncio.wait([waiting, *background], return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        waiting.cancel()
