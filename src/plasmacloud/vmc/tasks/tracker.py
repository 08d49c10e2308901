"""Follows the tasks that the cluster carries out, and writes their logs and results.

The tracker runs beside the leading controller, so a task gets its result even if its client has exited. It judges each
change of the store as it arrives, because the next request may overwrite the evidence.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import in_background
from plasmacloud.client import ClientError, Leadership, Txn
from plasmacloud.common.tasks.records import OPEN, OpenTask, TaskRecord, TaskState
from plasmacloud.common.tasks.store import commit, decode_all, saving
from plasmacloud.vmc.controller.drain import lapse_s
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.replica_status import SERVER_REPORTS
from plasmacloud.vmc.model.scrubs import SCRUB_REQUESTS
from plasmacloud.vmc.tasks import goals, storage_progress, vm_progress
from plasmacloud.vmc.tasks.discovery import discover
from plasmacloud.vmc.tasks.goals import Goal, goal_of
from plasmacloud.vmc.tasks.history_recorder import HISTORY, record_history
from plasmacloud.vmc.tasks.observation import Observation

if TYPE_CHECKING:
    from plasmacloud.client import Client

EVIDENCE: Final = (records.PREFIX, SCRUB_REQUESTS, SERVER_REPORTS)
"""The key prefixes from which tasks are judged."""
_PAUSE_S: Final = 1.0
"""The delay before each write, which leaves the store and the CPU to a failover."""
_FIRST_READ_S: Final = 0.2
"""The same for the first read. It is short, because the result of a task that is superseded earlier is lost."""
_RETRY_S: Final = 10.0
_TASKS_PER_TXN: Final = 20
_UNOBSERVED: Final = "its result was not recorded before a later change"

log = get_logger("tasks")


def observe(view: View, reader: InventoryReader, task: TaskRecord, goal: Goal) -> Observation:
    """Judge a task from a view that is at least as new as the task's record."""
    match goal:
        case goals.VmGoal():
            return vm_progress.observe_request(view, task.kind, task.subject, goal)
        case goals.MoveGoal():
            return vm_progress.observe_move(view, task.subject, goal)
        case goals.DrainGoal():
            return vm_progress.observe_drain(view, reader.read(view), task.subject, goal)
        case goals.ResyncGoal():
            return storage_progress.observe_resync(view, goal)
        case goals.RebalanceGoal():
            return storage_progress.observe_rebalance(view, task.subject, goal)
        case goals.ScrubGoal():
            return storage_progress.observe_scrub(view, task.subject, goal)
        case goals.DriveDrainGoal():
            return storage_progress.observe_drive_drain(view, task.subject, goal)
        case goals.VolumeMoveGoal():
            return storage_progress.observe_volume_move(view, goal)
        case goals.DriveClassGoal():
            return storage_progress.observe_drive_class(view, task.subject, goal)


