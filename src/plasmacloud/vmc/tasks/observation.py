"""What the store's records show about a task."""

from typing import NamedTuple, TypeVar

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.common.tasks.records import TaskState
from plasmacloud.vmc.model.inventory import View

Record = TypeVar("Record", bound=msgspec.Struct)


class Observation(NamedTuple):
    """A task's step or result. ``text`` goes into its log, whereas ``progress`` changes too often to be stored.

    ``is_stalled`` means that the task fails with ``text`` unless a lapsed lease returns soon.
    """

    text: str = ""
    state: TaskState = TaskState.RUNNING
    progress: str = ""
    is_stalled: bool = False


def record_at(view: View, key: str, kind: type[Record]) -> Record | None:
    """Return a record, or None if it is missing or unreadable."""
    return decode_or_none(view.get(key), kind)
