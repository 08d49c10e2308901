"""Measures the store, and drives the histories in it to their limits."""

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from plasmacloud.lab.targets.cluster.storm.operations.vms import MIB
from plasmacloud.lab.targets.cluster.year.observations import STORE_HISTORY, TASK_HISTORY
from plasmacloud.lab.targets.cluster.year.state import Year

_ROOT: Final = "/plasmacloud/"
_TASKS, _TASK_LOGS, _MOVES, _AUDIT = "tasks/v1/done/", "tasks/v1/logs/", "vmc/v1/moves/", "iam/v1/audit/"
_KEPT_TASKS, _KEPT_MOVES = 2000, 20
_OLD_TASK: Final = "00000000"
_TASKS_PER_TRANSACTION: Final = 40
_OVERWRITTEN, _OVERWRITTEN_BYTES = "/lab/overwritten/", 1000
_PAUSE_S: Final = 0.1
"""At this pace, a checkpoint writes the overwritten values to the database before a compaction removes them."""


def count_keys(keys: Collection[str]) -> Counter[str]:
    """Count the keys of each kind. A whole history counts as one key, because it may grow until it is full."""
    entries = {_history_of(key) or key for key in keys}
    return Counter("/".join(entry.split("/")[:-1][:3]) for entry in entries)


def overfull_histories(keys: Collection[str]) -> Iterator[str]:
    """Describe each history that exceeds its limit. The audit log expires by days, which the lab cannot compress."""
    for history, count in Counter(filter(None, map(_history_of, keys))).items():
        limit = _KEPT_MOVES if history.startswith(_MOVES) else _KEPT_TASKS
        if count > limit and history != _AUDIT:
            yield f"{history} has {count} entries, but its limit is {limit}"


def _history_of(key: str) -> str:
    return key[: key.rindex("/") + 1] if key.startswith((_TASKS, _TASK_LOGS, _MOVES, _AUDIT)) else ""


class StoreMeter:
    """Both methods raise `Unavailable`."""

    def __init__(self, year: Year) -> None:
        self._year = year
        self._watched_revision = 1
        self._old_tasks = 0

    async def fill_task_history(self) -> None:
        """Store the tasks of earlier years, because the limit of that history is not a setting.

        Real tasks lie between revisions that are compacted later, so they fill only about a third of their pages. These
        do too. Otherwise the database would grow for years, while real tasks replace tightly packed ones.
        """
        now_ns = time.time_ns()
        task = {"kind": "backup", "subject": "store", "subject_type": "backup", "state": "succeeded"}
        log = msgspec.json.encode([{"at_ns": now_ns, "text": "a task of an earlier year".ljust(130, ".")}])
        while self._old_tasks < _KEPT_TASKS - _TASKS_PER_TRANSACTION:
            values: dict[str, bytes] = {}
            for number in range(self._old_tasks, self._old_tasks + _TASKS_PER_TRANSACTION):
                name = f"{_OLD_TASK}{number:08}"
                record = msgspec.json.encode({"id": name, **task, "started_ns": now_ns, "ended_ns": now_ns})
                values |= {_ROOT + _TASKS + name: record, _ROOT + _TASK_LOGS + name: log}
                values[f"{_OVERWRITTEN}{number % _TASKS_PER_TRANSACTION}"] = bytes(_OVERWRITTEN_BYTES)
            await self._year.storm.api.put(values)
            await asyncio.sleep(_PAUSE_S)
            self._old_tasks += _TASKS_PER_TRANSACTION

    async def measure(self) -> tuple[float, Counter[str]]:
        """Return the size of the largest database in MiB and the `count_keys`, and note the limits that took effect.

        The largest one would reach the quota first. A replaced member starts tightly packed, and then catches up.
        """
        storm, observations = self._year.storm, self._year.observations
        members = [await storm.api.store_status(machine) for machine in self._year.deployment.with_role("store")]
        keys = await storm.api.keys(_ROOT)
        if await storm.api.is_compacted(self._watched_revision):
            observations.reach(STORE_HISTORY)
            self._watched_revision = int(members[0]["header"]["revision"])
        if (old_tasks := sum(key.startswith(_TASKS + _OLD_TASK) for key in keys)) < self._old_tasks:
            observations.reach(TASK_HISTORY)
            self._old_tasks = old_tasks
        storm.journal.check("leftovers/history", "; ".join(overfull_histories(keys)))
        return max(int(member["dbSize"]) for member in members) / MIB, count_keys(keys)