class Tracker:
    """The open tasks of one leadership, which began at ``revision``. ``unsaved`` holds those that have changed."""

    def __init__(self, revision: int) -> None:
        self.unsaved: dict[str, OpenTask] = {}
        self._open: dict[str, OpenTask] = {}
        self._goals: dict[str, Goal] = {}
        self._finished: set[str] = set()  # Their open records may still be in the view.
        self._stalled_since_ns: dict[str, int] = {}
        self._reader = InventoryReader()
        self._revision = revision
        self._is_following = False

    @property
    def has_deadlines(self) -> bool:
        """Whether `update` must be called regularly, even if no key changes."""
        return bool(self._stalled_since_ns)

    def update(self, view: View, keys: Sequence[str], now_ns: int) -> None:
        """Process a change of ``keys``. The first call passes all keys."""
        before = set(self._open)
        for key in keys:
            if key.startswith(OPEN):
                self._load(view, key)
        for key in keys:
            for entry in discover(view, key, self._goals.values(), now_ns):
                self._adopt(view, entry, is_recent=view[key].mod_revision > self._revision)
        names = {part for key in keys for part in key.split("/")}
        for task_id, goal in list(self._goals.items()):
            task = self._open[task_id].task
            reads_one_vm = isinstance(goal, goals.VmGoal | goals.MoveGoal) and task.kind not in vm_progress.OF_DISKS
            if task_id not in before or not reads_one_vm or task.subject in names:
                self._advance(task_id, observe(view, self._reader, task, goal), now_ns)
        self._revision = max([self._revision, *(view[key].mod_revision for key in keys if key in view)])
        self._is_following = True

    def _load(self, view: View, key: str) -> None:
        task_id = key.removeprefix(OPEN)
        if key not in view:
            self._finished.discard(task_id)
            self._forget(task_id)
        elif task_id not in self._open and task_id not in self._finished:
            for entry in decode_all({key: view[key]}, OPEN, OpenTask):
                if (goal := goal_of(entry)) is not None:
                    self._open[task_id], self._goals[task_id] = entry, goal

    def _adopt(self, view: View, entry: OpenTask, *, is_recent: bool) -> None:
        """Follow a discovered task, unless it had finished before this leadership."""
        task, goal = entry.task, goal_of(entry)
        assert goal is not None
        if task.id not in self.unsaved and (
            is_recent or observe(view, self._reader, task, goal).state is TaskState.RUNNING
        ):
            self._open[task.id], self._goals[task.id], self.unsaved[task.id] = entry, goal, entry

    def _advance(self, task_id: str, seen: Observation, now_ns: int) -> None:
        entry = self._open[task_id]
        if not seen.is_stalled:
            self._stalled_since_ns.pop(task_id, None)
        elif now_ns - self._stalled_since_ns.setdefault(task_id, now_ns) >= 2 * lapse_s() * 1e9:
            seen = Observation(seen.text, TaskState.FAILED)
        if seen.state is TaskState.RUNNING:
            if (logged := entry.with_line(seen.text, now_ns)) != entry:
                self._open[task_id] = self.unsaved[task_id] = logged
            return
        if seen.state is TaskState.CANCELLED and not self._is_following:  # It may have finished first.
            seen = Observation(_UNOBSERVED, TaskState.INTERRUPTED)
        self.unsaved[task_id] = entry.with_result(seen.state, seen.text, now_ns)
        self._finished.add(task_id)
        self._forget(task_id)

    def _forget(self, task_id: str) -> None:
        self._open.pop(task_id, None)
        self._goals.pop(task_id, None)
        self._stalled_since_ns.pop(task_id, None)

    def mark_saved(self, view: View, entries: Sequence[OpenTask]) -> None:
        """Note that these versions of the tasks are in the store."""
        for entry in entries:
            if self.unsaved.get(entry.task.id) is entry:
                del self.unsaved[entry.task.id]
        self._finished = {each for each in self._finished if each in self.unsaved or OPEN + each in view}


async def track_tasks(client: "Client", leadership: Leadership) -> None:
    """Track tasks until cancelled."""
    await asyncio.sleep(_FIRST_READ_S)
    while True:
        try:
            await _track(client, leadership)
        except ClientError as error:
            log.debug("cannot read the task history; retrying", error=str(error))
            await asyncio.sleep(_RETRY_S)


async def _track(client: "Client", leadership: Leadership) -> None:
    tracker, has_changes = Tracker(leadership.won_at), asyncio.Event()
    async with (
        client.mirror([OPEN, *EVIDENCE, *HISTORY]) as mirror,
        in_background(record_history(client, leadership, mirror)),
    ):

        def on_change(keys: Sequence[str]) -> None:
            try:
                tracker.update(mirror.current, keys, time.time_ns())
            except Exception:  # A mirror's subscriber must not raise.
                log.error("internal error while tracking tasks", exc_info=True)
            if tracker.unsaved or tracker.has_deadlines:
                has_changes.set()

        mirror.subscribe(on_change)
        while True:
            await has_changes.wait()
            await asyncio.sleep(_PAUSE_S)
            if tracker.has_deadlines:
                on_change(())
            entries = list(tracker.unsaved.values())
            for first in range(0, len(entries), _TASKS_PER_TXN):
                batch = entries[first : first + _TASKS_PER_TXN]
                writes = (saving(entry, mirror.current.get(OPEN + entry.task.id)) for entry in batch)
                if await commit(client, Txn().when(leadership.fence).then(*writes)):
                    tracker.mark_saved(mirror.current, batch)
            if not (tracker.unsaved or tracker.has_deadlines):
                has_changes.clear()
