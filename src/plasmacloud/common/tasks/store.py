"""Writes, decodes and prunes the task history."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.client import ClientError, KeyValue, Txn, missing, ops
from plasmacloud.client.types import RangeResult
from plasmacloud.common.tasks.records import ALIVE, DONE, LOGS, OPEN, OpenTask, TaskRecord, TaskState
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import project_of

if TYPE_CHECKING:
    from plasmacloud.client import Client

MAX_TASKS: Final = 2000
_PRUNED_AT_ONCE: Final = 100
_DELETIONS_PER_TXN: Final = 40
_TIMEOUT_S: Final = 10.0
_PROCESS_LOST: Final = "its process died or lost contact with the store; the outcome is unknown"

T = TypeVar("T")

log = get_logger("tasks")


def saving(entry: OpenTask, stored: KeyValue | None = None) -> Txn:
    """Return the transaction that stores a task. A result is final, so a late or repeated write changes nothing."""
    task_id = entry.task.id
    txn = Txn().when(missing(DONE + task_id))
    if entry.task.state is TaskState.RUNNING:
        return txn.then(ops.put(OPEN + task_id, rewrite(stored, entry)))
    stored_task = None if stored is None else msgspec.json.encode(msgspec.json.decode(stored.value)["task"])
    return txn.then(
        ops.put(DONE + task_id, rewrite(stored_task, entry.task)),
        ops.put(LOGS + task_id, msgspec.json.encode(entry.log)),
        ops.delete(OPEN + task_id),
    )


async def commit(client: "Client", txn: Txn, timeout_s: float = _TIMEOUT_S) -> bool:
    """Write to the history, and prune it if it is full. Return whether the write has certainly been applied."""
    counts = [ops.get(prefix, prefix=True, count_only=True) for prefix in (OPEN, DONE)]
    try:
        async with asyncio.timeout(timeout_s):
            result = await client.txn(txn.then(*counts))
            if sum(each.count for each in result.responses if isinstance(each, RangeResult)) > MAX_TASKS:
                await _prune(client)
    except (ClientError, TimeoutError) as error:
        log.debug("cannot write the task history", error=str(error))
        return False
    return result.succeeded


async def read_records(client: "Client", *prefixes: str) -> dict[str, KeyValue]:
    """Read the keys below ``prefixes`` at one revision. Raises `ClientError`."""
    result = await client.txn(Txn().then(*(ops.get(prefix, prefix=True) for prefix in prefixes)))
    ranges = (each for each in result.responses if isinstance(each, RangeResult))
    return {kv.key.decode(errors="replace"): kv for each in ranges for kv in each}


def decode_all(view: Mapping[str, KeyValue], prefix: str, kind: type[T]) -> list[T]:
    """Return the readable records below ``prefix``."""
    decoded = []
    for key, kv in view.items():
        if key.startswith(prefix):
            try:
                decoded.append(msgspec.json.decode(kv.value, type=kind))
            except msgspec.MsgspecError:
                log.debug("skipping an unreadable task record", key=key)
    return decoded


def open_tasks(view: Mapping[str, KeyValue]) -> list[OpenTask]:
    """Return the tasks without a stored result. Those whose process has lost its lease are marked as interrupted."""
    return [
        entry if entry.goal is not None or ALIVE + entry.task.id in view else _interrupted(entry)
        for entry in decode_all(view, OPEN, OpenTask)
    ]


def _interrupted(entry: OpenTask) -> OpenTask:
    task = msgspec.structs.replace(entry.task, state=TaskState.INTERRUPTED, message=_PROCESS_LOST)
    return msgspec.structs.replace(entry, task=task)


def choose_expired(tasks: Sequence[TaskRecord], keep: int) -> list[TaskRecord]:
    """Return the tasks to delete so that ``keep`` remain.

    Each is the oldest task of the most frequent kind and project, so that neither a busy project nor an hourly backup
    displaces the rest of the history. Running tasks are deleted only if they fill more than half of it.
    """
    running = [task for task in tasks if task.state is TaskState.RUNNING]
    finished = [task for task in tasks if task.state is not TaskState.RUNNING]
    keep_running = min(len(running), max(keep // 2, keep - len(finished)))
    return _excess(running, keep_running) + _excess(finished, keep - keep_running)


def _excess(tasks: Sequence[TaskRecord], keep: int) -> list[TaskRecord]:
    groups: defaultdict[tuple[str, str], list[TaskRecord]] = defaultdict(list)
    for task in sorted(tasks, key=lambda task: task.started_ns, reverse=True):
        groups[project_of(task.subject) if task.in_project else "", task.kind].append(task)
    return [max(groups.values(), key=len).pop() for _ in range(len(tasks) - keep)]


async def _prune(client: "Client") -> None:
    view = await read_records(client, OPEN, ALIVE, DONE)
    tasks = [*decode_all(view, DONE, TaskRecord), *(entry.task for entry in open_tasks(view))]
    expired = choose_expired(tasks, MAX_TASKS - _PRUNED_AT_ONCE)
    for first in range(0, len(expired), _DELETIONS_PER_TXN):
        batch = expired[first : first + _DELETIONS_PER_TXN]
        await client.txn(Txn().then(*(ops.delete(prefix + task.id) for task in batch for prefix in (OPEN, DONE, LOGS))))
