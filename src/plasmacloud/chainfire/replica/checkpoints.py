"""Periodic checkpoints of the applied state, and truncation of the log that they cover.

A checkpoint is one synced transaction on a worker thread, about once a second or when much is unsaved. It holds the
applied index together with the data, so that a restart replays only what came later. A full disk is survived: the log
keeps everything until a later checkpoint succeeds. Any other failure of the disk is fatal, as in the log.
"""

import asyncio
from collections.abc import Callable

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.state.state_machine import Checkpoint
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft_storage.record_store import RecordStore
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_errors import DiskFull

_POLL_S = 0.1
_IDLE_POLL_S = 0.5
_RETRY_S = 5.0

log = get_logger("chainfire")


class _Saved(msgspec.Struct, frozen=True):
    """The log position and configuration of the last checkpoint."""

    index: int
    term: int
    conf: ConfState


class Checkpointer:
    """The task that writes checkpoints until it is cancelled. ``on_fatal`` is called if saving fails permanently."""

    def __init__(
        self,
        replica: Replica,
        store: RecordStore,
        wal: Wal,
        *,
        interval_s: float,
        on_fatal: Callable[[Exception], None],
    ) -> None:
        self._replica = replica
        self._store = store
        self._wal = wal
        self._interval_s = interval_s
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()
        machine = replica.machine
        self._saved = _Saved(machine.applied_index, machine.applied_term, machine.cluster.conf)
        self._running = asyncio.Lock()
        self._savings: dict[asyncio.Task[None], None] = {}
        self._tuning = replica.config.tuning
        self._taken: Checkpoint | None = None  # taken but not yet committed
        self._rewrite: asyncio.Future[None] | None = None
        replica.space.quota.stored_bytes = store.in_use_bytes()

    async def run(self) -> None:
        """Write a checkpoint whenever one is due, then truncate the log."""
        due = self._loop.time() + self._interval_s
        while True:
            idle_s = min(due - self._loop.time(), until_tick_s(_IDLE_POLL_S))
            await asyncio.sleep(_POLL_S if self._replica.machine.unsaved_bytes else max(_POLL_S, idle_s))
            if self._loop.time() < due and self._replica.machine.unsaved_bytes < self._tuning.unsaved_bytes:
                continue
            due = self._loop.time() + self._interval_s
            self._replica.share_min_match_index()
            try:
                await self.save()
                self._shorten_log()
            except StorageError as error:
                self._on_fatal(error)
                return

    async def save(self) -> None:
        """Commit everything applied so far; waits for space on a full disk. Raises `StorageError`."""
        while True:
            try:
                await self.save_now()
                return
            except DiskFull as error:
                if not self._replica.space.state_is_full:
                    self._replica.space.state_is_full = True
                    log.warning("no disk space for a checkpoint; keeping the log and retrying", error=str(error))
                await asyncio.sleep(_RETRY_S)

    async def save_now(self) -> None:
        """Commit everything applied so far. Raises `DiskFull`, which can be retried, or `StorageError`.

        Cancelling the caller does not cancel the commit, because no later checkpoint can be saved before it.
        """
        saving = self._loop.create_task(self._save())
        self._savings[saving] = None
        saving.add_done_callback(self._saved_or_not)
        await asyncio.shield(saving)

    async def defragment(self) -> None:
        """Save the state, and rewrite its file without free pages. Raises `DiskFull` or `StorageError`.

        Checkpoints wait meanwhile, and new writes stay in memory and in the log. Cancelling the caller does not cancel
        the rewrite, so concurrent and repeated calls share it.
        """
        await self.save_now()
        if self._rewrite is None or self._rewrite.done():
            self._rewrite = self._loop.run_in_executor(None, self._store.defragment)
            self._rewrite.add_done_callback(asyncio.Future.exception)  # every caller may have gone
        await asyncio.shield(self._rewrite)

    def _saved_or_not(self, saving: "asyncio.Task[None]") -> None:
        del self._savings[saving]
        if saving.cancelled() or (error := saving.exception()) is None or isinstance(error, DiskFull):
            return
        # Fatal for any caller: the unsaved data stays in memory, and no further checkpoint can be taken.
        self._on_fatal(error if isinstance(error, Exception) else StorageError(repr(error)))

    async def close(self) -> None:
        """Stop saving. A commit in progress finishes on its own thread before the store is closed."""
        savings = list(self._savings)
        await cancel_all(*savings)

    async def _save(self) -> None:
        async with self._running:
            if self._taken is not None:
                await self._commit(self._taken)
            await self._replica.at_entry_boundary(self._take)
            if self._taken is not None:
                await self._commit(self._taken)

    def _take(self) -> None:
        """Take a checkpoint if entries were applied or a compaction removed records, whose space counts until saved."""
        machine = self._replica.machine
        if machine.applied_index != self._saved.index or machine.store.records.has_dropped:
            # What was taken stays readable in memory until its own commit succeeds.
            self._replica.space.quota.stored_bytes += machine.unsaved_bytes
            self._taken = machine.take_checkpoint()

    async def _commit(self, checkpoint: Checkpoint) -> None:
        await self._loop.run_in_executor(
            None, lambda: self._store.commit(checkpoint.puts, checkpoint.deletes, checkpoint.meta)
        )
        self._taken = None
        self._replica.space.state_is_full = False
        self._replica.space.quota.stored_bytes = self._store.in_use_bytes()
        self._replica.machine.checkpoint_done()
        self._saved = _Saved(checkpoint.state.applied_index, checkpoint.state.applied_term, checkpoint.conf)

    def _shorten_log(self) -> None:
        """Truncate log entries that the local checkpoint covers.

        Entries that another member lacks are kept, up to a limit in number and bytes, and so are those that follow a
        snapshot being sent. A member that lags further gets a snapshot.
        """
        if self._replica.state_check.rebuilding:
            return  # the incoming state may be older than this one, and the log must continue it
        wal, saved, tuning = self._wal, self._saved, self._tuning
        target = min(self._replica.min_match_index, saved.index) - tuning.keep_entries
        if self._replica.snapshots is not None and self._replica.snapshots.floor is not None:
            target = min(target, self._replica.snapshots.floor)
        target = max(target, saved.index - tuning.max_entries)
        if wal.size_bytes() > tuning.max_log_bytes:
            target = max(target, saved.index - tuning.keep_entries, self._middle())
        if target - wal.first_index() >= tuning.keep_entries // 2 or (
            wal.size_bytes() > tuning.max_log_bytes and target > wal.first_index()
        ):
            wal.mark(saved.index, saved.term, saved.conf.encode(), keep=saved.index - target)

    def _middle(self) -> int:
        """Return the midpoint of the log, for truncating a log filled by a few large entries."""
        return (self._wal.first_index() + self._saved.index) // 2
