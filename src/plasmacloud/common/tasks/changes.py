"""Adds the changes that are complete at once to the task history, so that it says who did what.

The service layer describes a change when it has stored it. Whatever serves the request writes the descriptions
afterwards, because a request must neither wait for the history between its steps nor fail because of it.
"""

import time
from typing import TYPE_CHECKING, Final

from plasmacloud.client import Txn
from plasmacloud.client.ops import Op
from plasmacloud.common.tasks.records import OpenTask, TaskState, new_task
from plasmacloud.common.tasks.store import commit, saving
from plasmacloud.identity.request_notes import Change, RequestNotes, current_notes

if TYPE_CHECKING:
    from plasmacloud.client import Client

_RECORD_S: Final = 2.0
_CHANGES_PER_TXN: Final = 20


def note_change(kind: str, subject: str, subject_type: str, text: str, uuid: str = "") -> None:
    """Describe a change of the current request. An empty ``text`` says that there was nothing to change."""
    notes = current_notes()
    notes.is_in_history = True
    if text:
        notes.changes.append(Change(kind, subject, subject_type, text, uuid, time.time_ns()))


async def record_changes(client: "Client", notes: RequestNotes) -> None:
    """Write the changes that a request has noted so far. This never fails."""
    changes, notes.changes = notes.changes, []
    for first in range(0, len(changes), _CHANGES_PER_TXN):
        writes: list[Op] = []
        for each in changes[first : first + _CHANGES_PER_TXN]:
            task = new_task(each.kind, each.subject, each.subject_type, at_ns=each.at_ns, uuid=each.uuid)
            writes += saving(OpenTask(task).with_result(TaskState.SUCCEEDED, each.text, each.at_ns)).success
        await commit(client, Txn().then(*writes), _RECORD_S)
